"""`decent-opt config check` validates like a run does, and supports custom compressors."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from decent_opt.cli import app
from decent_opt.compression import registry

runner = CliRunner(env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})
SHIPPED = Path(__file__).parents[2] / "recipes" / "configs"
PD = {"algorithm": "pd"}
CPD = {"algorithm": "cpd"}


def checked(folder: Path, options: dict[str, Any], *more: str) -> Result:
    file = folder / "run.json"
    file.write_text(json.dumps(options), "utf-8")
    return runner.invoke(app, ["config", "check", str(file), *more])


@pytest.mark.parametrize(
    ("options", "more", "sentence"),
    [
        (CPD | {"compressor": "sing"}, [], "compressor must be one of argmax, identity, "),
        (CPD | {"compressor": "topk:shar=3"}, [], "compressor topk has no option 'shar'"),
        (CPD | {"compressor": "topk:block=70000"}, [], "compressor option block of topk must be "),
        (PD | {"topology": "nosuch"}, [], "topology must be a known name, got 'nosuch'"),
        (PD | {"topology": ["ring", "torus:4y"]}, [], "topology option shape of torus must be "),
        (PD | {"topology": "hierarchical:group=2,outer=nosuch"}, [], "topology must be a known name, got 'nosuch'"),
        (
            PD | {"topology": [[0.5, 0.4], [0.5, 0.5]]},
            [],
            "topology weights must sum to 1 within 1e-08 in every row and column, got 0.9 in row 0 of W",
        ),
        (
            PD | {"topology": ["ring", [[1, 0], [0, 0.5]]]},
            [],
            "topology weights must sum to 1 within 1e-08 in every row and column, got 0.5 in row 1 of W of round 1",
        ),
        (CPD | {"topology": "one-peer-exponential"}, ["--size=4"], "topology must have one symmetric mixing matrix"),
        ({"sinks": ["print"]}, [], "unknown option sinks"),
    ],
)
def test_invalid_config_is_rejected(options: dict[str, Any], more: list[str], sentence: str, tmp_path: Path) -> None:
    result = checked(tmp_path, options, *more)
    assert result.exit_code == 2 and not result.stdout
    assert result.stderr.startswith(f"decent-opt: {sentence}")
    assert ("--import MODULE" in result.stderr) == ("sing" in options.get("compressor", ""))


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (CPD | {"compressor": "topk:share=0.1", "topology": "ring", "gamma": 1.0}, "--size N"),
        (PD | {"topology": "hierarchical:group=2,outer=base:k=1"}, "--size N"),
        (PD | {"topology": [[0.5, 0.5], [0.5, 0.5]]}, ""),
        (PD | {"topology": ["complete", [[0.5, 0.5], [0.5, 0.5]]]}, ""),
        (CPD | {"dense": ["*.bias"], "topology": [[0.5, 0.5], [0.5, 0.5]]}, "Name patterns are matched"),
    ],
)
def test_valid_config_passes_and_lists_unchecked_options(options: dict[str, Any], told: str, tmp_path: Path) -> None:
    result = checked(tmp_path, options)
    assert result.exit_code == 0, result.output
    method, layout, notes = result.stderr.split("\n", 2)
    assert method.startswith("Method:") and layout.startswith("Layout:")
    assert told in notes and bool(told) == bool(notes)


def test_custom_compressor_is_loaded_from_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.setattr(registry, "_registry", dict(registry._registry))
    (tmp_path / "my_own_compressors.py").write_text(
        "from decent_opt.compression import Identity, register\n\n\n"
        '@register\nclass Mine(Identity):\n    name = "mine"\n',
        "utf-8",
    )
    options = CPD | {"compressor": "mine"}
    assert checked(tmp_path, options).exit_code == 2
    result = checked(tmp_path, options, "--import", "my_own_compressors")
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["compressor"] == "mine"
    result = checked(tmp_path, options, "--import", "no_such_module")
    assert result.exit_code == 2 and "got 'no_such_module': No module named" in result.stderr


@pytest.mark.parametrize("config", ["allreduce", '{"bits": 2}'])
def test_a_name_and_json_text_are_configurations(config: str) -> None:
    result = CliRunner().invoke(app, ["config", "check", config])
    assert json.loads(result.stdout)["algorithm"] == "allreduce"


@pytest.mark.parametrize(
    ("options", "timeout"),
    [({}, None), ({"micro_batches": 4}, None), ({"timeout": 20}, 20), ({"algorithm": "pd"}, None)],
    ids=str,
)
def test_a_timeout_is_printed_only_if_it_is_set(options: dict[str, Any], timeout: int | None, tmp_path: Path) -> None:
    assert json.loads(checked(tmp_path, options).stdout).get("timeout") == timeout


@pytest.mark.parametrize("file", sorted(SHIPPED.glob("deepspeed*.json")), ids=lambda file: file.name)
def test_the_shipped_deepspeed_files_pass(file: Path) -> None:
    result = runner.invoke(app, ["config", "check", str(file)])
    assert result.exit_code == 0, result.output
    block = json.loads(file.read_text("utf-8"))["decent_opt"]
    options = {"algorithm": block} if isinstance(block, str) else block
    assert json.loads(result.stdout).items() >= options.items()
    assert result.stderr.count("because") == 1 and "Layout: DeepSpeed ZeRO-" in result.stderr


def checked_deepspeed(folder: Path, rest: str) -> Result:
    file = folder / "ds.json"
    file.write_text('{\n"train_batch_size": "auto",\n' + rest, "utf-8")
    return runner.invoke(app, ["config", "check", str(file)])


@pytest.mark.parametrize(
    ("rest", "option", "told"),
    [
        ('// fewer\n"decent_opt": {"bits": 2, /* at most */}, # end\n}', ("bits", 2), "all-reduce"),
        ('"decent_opt": "lossless"}', ("lossless", True), "all-reduce"),
        ('"decent_opt_blocks": {"tau": 0.5}}', ("tau", 0.5), "m/n blocks"),
        ('"seed": 1}', ("bits", 4), "it is the default"),
        ('"decent_opt": "blocks", "zero_optimization": {"stage": 3}}', ("weight_share", 1), "m/n blocks"),
        ('"decent_opt": "pd", "zero_optimization": {"stage": 3, "mics_shard_size": 2}}', ("period", 8), "per host"),
    ],
)
def test_deepspeed_files_are_read_as_deepspeed_does(rest: str, option: tuple, told: str, tmp_path: Path) -> None:
    result = checked_deepspeed(tmp_path, rest)
    assert result.exit_code == 0, result.output
    assert option in json.loads(result.stdout).items()
    assert told in result.stderr


@pytest.mark.parametrize(
    ("rest", "sentence"),
    [
        ('"decent_opt": {"bits": 7}}', "bits must be"),
        ('"decent_opt": true}', "decent_opt must be"),
        ('"decent-opt": {}}', 'key must be "decent_opt"'),
        ('"bits": 2}', 'bits must be inside the "decent_opt" block'),
        ('"decent_opt": {"bits": 2, "bits": 3}}', "'bits' 2 times"),
        ('"decent_opt_blocks": {}, "zero_optimization": {"stage": 2}}', "stage must be 0"),
        ('"decent_opt": {"bits": 2}', "must be valid JSON"),
        (
            '"decent_opt": {"algorithm": "blocks", "estimator": "unbiased"}, "zero_optimization": {"stage": 3}}',
            'must be "cyclic"',
        ),
        ('"decent_opt": "pd", "fp16": {"enabled": true}}', "fp16 must be disabled"),
        ("/* open", "must be valid JSON"),
    ],
)
def test_mistakes_in_deepspeed_files_are_named(rest: str, sentence: str, tmp_path: Path) -> None:
    result = checked_deepspeed(tmp_path, rest)
    assert result.exit_code == 2 and not result.stdout
    (line,) = result.stderr.splitlines()
    assert sentence in line and "ds.json" in line


def test_a_deepspeed_file_must_be_in_utf_8(tmp_path: Path) -> None:
    (tmp_path / "ds.json").write_text('{"train_batch_size": 8}', "utf-16")
    result = runner.invoke(app, ["config", "check", str(tmp_path / "ds.json")])
    assert result.exit_code == 2 and "must be in UTF-8" in result.stderr


@pytest.mark.parametrize("name", ["allreduce", "lossless", "sparse", "onebit", "pd", "cpd", "blocks"])
def test_the_printed_options_are_few_and_select_the_same_run(name: str) -> None:
    first = runner.invoke(app, ["config", "check", name])
    assert len(json.loads(first.stdout)) <= 4
    assert runner.invoke(app, ["config", "check", first.stdout]).output.startswith(first.output)


FSDP2 = "FSDP\nfsdp_config: {fsdp_version: 2}"


@pytest.mark.parametrize(
    ("engine", "options", "status", "told"),
    [
        ("MULTI_GPU", "pd", 0, "Layout: DDP, one replica per rank"),
        ("MULTI_GPU", "cpd", 0, "Layout: DDP, one worker per host,"),
        ("MULTI_GPU", "onebit", 0, "Layout: DDP, one worker per host,"),
        ("MULTI_GPU", "{algorithm: pd, host_size: auto}", 0, "Layout: DDP, one worker per host,"),
        ("MULTI_GPU", "{algorithm: cpd, host_size: 1}", 0, "Layout: DDP, one replica per rank"),
        ("MULTI_GPU", "off", 0, "Method: none"),
        ("MULTI_GPU", "{algorithm: pd, topology: hypercube}", 2, "topology hypercube must"),
        ("MULTI_GPU\nnum_proceses: 2", "pd", 2, "num_proceses"),
        ("NO", "pd", 0, "a single process"),
        ("MEGATRON_LM", "", 0, "Method: none"),
        ("MEGATRON_LM", "pd", 2, "distributed_type must be"),
        ("FSDP", "blocks", 0, "Method: m/n blocks"),
        ("FSDP", "pd", 2, "with FSDP1"),
        (FSDP2, "{algorithm: pd, topology: hypercube}", 0, "Layout: FSDP2, one replica per host"),
        (FSDP2, "{shard_group_size: 4}", 2, "divisor of the 6 ranks"),
        (FSDP2 + "\nmixed_precision: fp16", "pd", 2, "mixed_precision must be"),
        (FSDP2 + "\nparallelism_config: {parallelism_config_tp_size: 2}", "pd", 2, "only data parallelism"),
        ("DEEPSPEED\ndeepspeed_config: {zero_stage: 3, offload_param_device: nvme}", "pd", 2, "got 'nvme'"),
        ("DEEPSPEED\ndeepspeed_config: {gradient_accumulation_steps: 4}", "{micro_batches: 2}", 2, "steps (4)"),
        ("DEEPSPEED\ndeepspeed_config: {deepspeed_config_file: ds.json}", "", 0, "Method: CPD-SGDM"),
        ("DEEPSPEED\ndeepspeed_config: {deepspeed_config_file: ds.json}", "sparse", 0, "ZeRO-3, sharded as"),
        ("DEEPSPEED\ndeepspeed_config: {deepspeed_config_file: no.json}", "pd", 2, "readable file, got 'no.json'"),
    ],
)
def test_accelerate_files(
    engine: str, options: str, status: int, told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("accelerate")
    monkeypatch.chdir(tmp_path)
    Path("ds.json").write_text('{"zero_optimization": {"stage": 3}, "decent_opt": "cpd"}', "utf-8")
    text = f"num_machines: 2\nnum_processes: 6\ndistributed_type: {engine}\ndecent_opt: {options}\n"
    Path("acc.yaml").write_text(text, "utf-8")
    result = runner.invoke(app, ["config", "check", "acc.yaml"])
    assert result.exit_code == status, result.output
    assert told in result.stderr
    assert not status or "acc.yaml" in result.stderr


@pytest.mark.parametrize(
    ("name", "algorithm", "engine"),
    [
        ("sft_8b_zero3", "allreduce", "DeepSpeed ZeRO-3"),
        ("dpo_8b_zero3", "allreduce", "DeepSpeed ZeRO-3"),
        ("sft_8b_sparse", "sparse", "FSDP2"),
        ("sft_1.7b_cpd", "cpd", "DDP"),
    ],
)
def test_a_job_file_gives_its_method_and_engine(name: str, algorithm: str, engine: str) -> None:
    result = runner.invoke(app, ["config", "check", str(SHIPPED.parent / f"jobs/{name}.yaml")])
    assert result.exit_code == 0, result.output
    options = json.loads(result.stdout)
    assert options["algorithm"] == algorithm and "warmup_steps" not in options  # That one is the learning rate's.
    assert f"Layout: {engine}," in result.stderr and "Warning:" not in result.stderr


def test_a_job_files_unknown_keys_are_listed(tmp_path: Path) -> None:
    (tmp_path / "job.yaml").write_text("dataset_name: x\nbeta: 0.1\nfirst: 1\nsecond: 2\n", "utf-8")
    result = runner.invoke(app, ["config", "check", str(tmp_path / "job.yaml")])
    assert result.exit_code == 2 and "got 'first', 'second'." in result.stderr


def test_a_deepspeed_file_without_a_batch_size_gets_a_warning(tmp_path: Path) -> None:
    settings = {"decent_opt": "sparse", "zero_optimization": {"stage": 3}, "bf16": {"enabled": True}}
    assert "DeepSpeed will not start" in checked(tmp_path, settings).stderr
    assert "Warning:" not in checked(tmp_path, settings | {"train_batch_size": "auto"}).stderr
