"""Recipes that were copied from a release still run unmodified."""

from __future__ import annotations

import importlib.util
import io
import json
import shutil
from contextlib import redirect_stdout
from pathlib import Path
from pkgutil import resolve_name

import pytest
import yaml

from decent_opt import ConfigError, DecentConfig
from decent_opt.testing import RankPool
from tests.helpers.forking import can_fork
from tests.helpers.ports import reserve_port
from tests.recipes.launching import run as run_command
from tests.recipes.launching import run_forked
from tests.recipes.toys import (
    pairs,
    saved,
    texts,
    write_chat_model,
    write_csv,
    write_encoder,
    write_images,
    write_lines,
    write_text,
)
from tests.released.imports import horovod, imported_by

COPIES = sorted(Path(__file__).parent.glob("format_*/recipes/*.py"))
JOBS = sorted(Path(__file__).parent.glob("format_*/recipes/jobs/*.yaml"))


@pytest.mark.parametrize("file", COPIES, ids=lambda file: file.stem)
def test_imports_of_copied_recipes_exist(file: Path) -> None:
    with horovod():
        for path in imported_by(file):
            resolve_name(path)


@pytest.mark.parametrize("file", JOBS, ids=lambda file: file.stem)
def test_keys_of_copied_job_files_are_accepted(file: Path) -> None:
    from decent_opt.recipes.support.job_file import JobParser

    recipe = file.stem.partition("_")[0]
    parser = JobParser(recipe, resolve_name(f"decent_opt.recipes.{recipe}:Arguments"))
    given = parser.parse_args(parser.flags_with_job(["--config", str(file)]))
    assert DecentConfig.load(given.decent_opt) == DecentConfig.load(yaml.safe_load(file.read_bytes())["decent_opt"])


def plain_loop(rank: int, file: Path, images: str, output: str, given: dict[str, str]) -> None:
    """What `torchrun plain_loop.py` does, in a rank that has imported torch and transformers before."""
    spec = importlib.util.spec_from_file_location("copied_plain_loop", file)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    with redirect_stdout(io.StringIO()):
        module.main(module.Settings(steps=9, data=images, output=output, **given))


def copies_of(*names: str) -> pytest.MarkDecorator:
    files = [file for file in COPIES if file.stem in names]
    return pytest.mark.parametrize("file", files, ids=lambda file: file.stem)


@copies_of("plain_loop")
@pytest.mark.parametrize(
    ("given", "rounds", "ratio"), [({}, 0, 6.2), ({"algorithm": "pd"}, 1, 9), ({"method": "ddp"}, 0, 1)], ids=str
)
def test_a_copy_of_the_plain_loop_trains(
    file: Path, given: dict[str, str], rounds: int, ratio: float, ranks: RankPool, tmp_path: Path
) -> None:
    ranks.run(plain_loop, 2, (file, write_images(tmp_path / "images"), str(tmp_path / "out"), given))
    numbers = saved(tmp_path / "out")
    assert (numbers["steps"], numbers["rounds"]) == (9, rounds)
    assert numbers["all_reduce_ratio"] == pytest.approx(ratio, rel=0.05)


def test_a_copied_option_file_without_a_method_is_told_to_name_one() -> None:
    file = Path(__file__).with_name("format_1_0.6.0") / "recipes/configs/decent.yaml"
    with pytest.raises(ConfigError, match=r'algorithm must be .*"pd".* with period.*add algorithm.*decent\.yaml'):
        DecentConfig.load(file)
    assert DecentConfig.load(file, algorithm="pd").period == 8


def flags(recipe: str, folder: Path) -> list[str]:
    """A small model, a few steps, and data that are made here."""
    if recipe.endswith("_lm"):
        given = {"layers": 1, "width": 32, "context": 16, "eval-tokens": 2048, "data": write_text(folder)}
    elif recipe == "seq2seq":
        given = {"layers": 1, "width": 32, "length": 12}
        given["data"] = given["test"] = write_csv(folder / "pairs.csv", ("source", "target"), pairs(64, 0))
    elif recipe in ("lora", "text_classification"):
        given = {"model": write_encoder(folder / "encoder"), "length": 16}
        given["data"] = given["test"] = write_csv(folder / "texts.csv", ("text", "label"), texts(64, 0))
    else:
        given = {"data": write_images(folder / "images")}
    if recipe in ("lora", "seq2seq"):  # with the flags of a Trainer
        given |= {"max_steps": 4, "eval_steps": 2, "output_dir": "out"}
    else:
        given |= {"steps": 4, "output": "out"}
    return [f"--{name}={value}" for name, value in given.items()]


@pytest.mark.long
@copies_of("sft", "dpo")
def test_a_copy_fine_tunes_a_chat_model(file: Path, tmp_path: Path) -> None:
    write_chat_model(tmp_path / "model")
    answers = {"completion": "two"} if file.stem == "sft" else {"chosen": "two", "rejected": "three"}
    write_lines(tmp_path / "rows.jsonl", [{"prompt": "one", **answers}] * 32)
    options = ["--model=model", "--data=rows.jsonl", "--max_steps=4", "--learning_rate=1e-2", "--output_dir=out"]
    command = ["torchrun", "--nproc-per-node=2", f"--master-port={reserve_port()}", shutil.copy(file, tmp_path)]
    run_command([*command, *options, "--logging_steps=1"], tmp_path)
    history = json.loads((tmp_path / "out/checkpoint-4/trainer_state.json").read_text("utf-8"))["log_history"]
    assert history[3]["loss"] < history[0]["loss"]
    assert history[3]["decent/compression_ratio"] > 1
    assert (tmp_path / "out/model.safetensors").exists()


@pytest.mark.long
@copies_of("machines")
def test_a_copy_starts_an_elastic_run(file: Path, tmp_path: Path) -> None:
    options = [f"--meet=127.0.0.1:{reserve_port()}", "--steps=100", f"--data={write_images(tmp_path / 'images')}"]
    printed = run_command(["python", shutil.copy(file, tmp_path), *options], tmp_path)
    assert "step 100, 1 workers" in printed
    assert float(printed.rpartition("accuracy")[2]) > 0.9  # The classes are easy to tell apart.


@pytest.mark.long
@copies_of("horovod_lm")
def test_a_copy_runs_under_horovodrun(file: Path, tmp_path: Path) -> None:
    if importlib.util.find_spec("horovod") is None:
        pytest.skip("Horovod is not installed; run `make horovod`")
    command = ["horovodrun", "-np", "2", "--gloo", "-H", "localhost:2", "python", shutil.copy(file, tmp_path)]
    run_command([*command, "--steps=4", "--context=16", f"--data={write_text(tmp_path)}", "--output=out"], tmp_path)
    assert saved(tmp_path / "out")["steps"] == 4


NAMED_AND_BASELINE = {
    "causal_lm": ("--algorithm=pd --period=2", "--method=ddp"),
    "deepspeed_lm": ("--config=configs/deepspeed_pd.json --algorithm=pd", "--method=all-reduce"),
    "fsdp_lm": ("--algorithm=cpd", "--method=hsdp"),
    "image_classification": ("--algorithm=pd --period=2", "--method=ddp"),
    "lora": ("--decent_opt=configs/decent_sign.yaml", "--all_reduce"),
    "seq2seq": ("--decent_opt=onebit", "--all_reduce"),
    "text_classification": ("--algorithm=cpd-paper --order=fresh --period=2", "--method=ddp"),
}


@pytest.mark.long
@pytest.mark.parametrize("choice", ["default", "named", "baseline"])
@copies_of(*NAMED_AND_BASELINE)
def test_a_copy_trains_on_four_ranks(file: Path, choice: str, tmp_path: Path) -> None:
    named, baseline = NAMED_AND_BASELINE[file.stem]
    method = {"default": "", "named": named, "baseline": baseline}[choice]
    shutil.copytree(file.parent, tmp_path / "copy")
    arguments = [file.name, *flags(file.stem, tmp_path), *method.split()]
    # Imports take most of the time, so only one case starts new interpreters.
    if (file.stem, choice) != ("causal_lm", "default") and can_fork():
        run_forked(arguments, tmp_path / "copy", workers=4)
    else:
        launcher = ["torchrun", "--nproc-per-node=4", f"--master-port={reserve_port()}"]
        run_command([*launcher, *arguments], tmp_path / "copy")
    numbers = saved(tmp_path / "copy" / "out")
    assert numbers["steps"] == 4
    assert (numbers["name"] == "4-bit all-reduce") == (choice == "default")
