"""A copied recipe has every file and flag that its launch commands need."""

from __future__ import annotations

import re
import shlex
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from decent_opt import ConfigError
from decent_opt.config import DecentConfig
from decent_opt.recipes.support import catalogue
from decent_opt.recipes.support.catalogue import HERE, RECIPES, copy, files_of
from tests.helpers.ports import reserve_port
from tests.recipes.launching import read_flags, run
from tests.recipes.toys import saved

ROOT = Path(__file__).resolve().parents[2]
needs_bash = pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
LAUNCHES = [(name, line) for name, recipe in RECIPES.items() for line in recipe.launches]


def test_catalog_lists_every_script() -> None:
    scripts = {file.stem for file in HERE.glob("*.py") if "__main__" in file.read_text("utf-8")}
    assert scripts - {"demo"} == set(RECIPES)  # that is `make demo`
    used = {file for name in RECIPES for file in files_of(name)}
    shipped = {
        str(file.relative_to(HERE))
        for folder in ("configs", "data", "jobs", "launch")
        for file in (HERE / folder).iterdir()
        if file.name != "README.md"  # Its links need the checkout.
    }
    assert shipped <= used, "files that no recipe is copied with"


@pytest.mark.parametrize("name", RECIPES)
def test_a_copy_holds_the_recipe_with_its_configs_and_nothing_else(name: str, tmp_path: Path) -> None:
    written = copy(name, tmp_path)
    assert written[0] == tmp_path / f"{name}.py"
    assert {str(file.relative_to(tmp_path)) for file in tmp_path.rglob("*") if file.is_file()} == set(files_of(name))
    for file in files_of(name):
        assert (tmp_path / file).read_bytes() == (HERE / file).read_bytes()


@pytest.mark.parametrize(("name", "line"), LAUNCHES, ids=[f"{name}-{i}" for i, (name, _) in enumerate(LAUNCHES)])
def test_a_launch_line_names_files_of_the_copy_and_flags_of_the_recipe(name: str, line: str) -> None:
    words = shlex.split(line)
    files = [word for word in words if re.search(r"\.(py|yaml|json|sh)$", word)]
    assert f"{name}.py" in files
    assert set(files) <= set(files_of(name))
    flags = words[words.index(f"{name}.py") + 1 :]
    assert read_flags(name, flags) is None, "arguments that the recipe does not know"
    assert {"--algorithm", "--method", "--decent_opt"} & set(flags), "the command does not name its method"


def test_plain_trainer_resumes_from_newest_checkpoint() -> None:
    from decent_opt.recipes import seq2seq
    from decent_opt.recipes.support.trainer_report import parse_flags

    flags = ["--all_reduce", "--resume_from_checkpoint", "true"]
    assert parse_flags("seq2seq", seq2seq.Settings, seq2seq.Arguments, flags)[1].resume_from_checkpoint is True


def test_nothing_is_overwritten(tmp_path: Path) -> None:
    copy("lora", tmp_path)
    copy("seq2seq", tmp_path)  # its configs are there already, and the same
    with pytest.raises(ConfigError, match=r"lora\.py already exists\. Move it away, or copy into another"):
        copy("lora", tmp_path)
    (tmp_path / "configs" / "decent.yaml").write_text("period: 4\n", "utf-8")
    (tmp_path / "lora.py").unlink()
    with pytest.raises(ConfigError, match=r"decent\.yaml already exists"):
        copy("lora", tmp_path)
    assert not (tmp_path / "lora.py").exists()
    assert (tmp_path / "configs" / "decent.yaml").read_text("utf-8") == "period: 4\n"


def test_unknown_recipe_error_lists_choices() -> None:
    with pytest.raises(ConfigError, match=r"recipe must be one of sft, dpo, .*, got 'lroa'"):
        catalogue.copy("lroa", Path())


def test_configs_are_valid() -> None:
    plain = DecentConfig.load(HERE / "configs" / "decent.yaml")
    signs = DecentConfig.load(HERE / "configs" / "decent_sign.yaml")
    assert (plain.algorithm, plain.period, plain.topology) == ("pd", 8, "ring")
    assert (signs.algorithm, signs.compressor, signs.warmup_steps) == ("cpd-paper", "sign", plain.warmup_steps)


def test_the_manual_lists_every_recipe() -> None:
    page = (ROOT / "recipes" / "README.md").read_text("utf-8")
    table = page.partition("| Recipe | Trains |")[2].partition("\n\n")[0]
    assert {"sft", "dpo", *re.findall(r"^\| (\w+) \|", table, re.MULTILINE)} == RECIPES.keys()


def on_two_nodes(folder: Path, *command: str) -> list[str]:
    """What `launch/nodes.sh` prints on two nodes, both of them this machine, with one worker each."""
    here = ["WORKERS=1", "FIRST=127.0.0.1", f"MASTER_PORT={reserve_port()}", "INTERFACE=lo"]
    with ThreadPoolExecutor() as nodes:
        start = [*here, "bash", "launch/nodes.sh", *command]
        return list(nodes.map(lambda node: run(["env", f"NODE={node}", *start], folder), ("0", "1")))


@needs_bash
@pytest.mark.long
def test_the_script_starts_the_workers_of_several_nodes(tmp_path: Path) -> None:
    copy("plain_loop", tmp_path)
    # Workers that print a variable take no time; with the recipe itself: the two long tests below.
    assert on_two_nodes(tmp_path, "--no-python", "printenv", "RANK") == ["0\n", "1\n"]


@pytest.mark.long
@needs_bash
def test_copied_recipe_runs_under_script_for_several_nodes(tmp_path: Path) -> None:
    copy("plain_loop", tmp_path)
    printed = on_two_nodes(tmp_path, "plain_loop.py", "--steps=8", "--output=out")
    assert "Saved the model, report.png and report.json in out" in printed[0]
    assert printed[1] == ""
    assert saved(tmp_path / "out")["workers"] == 2


@pytest.mark.long
@needs_bash
def test_copied_recipe_runs_under_script_for_one_node(tmp_path: Path) -> None:
    copy("plain_loop", tmp_path)
    run(["bash", "launch/node.sh", "plain_loop.py", "--steps=8", "--output=out"], tmp_path)
    assert saved(tmp_path / "out")["workers"] == 4
