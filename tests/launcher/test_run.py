"""`python -m decent_opt.run SCRIPT`: unmodified scripts train with the all-reduce, or with the method that is named."""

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

from decent_opt.config import VARIABLE
from decent_opt.config.merge import merge
from decent_opt.integrations._internal.launcher_state import script as launcher_state
from decent_opt.launcher.messages import describe_method
from decent_opt.monitoring import report
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.helpers.reports import forget_reports, messages
from tests.integrations.hugging_face.environment import launched
from tests.launcher.commands import RUN_LINE
from tests.recipes.toys import texts, write_csv, write_encoder, write_language_model, write_text

SCRIPTS = Path(__file__).with_name("scripts")
TRAINER = [
    "--max_steps", "6", "--per_device_train_batch_size", "4", "--learning_rate", "0.01", "--logging_steps", "1",
    "--eval_strategy", "steps", "--eval_steps", "3", "--save_steps", "3", "--report_to", "none",
    "--disable_tqdm", "true", "--dataloader_pin_memory", "false",
]  # fmt: skip
ALLREDUCE = "ranks average their gradients with the 4-bit all-reduce"
ONEBIT = "ranks exchange compressed parameter updates at every step (CPD-SGDM)"
OWN_ONEBIT = "decent-opt: CPD-SGDM"  # if the script asks for it
OWN_RESUME = "chosen because the resumed run was saved with it"
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def ranks() -> Iterator[RankPool]:
    """A pool of their own: what is replaced in these processes stays replaced."""
    with RankPool(timeout=250) as pool:
        yield pool


def run(rank: int, script: str, flags: Sequence[str], cache: str, config: str = "") -> tuple[str, str]:
    """What a script has printed on stdout and stderr, as a rank that torchrun has started."""
    from decent_opt import run as launcher

    forget_reports()  # Earlier tests have used this process.
    launcher_state.reset()
    out, errors = io.StringIO(), io.StringIO()
    datasets = {"HF_DATASETS_CACHE": f"{cache}/{rank}", "HF_HUB_OFFLINE": "1"}  # a rank cannot wait for another's lock
    patches = contextlib.ExitStack()
    patches.enter_context(launched())
    patches.enter_context(mock.patch.object(sys, "argv", ["run", str(SCRIPTS / script), *flags]))
    patches.enter_context(mock.patch.object(dist, "destroy_process_group"))  # the pool goes on to use its own
    patches.enter_context(mock.patch.dict(os.environ, datasets | ({VARIABLE: config} if config else {})))
    with patches, redirect_stdout(out), redirect_stderr(errors):
        try:
            launcher.main()
        except SystemExit as end:
            print(end.code, file=errors)
    return out.getvalue(), errors.getvalue()


def history(folder: Path) -> list[dict[str, Any]]:
    return json.loads((folder / "trainer_state.json").read_text("utf-8"))["log_history"]


def check_announced_once(notices: str) -> None:
    """Check that the launcher's message includes the start of the report, and is followed at most by a summary."""
    start, *rest = messages(notices)
    assert RUN_LINE.search(start)
    assert len(rest) <= 1 and all("steps in total: sent" in line for line in rest)


def check_trainer(folder: Path, notices: str, trainer: str, method: str = ALLREDUCE) -> list[float]:
    """Check that the run names its method and compresses, and return its evaluation losses."""
    check_announced_once(notices)
    assert "steps in total: sent" in notices
    assert f"decent-opt: {trainer}: 2 {method}" in notices
    log = history(folder)
    assert any(entry.get("decent/compression_ratio", 0) > 4 for entry in log)
    assert (folder / "checkpoint-3" / "decent_opt").is_dir() == (method == ONEBIT)
    return [entry["eval_loss"] for entry in log if "eval_loss" in entry]


@pytest.mark.parametrize(("config", "method"), [("", ALLREDUCE), ("onebit", ONEBIT)], ids=["default", "onebit"])
def test_run_clm(ranks: RankPool, tmp_path: Path, config: str, method: str) -> None:
    text, out = write_text(tmp_path), tmp_path / "out"
    model = write_language_model(tmp_path / "model", text, tmp_path / "cache")
    flags = ["--model_name_or_path", model, "--train_file", text, "--output_dir", str(out), *TRAINER]
    (_, notices), (_, quiet) = ranks.run(run, 2, ("clm.py", flags, str(tmp_path), config))
    first, last = check_trainer(out, notices, "Trainer", method)
    assert last < first
    assert "decent-opt:" not in quiet
    results = json.loads((out / "all_results.json").read_text("utf-8"))
    assert results["eval_loss"] == pytest.approx(last)  # after training all workers hold the average

    # Without any option, a resumed run has the method of its checkpoint and ends in the same place.
    flags += ["--resume_from_checkpoint", str(out / "checkpoint-3")]
    (_, notices), _ = ranks.run(run, 2, ("clm.py", flags, str(tmp_path)))
    assert check_trainer(out, notices, "Trainer", method)[-1] == pytest.approx(last, rel=1e-6)


@pytest.mark.long
def test_run_glue_with_the_best_model(ranks: RankPool, tmp_path: Path) -> None:
    table, out = write_csv(tmp_path / "a.csv", ("text", "label"), texts(80, 0)), tmp_path / "out"
    flags = ["--model_name_or_path", write_encoder(tmp_path / "model"), "--train_file", table]
    flags += ["--validation_file", table, "--output_dir", str(out), "--load_best_model_at_end", "true", *TRAINER]
    (_, notices), _ = ranks.run(run, 2, ("glue.py", flags, str(tmp_path)))
    losses = check_trainer(out, notices, "Trainer")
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
    (_, notices), _ = ranks.run(run, 2, (script, [*flags, "--output_dir", str(out), *TRAINER], str(tmp_path)))
    check_trainer(out, notices, "Seq2SeqTrainer" if kind == "summarization" else f"{kind}Trainer")


@pytest.mark.long
def test_nlp_example(ranks: RankPool, tmp_path: Path) -> None:
    from safetensors.torch import load_file
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    rows, out = texts(96, 0), tmp_path / "out"
    table, model = write_csv(tmp_path / "a.csv", ("text", "label"), rows), write_encoder(tmp_path / "model")
    flags = ["--cpu", "--model", model, "--train_file", table, "--output_dir", str(out)]
    (printed, notices), _ = ranks.run(run, 2, ("nlp_example.py", flags, str(tmp_path)))
    assert f"BertForSequenceClassification with AdamW: 2 {ALLREDUCE}" in notices
    entries = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    assert entries[1]["loss"] < entries[0]["loss"]

    # What was evaluated is what was saved.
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


@pytest.mark.parametrize("flag", quick(["accumulate"], ["", "accumulate", "closure", "clip", "unused", "views"]))
def test_a_loop_with_onebit_resumes_with_it(ranks: RankPool, tmp_path: Path, flag: str) -> None:
    for flags, config in (([flag], "onebit"), ([flag, "resume"], "")):
        (_, notices), _ = ranks.run(run, 2, ("loop.py", [str(tmp_path), *flags], str(tmp_path), config))
        check_announced_once(notices)
        assert OWN_ONEBIT in notices
        assert "not finite" not in notices
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    for name, tensor in first.items():
        torch.testing.assert_close(tensor, second[name], rtol=0, atol=0)


def final_weights(folder: Path) -> dict[str, torch.Tensor]:
    """Return the weights that a script has saved, after checking that they are bit-identical on both ranks."""
    first, second = (torch.load(folder / f"{rank}.pt") for rank in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    return first


@pytest.mark.parametrize(
    "kind", quick(["plain", "two_optimizers", "half_hook", "join"], [
        "plain", "two_optimizers", "half_hook", "join", "zero", "no_optimizer", "preview", "compiled", "two_models",
    ])
)  # fmt: skip
def test_a_ddp_script_gets_the_quantized_hook(ranks: RankPool, tmp_path: Path, kind: str) -> None:
    (printed, notices), (_, quiet) = ranks.run(run, 2, ("ddp_variants.py", [str(tmp_path), kind], str(tmp_path)))
    assert f"decent-opt: Sequential: 2 {ALLREDUCE}" in notices
    assert "decent-opt:" not in quiet
    result = json.loads(printed)
    assert result["hooks"] == ["quantized_hook"]
    assert result["steps"] == 8
    plain_bits = 16 if kind == "half_hook" else 32
    assert 4 < plain_bits / result["ratio"] < 6.4
    assert result["last"] < result["first"]
    if kind != "join":
        final_weights(tmp_path)


def with_own_hook(ranks: RankPool, folder: Path, entry: str, kind: str) -> tuple[dict[str, Any], bool, str]:
    """Return rank 0's result of `own_hook.py`, whether the replicas are equal, and what rank 0 was told."""
    (printed, notices), (other, quiet) = ranks.run(run, 2, ("own_hook.py", [str(folder), entry, kind], str(folder)))
    assert "decent-opt:" not in quiet
    first, second = (json.loads(text.splitlines()[-1]) for text in (printed, other))
    return first, first["total"] == second["total"], notices


@pytest.mark.parametrize(
    ("entry", "kind"),
    [
        ("ddp", "same_ranks"),
        ("ddp", "wrapped"),
        ("ddp", "builtin"),
        ("comm_hook", "fp16"),
        ("prepared", "builtin"),
        ("trainer", "fp16"),
    ],
)
def test_script_hook_with_the_same_mean_is_replaced(ranks: RankPool, tmp_path: Path, entry: str, kind: str) -> None:
    result, are_equal, notices = with_own_hook(ranks, tmp_path, entry, kind)
    assert result["hook"] == "quantized_hook"
    assert are_equal
    assert notices.count("the quantized all-reduce replaces") == 1
    assert f"2 {ALLREDUCE}" in notices
    assert "not compress" not in notices


@pytest.mark.parametrize(
    ("entry", "kind", "hook"),
    [
        ("ddp", "subgroup", "fp16_compress_hook"),
        ("ddp", "powersgd", "powerSGD_hook"),
        ("ddp", "wrapped_powersgd", "fp16_compress_wrapper_hook"),
        ("ddp", "lookalike", "allreduce_hook"),
        ("late", "subgroup", "fp16_compress_hook"),
        ("comm_hook", "powersgd", "powerSGD_hook"),
        ("prepared", "subgroup", "fp16_compress_hook"),
        ("trainer", "subgroup", "fp16_compress_hook"),
    ],
)
def test_other_script_hook_runs_with_a_warning(
    ranks: RankPool, tmp_path: Path, entry: str, kind: str, hook: str
) -> None:
    result, are_equal, notices = with_own_hook(ranks, tmp_path, entry, kind)
    assert result["hook"] == hook
    assert result["is_plain"] == (entry not in ("late", "trainer"))  # These two train differently from the plain loop.
    assert are_equal == (kind != "subgroup")
    assert notices.count("not compress") == 1
    assert ("4-bit" in notices) == (entry == "late")
    assert "never became active" not in notices


@pytest.mark.parametrize(("kind", "hooks"), [("own_allreduce", ["quantized_hook"]), ("own_rounds", [])])
def test_script_that_calls_decent_opt_is_unchanged(ranks: RankPool, tmp_path: Path, kind: str, hooks: Any) -> None:
    (printed, notices), _ = ranks.run(run, 2, ("ddp_variants.py", [str(tmp_path), kind], str(tmp_path)))
    (start,) = [line for line in notices.splitlines() if "decent-opt:" in line]  # the script's own report
    assert start.startswith(("decent-opt: quantized all-reduce", "decent-opt: PD-SGDM"))
    assert json.loads(printed)["hooks"] == hooks


@pytest.mark.parametrize("kind", ["together", "apart", "two_optimizers"])
def test_an_accelerate_script_keeps_its_metrics(ranks: RankPool, tmp_path: Path, kind: str) -> None:
    (printed, notices), _ = ranks.run(run, 2, ("accelerate_variants.py", [str(tmp_path), kind], str(tmp_path)))
    check_announced_once(notices)
    assert ALLREDUCE in notices
    result = json.loads(printed)
    assert result["exchanges"] == 8
    assert 5 < result["logged"]["decent/compression_ratio"] < 8
    assert [file.name for file in (tmp_path / "state").glob("model*")] == ["model.safetensors"]
    final_weights(tmp_path)


@pytest.mark.parametrize(
    ("config", "flags"),
    [
        pytest.param("", [], marks=pytest.mark.long),
        pytest.param("onebit", ["asks"], marks=pytest.mark.long),
        ('{"bits": 2}', []),
    ],
)
def test_an_accelerate_script_resumes_with_its_method(ranks: RankPool, tmp_path: Path, config: str, flags: Any) -> None:
    script = "accelerate_variants.py"
    (printed, _), _ = ranks.run(run, 2, (script, [str(tmp_path), "together", *flags], str(tmp_path), config))
    uninterrupted = final_weights(tmp_path)
    (again, notices), _ = ranks.run(run, 2, (script, [str(tmp_path), "resume", *flags], str(tmp_path)))
    assert ((OWN_RESUME if flags else "(as in the checkpoint)") in notices) == bool(config)
    torch.testing.assert_close(final_weights(tmp_path), uninterrupted, rtol=0, atol=0)
    assert json.loads(again)["logged"]["decent/bytes_sent"] == json.loads(printed)["logged"]["decent/bytes_sent"]


ONEBIT_CONFIG = {"algorithm": "onebit"}
AUTO = {**ONEBIT_CONFIG, "host_size": "auto"}


def run_on_nodes(rank: int, config: dict[str, Any], *args: Any) -> str:
    """As under two torchruns of two ranks each; what was told."""
    with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2), DECENT_OPT_CONFIG=json.dumps(config)):
        return run(rank, *args)[1]


@pytest.mark.parametrize(
    "config",
    [
        pytest.param(AUTO, marks=pytest.mark.long),
        {**AUTO, "warmup_steps": 2},
        {"algorithm": "pd", "host_size": 2, "period": 2},
    ],
    ids=str,
)
def test_host_size_equals_explicit_hosts(ranks: RankPool, tmp_path: Path, config: dict[str, Any]) -> None:
    notices, *_ = ranks.run(run_on_nodes, 4, (config, "on_hosts.py", [], str(tmp_path)))
    assert "2 workers of 2 ranks" in notices


def test_an_accelerate_script_on_hosts_resumes_with_onebit(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(run_on_nodes, 4, (AUTO, "accelerate_variants.py", [str(tmp_path), "together", "asks"], str(tmp_path)))
    uninterrupted = final_weights(tmp_path)
    script = "accelerate_variants.py", [str(tmp_path), "resume", "asks"], str(tmp_path)
    notices, *_ = ranks.run(run_on_nodes, 4, ({"host_size": "auto"}, *script))
    assert OWN_ONEBIT in notices and OWN_RESUME in notices
    torch.testing.assert_close(final_weights(tmp_path), uninterrupted, rtol=0, atol=0)


@pytest.mark.long
def test_late_unfreezing_keeps_the_ranks_of_a_host_equal(ranks: RankPool, tmp_path: Path) -> None:
    script = "loop.py", [str(tmp_path), "unfreeze"], str(tmp_path)
    for config in (ONEBIT_CONFIG, AUTO):
        notices = "".join(ranks.run(run_on_nodes, 4, (config, *script)))
        assert "2 workers of 2 ranks" in notices and "differ in" not in notices


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(AUTO, AUTO, marks=pytest.mark.long),
        (ONEBIT_CONFIG, {"host_size": "auto"}),
        pytest.param(AUTO, {}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_a_loop_resumes_with_any_workers(ranks: RankPool, tmp_path: Path, before: Any, after: Any) -> None:
    for given, more in ((before, []), (after, ["resume"])):
        flags = [str(tmp_path), "accumulate", "unused", "views", *more]
        notices = ranks.run(run_on_nodes, 4, (given, "loop.py", flags, str(tmp_path)))[0]
        assert OWN_ONEBIT in notices and " must be " not in notices
        first, *others = (torch.load(tmp_path / f"{rank}.pt") for rank in range(4))
        torch.testing.assert_close(others, [first] * 3, rtol=0, atol=0)


def test_a_trainer_on_hosts(ranks: RankPool, tmp_path: Path) -> None:
    text = write_text(tmp_path)
    model = write_language_model(tmp_path / "model", text, tmp_path / "cache")
    flags = ["--model_name_or_path", model, "--train_file", text, "--output_dir", str(tmp_path / "out"), *TRAINER]
    notices, *_ = ranks.run(run_on_nodes, 4, (AUTO, "clm.py", flags, str(tmp_path)))
    assert f"Trainer: 4 {ONEBIT}\n  options: host_size=auto" in notices


@pytest.mark.parametrize(
    ("kind", "config", "sentence", "line"),
    [
        ("alone", "allreduce", "that none of them wraps", "optimizer = decentralize(model, optimizer)"),
        ("meets", "", "DECENT_OPT_MEET must be unset with an unmodified loop", "Use decentralize() from"),
    ],
)
def test_unsupported_script_gets_advice(
    ranks: RankPool, tmp_path: Path, kind: str, config: str, sentence: str, line: str
) -> None:
    for _, notices in ranks.run(run, 2, ("unsupported.py", [kind], str(tmp_path), config)):
        assert sentence in notices
        assert line in notices


@pytest.mark.parametrize(
    ("kind", "config", "sentence"),
    [
        ("inner", "", "does not call its DistributedDataParallel wrapper"),
        ("no_sync", '{"report": false}', "always uses no_sync()"),
        ("accelerate", "", "does not call its DistributedDataParallel wrapper"),
        ("master_weights", "", "reduces them with its own collectives"),
    ],
)
def test_bypassed_method_is_reported(ranks: RankPool, tmp_path: Path, kind: str, config: str, sentence: str) -> None:
    (_, notices), (_, quiet) = ranks.run(run, 2, ("bypassing.py", [kind], str(tmp_path), config))
    assert notices.count("not compressed") == 1
    assert sentence in notices.partition("step 3 done")[0]
    assert "4-bit" not in notices
    assert "decent-opt" not in quiet


def test_local_steps_need_no_call_of_the_wrapper(ranks: RankPool, tmp_path: Path) -> None:
    (_, notices), _ = ranks.run(run, 2, ("bypassing.py", ["own_rounds"], str(tmp_path)))
    assert "decent-opt: PD-SGDM\n" in notices
    assert "not compressed" not in notices


def test_the_refusal_of_a_wrapped_model_is_true(ranks: RankPool, tmp_path: Path) -> None:
    for _, notices in ranks.run(run, 2, ("bypassing.py", ["unseen"], str(tmp_path), "allreduce")):
        assert "got SGD with FSDP2 and no method" in notices
        assert "a model that none of them wraps" not in notices


def summary_of(rank: int, kind: str, folder: str) -> str:
    run(rank, "ddp_variants.py", [folder, kind], folder)
    with redirect_stderr(io.StringIO()) as errors:
        report._finish_at_exit()
    return errors.getvalue()


@pytest.mark.parametrize(("kind", "size"), [("plain", "1.06 MB"), ("half_hook", "528 kB"), ("two_models", "1.59 MB")])
def test_the_baseline_is_what_the_script_would_send(ranks: RankPool, tmp_path: Path, kind: str, size: str) -> None:
    notices, _ = ranks.run(summary_of, 2, (kind, str(tmp_path)))
    assert notices.startswith("decent-opt: 8 steps in total")
    assert f"where plain DDP sends {size}" in notices


REFUSED_RESUME = """
import torch, transformers
arguments = transformers.TrainingArguments("out", use_cpu=True, report_to="none")
try:
    transformers.Trainer(torch.nn.Linear(1, 1), arguments, train_dataset=[0]).train("out/checkpoint-7")
except ValueError:
    print("refused")
"""


def test_a_refused_resume_is_not_blamed_on_the_launcher(ranks: RankPool, tmp_path: Path) -> None:
    (tmp_path / "resume.py").write_text(REFUSED_RESUME, "utf-8")
    (output, notices), _ = ranks.run(run, 2, (str(tmp_path / "resume.py"), [], str(tmp_path)))
    assert "refused" in output
    assert "never became active" not in notices


def test_a_script_that_trains_nothing_is_reported_once(ranks: RankPool, tmp_path: Path) -> None:
    (tmp_path / "idle.py").write_text("import sys; sys.exit()", "utf-8")
    (_, notices), (_, quiet) = ranks.run(run, 2, (str(tmp_path / "idle.py"), [], str(tmp_path)))
    assert "decent-opt: never became active" in notices
    assert "decent-opt" not in quiet


@pytest.mark.parametrize(
    ("config", "said"),
    [
        ({}, "average their gradients with the 4-bit all-reduce"),
        ({"bits": 2, "timeout": 9.0}, "average their gradients with the 2-bit all-reduce\n  options: timeout=9.0"),
        ({"host_size": "auto"}, "average their gradients with the 4-bit all-reduce\n  options: host_size=auto"),
        ({"algorithm": "onebit"}, "exchange compressed parameter updates at every step (CPD-SGDM)"),
        (
            {"algorithm": "onebit", "period": "auto"},
            "exchange compressed parameter updates at every step (CPD-SGDM)\n  options: period=auto",
        ),
        ({"algorithm": "pd", "period": 8}, "exchange uncompressed parameters (PD-SGDM)\n  options: period=8"),
        ({"algorithm": "cpd"}, "exchange compressed parameter updates (CPD-SGDM)"),
    ],
)
def test_the_method_is_described(config: dict[str, Any], said: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, json.dumps(config))
    options = merge()
    assert describe_method(options.algorithm, options) == said
