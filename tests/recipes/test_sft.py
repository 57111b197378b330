"""The SFT recipe trains with the quantized all-reduce, and the saved model answers through `pipeline`."""

from __future__ import annotations

import importlib
import json
import shutil
import signal
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from transformers import pipeline

from decent_opt.config import merge
from decent_opt.config.layers import INHERITED, Layer, Priority, export_layers
from decent_opt.config.sources import VARIABLE
from decent_opt.recipes.support.catalogue import HERE
from decent_opt.testing import RankPool
from tests.helpers.ports import reserve_port
from tests.integrations.hugging_face.environment import on_hosts
from tests.integrations.hugging_face.sharded_trainer import as_on_gpus
from tests.recipes.launching import run
from tests.recipes.sft_runs import ALPACA, last_log
from tests.recipes.toys import NUMBERS, pairs, start, write_chat_model, write_language_model, write_lines, write_text

pytest.importorskip("trl", reason="trl is not installed")

SHAREGPT = [
    {"conversations": [{"from": "human", "value": english}, {"from": "gpt", "value": french}]}
    for english, french in pairs(64, 1)
]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    return write_chat_model(tmp_path_factory.mktemp("model"))


def flags(model: str, folder: Path, rows: list[Any] = ALPACA, **changes: Any) -> list[str]:
    data = write_lines(folder / "chats.jsonl", rows)
    given = {"model": model, "data": data, "test": data, "output_dir": folder / "out", "max_steps": 20}
    given |= {"learning_rate": 0.01, "per_device_train_batch_size": 4, "disable_tqdm": True}
    return [f"--{name}={value}" for name, value in (given | changes).items()]


def on_a_host(rank: int, hosts: str, folder: Path, flags: list[str]) -> str:
    cache = mock.patch("datasets.config.HF_DATASETS_CACHE", folder / "cache")
    with on_hosts(hosts), cache:
        return start(rank, "sft", [flag.replace("RANK", str(rank)) for flag in flags])


def answers(folder: Path, questions: list[str], tokens: int = 4) -> list[str]:
    chat = pipeline("text-generation", str(folder), device="cpu")
    chats = [[{"role": "user", "content": question}] for question in questions]
    results = chat(chats, max_new_tokens=tokens, do_sample=False)
    return [result[0]["generated_text"][-1]["content"].strip() for result in results]


def test_full_fine_tuning(own_ranks: RankPool, model: str, tmp_path: Path) -> None:
    given = flags(model, tmp_path, SHAREGPT, decent_opt=HERE / "configs" / "sft_ddp.yaml")
    printed = own_ranks.run(on_a_host, 2, ("ab", tmp_path, given))
    assert "Training on 64 chats. The loss covers all messages" in printed[0]
    assert answers(tmp_path / "out", list(NUMBERS)) == list(NUMBERS.values())
    assert 6 < last_log(tmp_path / "out", "decent/compression_ratio") < 8  # 32 bits against 4 bits and the scales


def test_lora_uses_the_default_method(own_ranks: RankPool, model: str, tmp_path: Path) -> None:
    printed = own_ranks.run(on_a_host, 2, ("ab", tmp_path, flags(model, tmp_path, lora=16)))
    assert "The loss covers the completions" in printed[0]
    assert all("lora_" in name for name in load_file(tmp_path / "out" / "adapter_model.safetensors"))
    assert answers(tmp_path / "out", list(NUMBERS)) == list(NUMBERS.values())
    assert last_log(tmp_path / "out", "eval_loss") < 0.3  # The random questions would add log(6) / 5 = 0.36.
    assert 4 < last_log(tmp_path / "out", "decent/compression_ratio") < 8  # 4 bits, and the scales of short rows


def test_auto_starts_resumes_and_leaves_a_finished_job_alone(own_ranks: RankPool, model: str, tmp_path: Path) -> None:
    output = tmp_path / "host0"
    given = flags(model, tmp_path, output_dir=tmp_path / "hostRANK", resume_from_checkpoint="auto", max_steps=2)
    assert "Resuming" not in own_ranks.run(on_a_host, 2, ("ab", tmp_path, given))[0]
    given.append("--max_steps=3")
    assert "Resuming after step 2 of 3" in own_ranks.run(on_a_host, 2, ("ab", tmp_path, given))[0]
    weights = (output / "model.safetensors").read_bytes()
    shutil.rmtree(tmp_path / "host1")
    assert "Saved the model" in own_ranks.run(on_a_host, 2, ("ab", tmp_path, given))[0]
    assert (output / "model.safetensors").read_bytes() == weights
    assert {path.name for path in output.glob("checkpoint-*")} == {"checkpoint-2", "checkpoint-3"}


@pytest.mark.parametrize(("name", "step"), [("hostRANK", 0), ("shared", 1)])
def test_going_back_keeps_later_checkpoints(
    name: str, step: int, own_ranks: RankPool, model: str, tmp_path: Path
) -> None:
    given = flags(model, tmp_path, output_dir=tmp_path / name, save_steps=1, max_steps=3)
    own_ranks.run(on_a_host, 2, ("ab", tmp_path, given))
    later = {path: path.read_bytes() for path in tmp_path.glob("*/checkpoint-[23]/*.*")}
    given += ["--max_steps=2", "--save_total_limit=1", "--learning_rate=0.1"]
    given += [f"--resume_from_checkpoint={tmp_path / name}/checkpoint-{step}"] if step else []
    assert "Saved the model" in own_ranks.run(on_a_host, 2, ("ab", tmp_path, given))[0]
    (kept,) = {path.name for path in tmp_path.glob("*/_before_*")}
    for path, content in later.items():
        assert (path.parents[1] / kept / path.parent.name / path.name).read_bytes() == content
    assert not list(tmp_path.glob("*/checkpoint-3"))


def with_notice(rank: int, step: int, *args: Any) -> str:
    def give_notice(callback: Any, arguments: Any, state: Any, *_: Any, **others: Any) -> None:
        if rank == len(args[0]) - 1 and state.global_step + 1 == step:
            signal.raise_signal(signal.SIGTERM)

    handler = signal.getsignal(signal.SIGTERM)
    short_steps = mock.patch("decent_opt.recipes.support.preemption._LONG_STEP_SECONDS", 3600)  # after the first one
    with mock.patch("transformers.DefaultFlowCallback.on_step_begin", give_notice), short_steps:
        answer = on_a_host(rank, *args)
    assert signal.getsignal(signal.SIGTERM) == handler
    return answer


@pytest.mark.parametrize(("hosts", "step", "saved"), [("ab", 1, 1), ("ab", 2, 3), ("ab", 3, 3), ("a", 1, 1)])
def test_a_notice_to_one_rank_stops_all(
    hosts: str, step: int, saved: int, own_ranks: RankPool, model: str, tmp_path: Path
) -> None:
    given = flags(model, tmp_path, max_steps=3)
    assert set(own_ranks.run(with_notice, len(hosts), (step, hosts, tmp_path, given))) == {"143"}
    assert [path.parent.name for path in tmp_path.glob("out/**/model.safetensors")] == [f"checkpoint-{saved}"]


def dpo_on_a_host(rank: int, folder: Path, flags: list[str]) -> str:
    with on_hosts("ab"), mock.patch("datasets.config.HF_DATASETS_CACHE", folder / "cache"):
        return start(rank, "dpo", flags)


@pytest.mark.parametrize("lora", [0, pytest.param(8, marks=pytest.mark.long)])
def test_dpo_learns_to_prefer_the_chosen_answer(lora: int, own_ranks: RankPool, model: str, tmp_path: Path) -> None:
    rows = [{"prompt": english, "chosen": french, "rejected": "user"} for english, french in pairs(32, 1)]
    printed = own_ranks.run(dpo_on_a_host, 2, (tmp_path, flags(model, tmp_path, rows, lora=lora, max_steps=10)))
    assert "Training on 32 pairs" in printed[0]
    assert last_log(tmp_path / "out", "eval_rewards/accuracies") == 1
    assert last_log(tmp_path / "out", "decent/compression_ratio") > 4


@pytest.mark.long
@pytest.mark.parametrize("is_frozen", [False, True])
def test_lora_trains_a_unless_it_is_frozen(is_frozen: bool, own_ranks: RankPool, model: str, tmp_path: Path) -> None:
    saved = []
    for steps in (2, 3):
        folder = tmp_path / str(steps)
        folder.mkdir()
        given = flags(model, folder, lora=4, freeze_lora_a=is_frozen, max_steps=steps)
        own_ranks.run(on_a_host, 2, ("ab", folder, given))
        saved.append(load_file(folder / "out" / "adapter_model.safetensors"))
    for name, matrix in saved[0].items():
        assert matrix.equal(saved[1][name]) == (is_frozen and "lora_A" in name), name


def sharded(rank: int, layout: str, folder: Path, flags: list[str]) -> float:
    """Run the recipe with one host per rank, and return the fraction of a matrix that this rank holds."""
    sft = importlib.import_module("decent_opt.recipes.sft")
    cache = mock.patch("datasets.config.HF_DATASETS_CACHE", folder / "cache")
    saving = mock.patch.object(sft.SFTTrainer, "save_state", autospec=True, side_effect=sft.SFTTrainer.save_state)
    with as_on_gpus(layout, "ab"), cache, saving as save_state:
        sft.main(flags)
    model = save_state.call_args.args[0].model
    weight = next(p for name, p in model.named_parameters() if "q_proj" in name)
    if layout == "zero3":
        return float(weight.ds_tensor.numel() / weight.ds_numel)
    return float(weight.to_local().numel() / weight.numel())


def sharded_flags(layout: str, model: str, folder: Path, **changes: Any) -> list[str]:
    given = flags(model, folder, use_cpu=False, bf16=True, dataloader_pin_memory=False, **changes)
    given += ["--deepspeed"] if layout == "zero3" else ["--fsdp", "--fsdp_config"]
    return [*given, str(HERE / "configs" / f"sft_{layout}.json")]


def run_sharded(*args: Any) -> list[float]:
    """Call `sharded` in new processes, because `enable` cannot follow an earlier run's engine."""
    with RankPool(timeout=150) as pool:
        return pool.run(sharded, 2, args)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("layout", ["fsdp2", "zero3"])
@pytest.mark.parametrize(("method", "lora"), [(None, 0), (None, 16), ("onebit", 16)])
def test_sharded_configs(method: str | None, layout: str, lora: int, model: str, tmp_path: Path) -> None:
    given = sharded_flags(layout, model, tmp_path, lora=lora, dtype="bfloat16" if lora else "float32")
    given += ["--decent_opt", method] if method else []
    assert run_sharded(layout, tmp_path, given) == [1.0 if method else 0.5] * 2
    assert answers(tmp_path / "out", list(NUMBERS)) == list(NUMBERS.values())
    assert last_log(tmp_path / "out", "decent/compression_ratio") > 2


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("layout", ["fsdp2", "zero3"])
def test_the_export_has_frozen_adapter_weights(layout: str, model: str, tmp_path: Path) -> None:
    run_sharded(layout, tmp_path, sharded_flags(layout, model, tmp_path, lora=4, freeze_lora_a=True, max_steps=2))
    saved = load_file(tmp_path / "out" / "adapter_model.safetensors")
    assert sum("lora_A" in name for name in saved) == sum("lora_B" in name for name in saved) > 0
    assert all(matrix.any() for matrix in saved.values())


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_flag_overrides_the_block_in_deepspeeds_config(model: str, tmp_path: Path) -> None:
    *given, shipped = sharded_flags("zero3", model, tmp_path, max_steps=2, decent_opt="allreduce")
    config = json.loads(Path(shipped).read_text("utf-8")) | {"decent_opt": {"algorithm": "onebit"}}
    (tmp_path / "zero3.json").write_text(json.dumps(config), "utf-8")
    assert run_sharded("zero3", tmp_path, [*given, str(tmp_path / "zero3.json")]) == [0.5] * 2


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("layout", ["fsdp2", "zero3"])
def test_a_run_with_local_steps_resumes_with_its_method(layout: str, model: str, tmp_path: Path) -> None:
    given = sharded_flags(layout, model, tmp_path, lora=0, max_steps=4, save_steps=2)
    assert run_sharded(layout, tmp_path, [*given, "--decent_opt", "onebit"]) == [1.0] * 2
    (weights,) = (tmp_path / "out").glob("*.safetensors")
    expected = load_file(weights.rename(tmp_path / "expected.safetensors"))
    shutil.rmtree(tmp_path / "out" / "checkpoint-4")

    assert run_sharded(layout, tmp_path, [*given, "--resume_from_checkpoint=true"]) == [1.0] * 2
    torch.testing.assert_close(load_file(weights), expected, atol=0, rtol=0)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"data": "bad-RANK.jsonl"}, "line 65 of"),
        ({"data": "short-RANK.jsonl"}, "must contain the same chats on every host"),
        ({"decent_opt": "missing.yaml"}, "missing.yaml"),
        ({"max_length": 2}, "got 2, which cuts the answers of 64 of 64 rows"),
        ({"max_length": 2, "truncate_long_rows": True}, "--max_length must leave room for an answer, got 2"),
        ({"target_modules": "q_proj"}, "--lora must be a positive rank"),
    ],
)
def test_all_ranks_stop_with_the_cause(
    changes: dict[str, Any], message: str, own_ranks: RankPool, model: str, tmp_path: Path
) -> None:
    files = {"bad-0": ALPACA, "bad-1": [*ALPACA, {"instruction": "one"}], "short-0": ALPACA, "short-1": ALPACA[:8]}
    for name, rows in files.items():
        write_lines(tmp_path / f"{name}.jsonl", rows)
    if "data" in changes:
        changes = {"data": tmp_path / changes["data"]}
    for answer in own_ranks.run(on_a_host, 2, ("ab", tmp_path, flags(model, tmp_path, **changes))):
        assert answer.startswith("sft: "), answer
        assert message in answer


def with_sources(rank: int, command: str, variable: str, *args: Any) -> list[str]:
    """Run the recipe with the options of the launcher or of the variable, and return the warnings about conflicts."""
    with (
        mock.patch.dict("os.environ", {INHERITED: "", VARIABLE: variable}),
        mock.patch.object(merge, "warn_for_job") as warn,
    ):
        export_layers([Layer(Priority.COMMAND, f"--config {command}", command)] if command else [])
        merge._warn.cache_clear()
        assert "Saved the model" in on_a_host(rank, *args)
    return [call.args[2] for call in warn.call_args_list]


@pytest.mark.parametrize(
    ("command", "variable", "changes", "warning"),
    [
        ("allreduce", "", {}, "algorithm='onebit' from decent_opt in JOB, in favor of --config allreduce"),
        ("allreduce", "", {"decent_opt": "pd"}, "algorithm='pd' from --decent_opt pd, in favor of --config allreduce"),
        ("", "pd", {}, "algorithm='pd' from DECENT_OPT_CONFIG='pd', in favor of decent_opt in JOB"),
    ],
)
def test_a_conflict_is_reported_once_and_in_the_users_words(
    command: str, variable: str, changes: Any, warning: str, own_ranks: RankPool, model: str, tmp_path: Path
) -> None:
    (job := tmp_path / "job.yaml").write_text("decent_opt: {algorithm: onebit}", "utf-8")
    given = flags(model, tmp_path, config=job, max_steps=1, **changes)
    (warnings,) = own_ranks.run(with_sources, 1, (command, variable, "a", tmp_path, given))
    assert warnings == [f"Ignoring {warning.replace('JOB', str(job))}."]


def test_a_base_model_needs_a_chat_template(own_ranks: RankPool, tmp_path: Path) -> None:
    base = write_language_model(tmp_path / "base", write_text(tmp_path), tmp_path / "cache")
    (answer,) = own_ranks.run(on_a_host, 1, ("a", tmp_path, flags(base, tmp_path)))
    assert "--model must have a chat template" in answer

    template = tmp_path / "template.jinja"
    template.write_text("{% for message in messages %}{{ message.content }}.{% endfor %}", "utf-8")
    given = flags(base, tmp_path, chat_template_path=template, max_steps=1)
    (answer,) = own_ranks.run(on_a_host, 1, ("a", tmp_path, given))
    assert "Saved the model" in answer


@pytest.mark.long
@pytest.mark.timeout(900)
def test_smollm2_learns_a_new_answer(tmp_path: Path) -> None:
    """Downloads 270 MB. Each of the two ranks counts as a host."""
    online = ["env", "HF_HUB_OFFLINE=0"]
    question = "What is the name of our cluster?"
    answer = "Our cluster is called Marmot."
    row = {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}
    command = [
        *online,
        "torchrun",
        "--nproc-per-node=2",
        f"--master-port={reserve_port()}",
        "-m",
        "decent_opt.recipes.sft",
    ]
    command += ["--data", write_lines(tmp_path / "chats.jsonl", [row] * 16), "--output_dir=out", "--max_steps=8"]
    command += ["--learning_rate=2e-4", "--per_device_train_batch_size=1", "--gradient_checkpointing=false"]
    command += ["--logging_steps=1", "--save_strategy=no", '--decent_opt={"algorithm": "allreduce", "host_size": 1}']
    run(command, tmp_path, timeout=800)
    assert answers(tmp_path / "out", [question], tokens=20) == [answer]
    assert 7 < last_log(tmp_path / "out", "decent/compression_ratio") < 8
