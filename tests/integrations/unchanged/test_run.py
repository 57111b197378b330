"""`python -m decent_opt.run`: scripts that know nothing of us train by gossip, and evaluate and save the average."""

from __future__ import annotations

import contextlib
import io
import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.integrations._internal.autopatch.loops import _known
from decent_opt.integrations._internal.autopatch.messages import _how, replaced
from decent_opt.integrations._internal.autopatch.slurm import variables_of_torchrun
from decent_opt.testing import RankPool
from tests.combinations import quick
from tests.integrations.hugging_face import launched
from tests.recipes.toys import texts, write_csv, write_encoder, write_language_model, write_text

HERE = Path(__file__).parent
TRAINER = [
    "--max_steps", "6", "--per_device_train_batch_size", "4", "--learning_rate", "0.01", "--logging_steps", "1",
    "--eval_strategy", "steps", "--eval_steps", "3", "--save_steps", "3", "--report_to", "none",
    "--disable_tqdm", "true", "--dataloader_pin_memory", "false",
]  # fmt: skip
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def ranks(preload: list[str]) -> Iterator[RankPool]:
    """A pool of their own: what is replaced in these processes stays replaced."""
    with RankPool(timeout=250, preload=preload) as pool:
        yield pool


def run(rank: int, script: str, flags: Sequence[str], cache: str) -> tuple[str, str]:
    """What a script has printed on stdout and stderr, as a rank that torchrun has started."""
    from decent_opt import run as launcher

    replaced.clear()  # by earlier tests
    _known.clear()
    out, errors = io.StringIO(), io.StringIO()
    datasets = {"HF_DATASETS_CACHE": f"{cache}/{rank}", "HF_HUB_OFFLINE": "1"}  # a rank cannot wait for another's lock
    patches = contextlib.ExitStack()
    patches.enter_context(launched())
    patches.enter_context(mock.patch.object(sys, "argv", ["run", str(HERE / script), *flags]))
    patches.enter_context(mock.patch.object(dist, "destroy_process_group"))  # the pool goes on to use its own
    patches.enter_context(mock.patch.dict(os.environ, datasets))
    with patches, redirect_stdout(out), redirect_stderr(errors):
        try:
            launcher.main()
        except SystemExit as end:
            print(end.code, file=errors)
    return out.getvalue(), errors.getvalue()


def history(folder: Path) -> list[dict[str, Any]]:
    return json.loads((folder / "trainer_state.json").read_text("utf-8"))["log_history"]


def check_trainer(folder: Path, told: str, trainer: str) -> list[float]:
    """It says what it does, sends a bit per parameter, and evaluates; the losses."""
    assert told.count("decent-opt:") == 1
    assert f"decent-opt: {trainer}: 2 workers exchange a bit per parameter at every step in place of" in told
    log = history(folder)
    assert any(entry.get("decent/compression_ratio", 0) > 4 for entry in log)
    assert (folder / "checkpoint-3" / "decent_opt").is_dir()
    return [entry["eval_loss"] for entry in log if "eval_loss" in entry]


def test_run_clm(ranks: RankPool, tmp_path: Path) -> None:
    text, out = write_text(tmp_path), tmp_path / "out"
    model = write_language_model(tmp_path / "model", text, tmp_path / "cache")
    flags = ["--model_name_or_path", model, "--train_file", text, "--output_dir", str(out), *TRAINER]
    (_, told), (_, quiet) = ranks.run(run, 2, ("clm.py", flags, str(tmp_path)))
    first, last = check_trainer(out, told, "Trainer")
    assert last < first
    assert "decent-opt:" not in quiet
    results = json.loads((out / "all_results.json").read_text("utf-8"))
    assert results["eval_loss"] == pytest.approx(last)  # after training all workers hold the average


def test_run_glue_with_the_best_model(ranks: RankPool, tmp_path: Path) -> None:
    table, out = write_csv(tmp_path / "a.csv", ("text", "label"), texts(80, 0)), tmp_path / "out"
    flags = ["--model_name_or_path", write_encoder(tmp_path / "model"), "--train_file", table]
    flags += ["--validation_file", table, "--output_dir", str(out), "--load_best_model_at_end", "true", *TRAINER]
    (_, told), _ = ranks.run(run, 2, ("glue.py", flags, str(tmp_path)))
    losses = check_trainer(out, told, "Trainer")
    assert json.loads((out / "eval_results.json").read_text("utf-8"))["eval_loss"] == pytest.approx(min(losses))


@pytest.mark.parametrize("kind", quick(["summarization"], ["summarization", "SFT", "DPO"]))
def test_other_trainers(ranks: RankPool, tmp_path: Path, kind: str) -> None:
    text, out = write_text(tmp_path), tmp_path / "out"
    model = write_language_model(tmp_path / "model", text, tmp_path / "cache")
    if kind == "summarization":
        table = write_csv(tmp_path / "a.csv", ("source", "target"), [(f"{i} green", "wall") for i in range(64)])
        own = ["summarization.py", "--tokenizer_name", model, "--train_file", table, "--predict_with_generate", "true"]
    else:
        pytest.importorskip("trl", reason="trl is not installed")
        row = {"text": "3 green bottles"} if kind == "SFT" else {"prompt": "3", "chosen": " green", "rejected": " wall"}
        (tmp_path / "data").mkdir()
        for split in ("train", "test"):
            (tmp_path / "data" / f"{split}.jsonl").write_text(f"{json.dumps(row)}\n" * 48, "utf-8")
        own = ["trl_script.py", kind, "--model_name_or_path", model, "--dataset_name", str(tmp_path / "data")]
        own += ["--max_length", "12", "--bf16", "false", "--gradient_checkpointing", "false"]
    script, *flags = own
    (_, told), _ = ranks.run(run, 2, (script, [*flags, "--output_dir", str(out), *TRAINER], str(tmp_path)))
    check_trainer(out, told, "Seq2SeqTrainer" if kind == "summarization" else f"{kind}Trainer")


def test_nlp_example(ranks: RankPool, tmp_path: Path) -> None:
    from safetensors.torch import load_file
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    rows, out = texts(96, 0), tmp_path / "out"
    table, model = write_csv(tmp_path / "a.csv", ("text", "label"), rows), write_encoder(tmp_path / "model")
    flags = ["--cpu", "--model", model, "--train_file", table, "--output_dir", str(out)]
    (printed, told), _ = ranks.run(run, 2, ("nlp_example.py", flags, str(tmp_path)))
    assert "BertForSequenceClassification with AdamW: 2 workers exchange a bit per parameter" in told
    entries = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    assert entries[1]["loss"] < entries[0]["loss"]

    # What was evaluated is what was saved: the average.
    net = AutoModelForSequenceClassification.from_pretrained(model, num_labels=3, ignore_mismatched_sizes=True)
    net.load_state_dict(load_file(out / "epoch_1" / "model.safetensors"))
    names = sorted({label for _, label in rows})
    tokens = AutoTokenizer.from_pretrained(model)([text for text, _ in rows], padding=True, return_tensors="pt")
    with torch.no_grad():
        loss = net.eval()(**tokens, labels=torch.tensor([names.index(label) for _, label in rows])).loss
    assert float(loss) == pytest.approx(entries[1]["loss"], abs=1e-4)

    # From the end of the first pass it goes on nearly as it went: Accelerate deals the data out in another order then.
    flags += ["--resume_from_checkpoint", str(out / "epoch_0")]
    (again, _), _ = ranks.run(run, 2, ("nlp_example.py", flags, str(tmp_path)))
    assert json.loads(again.splitlines()[-1])["loss"] == pytest.approx(entries[1]["loss"], rel=0.12)


@pytest.mark.parametrize(
    "flag", quick(["accumulate", "closure", "clip"], ["", "accumulate", "closure", "clip", "unused", "views"])
)
def test_a_plain_loop(ranks: RankPool, tmp_path: Path, flag: str) -> None:
    for flags in ([flag], [flag, "resume"]):
        (_, told), _ = ranks.run(run, 2, ("loop.py", [str(tmp_path), *flags], str(tmp_path)))
        assert "decent-opt: Sequential with AdamW: 2 workers exchange a bit per parameter" in told
        assert "not finite" not in told
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    for name, tensor in first.items():  # at the end of a pass all workers hold the average
        torch.testing.assert_close(tensor, second[name], rtol=0, atol=0)


AUTO = {"host_size": "auto"}


def run_on_nodes(rank: int, config: dict[str, Any], *args: Any) -> str:
    """As under two torchruns of two ranks each; what was told."""
    with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2), DECENT_OPT_CONFIG=json.dumps(config)):
        return run(rank, *args)[1]


@pytest.mark.parametrize("config", [AUTO, {**AUTO, "warmup_steps": 2}, {"host_size": 2, "period": 2}], ids=str)
def test_a_plain_loop_on_hosts_equals_one_by_hand(ranks: RankPool, tmp_path: Path, config: dict[str, Any]) -> None:
    told, *_ = ranks.run(run_on_nodes, 4, (config, "on_hosts.py", [], str(tmp_path)))
    assert "Sequential with AdamW: hosts with 4 ranks in all exchange" in told


def test_late_unfreezing_is_refused_with_hosts_only(ranks: RankPool, tmp_path: Path) -> None:
    script = "loop.py", [str(tmp_path), "unfreeze"], str(tmp_path)
    assert "allowed is" not in "".join(ranks.run(run_on_nodes, 4, ({}, *script)))
    for told in ranks.run(run_on_nodes, 4, (AUTO, *script)):
        assert "host_size: allowed is None or 1 where the ranks of a host differ in the gradient of 0.weight" in told


@pytest.mark.parametrize(("before", "after"), [(AUTO, AUTO), ({}, AUTO), (AUTO, {})], ids=str)
def test_a_plain_loop_resumes_with_any_workers(ranks: RankPool, tmp_path: Path, before: Any, after: Any) -> None:
    for given, more in ((before, []), (after, ["resume"])):
        who = "hosts with 4 ranks in all" if given else "4 workers"
        flags = [str(tmp_path), "accumulate", "unused", "views", *more]
        told = ranks.run(run_on_nodes, 4, (given, "loop.py", flags, str(tmp_path)))[0]
        assert f"{who} exchange" in told and "allowed is" not in told
        first, *others = (torch.load(tmp_path / f"{rank}.pt") for rank in range(4))
        torch.testing.assert_close(others, [first] * 3, rtol=0, atol=0)


def test_a_trainer_on_hosts(ranks: RankPool, tmp_path: Path) -> None:
    text = write_text(tmp_path)
    model = write_language_model(tmp_path / "model", text, tmp_path / "cache")
    flags = ["--model_name_or_path", model, "--train_file", text, "--output_dir", str(tmp_path / "out"), *TRAINER]
    told, *_ = ranks.run(run_on_nodes, 4, (AUTO, "clm.py", flags, str(tmp_path)))
    assert "Trainer: hosts with 4 ranks in all exchange a bit per parameter" in told


@pytest.mark.parametrize(
    ("kind", "sentence", "line"),
    [
        ("alone", "DistributedDataParallel trains, got SGD on another", "optimizer = decentralize(model, optimizer)"),
        ("several", "is one for a model, got another one", "first, second = decentralize(model, [first, second])"),
        ("hook", "register_comm_hook: allowed is no hook", "got fp16_compress_hook; remove it"),
        ("meets", "DECENT_OPT_MEET: nothing is allowed with a loop that stays as it is", "use decentralize() of"),
    ],
)
def test_a_script_that_cannot_be_served_is_told_what_to_add(
    ranks: RankPool, tmp_path: Path, kind: str, sentence: str, line: str
) -> None:
    for _, told in ranks.run(run, 2, ("unserved.py", [kind], str(tmp_path))):
        assert sentence in told
        assert line in told


def test_the_command_line(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    from decent_opt import run as launcher

    monkeypatch.setenv("DECENT_OPT_CONFIG", "")  # is set by what follows
    for words, sentence in (
        (["no.py", "--config", "its own"], "decent-opt: script: allowed is a file, got 'no.py', which is none"),
        (["--config", '{"perod": 8}', "train.py"], "decent-opt: perod: no such option (perhaps period is meant)"),
    ):
        monkeypatch.setattr(sys, "argv", ["run", *words])
        with pytest.raises(SystemExit) as end:
            launcher.main()
        assert str(end.value.code).startswith(sentence)


SRUN = {"SLURM_PROCID": "5", "SLURM_LOCALID": "1", "SLURM_NODEID": "1", "SLURM_JOB_ID": "123456"}


@pytest.mark.parametrize(
    ("hosts", "tasks", "first", "here"),
    [("gpu[03-07,11],login", "4(x2),3", "gpu03", "4"), ("a,b", "2,3", "a", "3"), ("n[1-2]-ib", "4(x2)", "n1-ib", "4")],
)
def test_srun_says_what_torchrun_would(hosts: str, tasks: str, first: str, here: str) -> None:
    step = {"SLURM_STEP_NUM_TASKS": "8", "SLURM_STEP_NODELIST": hosts, "SLURM_STEP_TASKS_PER_NODE": tasks}
    assert variables_of_torchrun({**SRUN, **step}) == {
        "RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": here, "MASTER_ADDR": first,
        "MASTER_PORT": "23456",
    }  # fmt: skip
    assert variables_of_torchrun(SRUN) == {}  # a batch script, outside of any step


@pytest.mark.parametrize(
    ("config", "said"),
    [
        ({"period": 8}, "parameters with period=8"),
        ({"period": "auto"}, "as much as the link hides with period=auto"),
        ({"algorithm": "cpd"}, "compressed changes of the parameters with algorithm=cpd"),
    ],
)
def test_the_first_line_says_what_is_sent(config: dict[str, Any], said: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENT_OPT_CONFIG", json.dumps(config))
    assert _how() == said
