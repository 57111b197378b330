"""`decent-opt plan`: its answers and commands, its output files, and bad input."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command
from typer.testing import CliRunner, Result

from decent_opt.cli import app
from decent_opt.cli.plan.output import wrapped
from decent_opt.config import DecentConfig
from tests.cli.plan_commands import launched

DOCS = Path(__file__).resolve().parents[2] / "docs"
runner = CliRunner(env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})
SLOW = {"workers": "4", "parameters": "5M", "step": "0.275", "bandwidth": "100mbit", "optimizer": "sgd"}
LLAMA = "--parameters 8B --pretrained --gpu h100 --tokens 1M --hosts 2 --gpus-per-host 8"
LARGE = "--parameters 70B --pretrained --gpu h100 --tokens 1M --gpus-per-host 8"
TWO_PCS = "--gpu rtx4090 --tokens 64K --hosts 2 --bandwidth 1gbit"


def planned(*more: str, **changed: str | None) -> Result:
    options = [f"--{name}={value}" for name, value in (SLOW | changed).items() if value is not None]
    return runner.invoke(app, ["plan", *options, *more])


def printed(line: str) -> str:
    result = runner.invoke(app, ["plan", *shlex.split(line)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def text_of(line: str) -> str:
    return " ".join(printed(line).split())


def data_of(line: str) -> dict[str, Any]:
    return json.loads(printed(f"{line} --json"), parse_constant=pytest.fail)  # JSON has no infinity.


def changed_by(way: str, line: str) -> str:
    """Return the flags after following one of the planner's ways to fit."""
    if way == "half the micro-batch":
        given = re.search(r"--micro-batch (\d+)", line)
        way = f"--micro-batch {int(given[1]) // 2 if given else 1024}"
    return re.sub(rf"{way.split()[0]} \w+", "", line) + f" {way}"


ANSWERS = {
    f"{LLAMA} --bandwidth 25gbit": "Use `allreduce`: ",
    f"{LLAMA} --bandwidth 25gbit --engine Megatron-Core": "Use `allreduce`: ",
    f"{LLAMA} --bandwidth 1gbit --engine zero3": "Use `sparse`: ",
    f"{LLAMA} --bandwidth 100mbit --engine zero3": "Use `cpd`: ",
    f"{TWO_PCS} --parameters 500M --pretrained": "Use `sparse`: ",
    f"{LLAMA} --bandwidth 400gbit": "Use plain HSDP: ",
    f"{LLAMA} --bandwidth 3200gbit --engine zero3 --micro-batch 16K": "Use plain ZeRO-3: ",
    f"{LLAMA} --bandwidth 1mbit": "Use one host: ",
    f"{LLAMA} --bandwidth local": "Use plain FSDP2: ",
    f"{LARGE} --hosts 4 --bandwidth 25gbit --trl sft --engine zero3": "Use `allreduce`: ",
    f"{LARGE} --hosts 4 --bandwidth 1gbit": "Use `sparse`: ",
    f"{LARGE} --hosts 2 --bandwidth 25gbit --engine zero3 --offload": "Use `allreduce` only if you must keep ",
    f"{TWO_PCS} --parameters 8B": "Cheaper settings fit one host, but yours do not fit: ",
    f"{TWO_PCS} --parameters 400B --host-memory 64gb": "Nothing fits: ",
    f"{TWO_PCS} --parameters 14B --qlora 16": "Use ",
    "--parameters 1B --lora 16 --gpu 4090 --tokens 512K --hosts 2 --bandwidth 1gbit": "Use plain DDP: ",
    "--parameters 1B --gpu a100 --tokens 64K --hosts 1": "Use one host: ",
    "--parameters 1B --step 1 --hosts 32 --bandwidth 100mbit --optimizer muon": "Use `cpd` on 16 hosts: ",
}


@pytest.mark.parametrize("line", ANSWERS)
def test_every_answer_fits_a_screen_and_every_command_starts_its_row(line: str) -> None:
    found = data_of(line)
    assert found["recommendation"].startswith(ANSWERS[line])
    short, everything = printed(line), printed(f"{line} --all --explain")
    assert short.startswith(wrapped(found["recommendation"]))
    assert len(short.splitlines()) <= 24 + 3 * len(found["cheaper_settings"])
    assert max(map(len, everything.splitlines())) <= 100 and "\N{HORIZONTAL ELLIPSIS}" not in everything
    assert found["command"] == (found["rows"][0]["command"] if found["rows"][0]["fits"] else None)
    for place, row in enumerate(found["rows"], 1):
        assert re.search(rf"^{place} +{row['method']} +{row['layout']} +{row['hosts']} ", everything, re.MULTILINE)
        config, hosts, gpus = launched(row["command"])
        assert config == (row["config"] and DecentConfig.load(row["config"]))
        assert (int(hosts.partition(":")[0]), int(gpus)) == (row["hosts"], found["job"]["gpus_per_host"])


def test_sparse_keeps_one_replica_per_host_if_that_fits() -> None:
    row = data_of(f"{LLAMA} --bandwidth 1gbit --engine zero3")["rows"][0]
    assert (row["config"], row["host_memory_bytes"]) == ({"algorithm": "sparse", "shard_group_size": "host"}, 0)


def test_a_row_is_shown_instead_of_the_answer() -> None:
    line = f"{LLAMA} --bandwidth 1gbit --engine zero3"
    rows = enumerate(data_of(line)["rows"], 1)
    place, row = next((place, row) for place, row in rows if row["config"] == {"algorithm": "sparse"})
    text = text_of(f"{line} --row {place}")
    assert text.startswith(f"Row {place} is `sparse`, fully sharded: an estimated {row['seconds_per_step']:.3g} s")
    assert "--config sparse" in text and f"tau=1/{row['period']}" in text and "cpd" not in text


def test_the_answer_names_its_costs() -> None:
    line = f"{LLAMA} --bandwidth 1gbit --learning-rate 1e-4"
    factor = data_of(line)["rows"][0]["steps_factor"]
    assert f"includes {factor - 1:.0%} more steps and data at --learning-rate 0.0001" in text_of(line)
    assert "Multiply your gradient accumulation by 2" in text_of(f"{LLAMA} --bandwidth 1mbit")
    assert "of the time. More tokens per step reduce that." in text_of(f"{LARGE} --hosts 3 --bandwidth 100mbit")
    assert "Larger micro-batches reduce that." in text_of(f"{LARGE} --hosts 4 --bandwidth 25gbit --host-memory 150gb")
    assert "every micro-batch, of which this assumes 15." in text_of(
        f"{LARGE} --hosts 4 --bandwidth 25gbit --trainer --engine zero3 --host-memory 500gb"
    )
    assert "TCP's window limits" in text_of(f"{LLAMA} --bandwidth 10gbit --latency 50ms --explain")


def test_a_gain_within_the_error_is_left_to_compare() -> None:
    line = "--parameters 100M --step 1 --hosts 2 --bandwidth"
    assert data_of(f"{line} 4gbit")["command"].startswith("decent-opt run --compare --config allreduce")
    assert data_of(f"{line} 1gbit")["command"].startswith("decent-opt run --config allreduce")


def test_only_a_plain_fsdp2_loop_states_its_micro_batches() -> None:
    line = f"{LLAMA} --bandwidth 25gbit --engine fsdp2"
    assert launched(data_of(line)["command"])[0].micro_batches == 31
    assert launched(data_of(f"{line} --trainer")["command"])[0].micro_batches is None


def test_compute_follows_the_active_parameters_and_traffic_the_total() -> None:
    dense, experts = (data_of(f"{LLAMA} --bandwidth 10gbit {more}") for more in ("", "--active-parameters 1B"))
    assert dense["job"]["step"] == pytest.approx(6 * 8e9 * 1e6 / (16 * 0.4 * 989e12))
    assert experts["job"]["step"] == pytest.approx(dense["job"]["step"] / 8)
    for found in (dense, experts):
        assert next(row["bytes_per_step"] for row in found["rows"] if row["method"] == "HSDP") == 2 * 8e9


def test_lora_keeps_the_frozen_weights_in_bf16_and_exchanges_only_adapters() -> None:
    found = data_of(f"{TWO_PCS} --parameters 1.5B --lora 16")
    job = found["job"]
    assert job["precision"] == "bf16"
    assert job["adapters"] == pytest.approx(18_464_768, rel=0.05)  # PEFT's count for Qwen2.5-1.5B
    assert job["step"] == pytest.approx(4 * 1.5e9 * 64e3 / (2 * 0.4 * 165e12))
    ddp = next(row for row in found["rows"] if row["method"] == "DDP")
    assert ddp["bytes_per_step"] == pytest.approx(4 * job["adapters"])


@pytest.mark.parametrize(
    ("tokens", "micro_batch", "count"),
    [("131072", "8K", 1), ("128K", "8192", 1), ("1048576", "8K", 8), ("160K", "8K", 2)],
)
def test_decimal_and_binary_sizes_give_the_same_micro_batches(tokens: str, micro_batch: str, count: int) -> None:
    result = planned("--json", workers="16", tokens=tokens, **{"micro-batch": micro_batch})
    assert json.loads(result.stdout)["job"]["accumulation"] == count


@pytest.mark.parametrize(
    ("job", "hosts", "changes"),
    [
        ("--parameters 8B --gpu 4090 --step 1", 2, {"--offload"}),
        ("--parameters 8B --gpu 4090 --step 1 --offload --host-memory 32gb", 2, {"--host-memory 64gb"}),
        ("--parameters 70B --trainer --gpu h100 --tokens 1M --gpus-per-host 8", 4, {"--engine zero3"}),
    ],
)
def test_each_way_to_fit_does(job: str, hosts: int, changes: set[str]) -> None:
    line = f"{job} --bandwidth 10gbit --hosts"
    ways = re.search(r"It would fit with (.+?)\. (?:#|Cheaper)", text_of(f"{line} {hosts}"))[1].split(", or with ")
    assert changes <= set(ways)
    for way in ways:
        if more := re.match(r"(\d+) hosts", way):
            assert data_of(f"{line} {more[1]}")["answer"]
            # With --tokens, another number of hosts also changes the size of the micro-batches.
            assert "--tokens" in job or not data_of(f"{line} {int(more[1]) - 1}")["answer"]
        else:
            assert data_of(changed_by(way, f"{line} {hosts}"))["answer"]


@pytest.mark.parametrize(
    ("job", "method", "way", "full"),
    [
        (
            "--parameters 70B --lora 16 --gpu a6000 --gpus-per-host 2 --micro-batch 1024",
            "allreduce",
            "half the micro-batch",
            "GPU",
        ),
        ("--parameters 8B --gpu rtx4090 --offload --host-memory 64gb", "allreduce", "--host-memory 88gb", "RAM"),
        ("--parameters 3B --gpu a100 --trainer --learning-rate 1e-4", "cpd", "--optimizer adamw8bit", "GPU"),
    ],
)
def test_a_far_faster_row_that_nearly_fits_is_named(job: str, method: str, way: str, full: str) -> None:
    line = f"{job} --pretrained --tokens 64K --hosts 2 --bandwidth 1gbit"
    advice = rf"Row (\d+), `{method}`, could take (\S+) hours, but needs more {full}[^.]*\. It would fit with "
    place, hours = re.search(advice + way, text_of(line)).groups()
    assert re.search(rf"^{place} +{method} .* {full} full ", printed(line), re.MULTILINE)
    assert f"That does not fit the {full}." in text_of(f"{line} --row {place}")
    after = data_of(changed_by(way, line))["rows"][0]
    assert after["method"] == method and after["fits"]
    assert after["seconds_to_loss"] / 3600 == pytest.approx(float(hours.replace(",", "")), rel=0.05)


@pytest.mark.parametrize(
    ("job", "named"),
    [
        ("--parameters 8B --pretrained --gpu h100", ["--optimizer adamw8bit --precision bf16", "--lora 16"]),
        ("--parameters 8B --gpu h100 --trl sft", ["--optimizer adamw8bit --precision bf16"]),  # from scratch
        ("--parameters 5B --gpu h100", ["--optimizer adamw8bit"]),
        ("--parameters 14B --pretrained --gpu 4090 --engine zero3", ["--qlora 16 without --engine"]),
        ("--parameters 32B --lora 16 --gpu 4090", ["--qlora 16 --micro-batch 500"]),
    ],
)
def test_a_cheaper_setting_that_finishes_sooner_on_one_host_is_named(job: str, named: list[str]) -> None:
    line = f"{job} --tokens 64K --host-memory 32gb"
    found, text = (read(f"{line} --hosts 2 --bandwidth 1gbit") for read in (data_of, text_of))
    assert "Nothing fits" not in text and "times as fast" not in text
    for setting, flags in zip(found["cheaper_settings"], named, strict=True):
        assert setting["flags"].endswith(flags) and f"`{setting['flags']}`" in text and setting["risk"] in text
        assert not found["answer"] or setting["seconds"] < found["rows"][0]["seconds_to_loss"]
        followed = re.sub(r"--(lora|engine) \w+", "", line) + " " + setting["flags"].removesuffix("without --engine")
        row = data_of(f"{followed} --hosts 1")["rows"][0]
        assert row["fits"] and row["seconds_to_loss"] == pytest.approx(setting["seconds"], rel=0.01)


@pytest.mark.parametrize("engine", ["zero3", "fsdp2"])
def test_leaving_the_engine_with_bf16_weights_names_the_loss_of_its_master_weights(engine: str) -> None:
    line = f"--parameters 7B --pretrained --trl sft --precision bf16 --engine {engine} --gpu h100 --tokens 64K"
    first, *_ = data_of(f"{line} --hosts 2 --bandwidth 1gbit --host-memory 32gb")["cheaper_settings"]
    assert first["flags"] == "without --engine"
    assert first["risk"].startswith("bf16 weights lose small updates")


@pytest.mark.parametrize(
    ("line", "baseline"),
    [
        (f"{LLAMA} --bandwidth 1gbit", "times as fast as one host, the best"),
        (f"{LARGE} --hosts 4 --bandwidth 1gbit", "times as fast as one host with `--"),
        ("--parameters 32B --lora 16 --gpu a6000 --tokens 64K --hosts 2 --bandwidth 1gbit", "--qlora 16`, the best"),
        (f"{LARGE} --hosts 4 --bandwidth 1gbit --trainer --engine zero3 --host-memory 500gb", "would mostly wait"),
    ],
)
def test_a_gain_is_never_relative_to_gpus_that_mostly_wait(line: str, baseline: str) -> None:
    sentence = data_of(line)["recommendation"]
    assert baseline in sentence and "as fast as plain" not in sentence


def test_qlora_stores_the_linear_layers_in_4_bits_and_is_not_sharded() -> None:
    lora, qlora = (data_of(f"{LLAMA} --bandwidth 1gbit --{kind} 16") for kind in ("lora", "qlora"))
    memory = [next(row["gpu_memory_bytes"] for row in each["rows"] if row["method"] == "DDP") for each in (lora, qlora)]
    assert qlora["job"]["quantized"] == pytest.approx(6.98e9, rel=0.03)  # Llama 3 8B without its two embeddings
    assert memory[0] - memory[1] == pytest.approx((16 - 4.5) / 8 * qlora["job"]["quantized"])
    assert 1 < qlora["job"]["step"] / lora["job"]["step"] < 1.2
    assert {row["layout"] for row in qlora["rows"]} == {"replicated"}


@pytest.mark.parametrize(
    ("flags", "gpu_gb", "cache_gb"),
    [
        ("--engine zero3", 16 / 16, 16),
        ("--engine zero2", 16, 0),
        ("--engine fsdp2", 32 / 16 + 2 * 16, 16),  # float32 shards, the all-gather's buffer, and the whole model
        ("--engine zero3 --lora 16", 0, 0),
    ],
)
def test_dpo_counts_its_reference_model(flags: str, gpu_gb: float, cache_gb: float) -> None:
    plans = [data_of(f"{LLAMA} --bandwidth 10gbit {flags} --trl {trl}") for trl in ("sft", "dpo")]
    sft, dpo = (next(row for row in each["rows"] if row["config"] == {"algorithm": "allreduce"}) for each in plans)
    assert dpo["gpu_memory_bytes"] - sft["gpu_memory_bytes"] == pytest.approx(1e9 * gpu_gb)
    assert dpo["host_memory_bytes"] - sft["host_memory_bytes"] == pytest.approx(1e9 * cache_gb)
    assert plans[1]["job"]["step"] / plans[0]["job"]["step"] == pytest.approx(6 / 4 if "lora" in flags else 8 / 6)


@pytest.mark.parametrize(
    ("free", "advice"), [("", "Unless twice that"), ("--host-memory 32gb", "Set the"), ("--host-memory 256gb", "#")]
)
def test_the_cache_limit_is_advised_only_if_ram_may_be_short(free: str, advice: str) -> None:
    assert f"24 GB of each host's memory. {advice} " in text_of(f"{LLAMA} --bandwidth 25gbit --engine zero3 {free}")


def test_a_method_that_lacks_only_ram_is_shown_with_the_plain_answer() -> None:
    text = printed(f"{LARGE} --hosts 4 --bandwidth 25gbit --host-memory 150gb")
    assert text.startswith("Use plain FSDP2") and re.search(r"allreduce +fully sharded +4 .* RAM full", text)


@pytest.mark.parametrize(("parameters", "hosts", "pinned_gb"), [("8B", 2, 3.2), ("70.55B", 4, 31.9)])
def test_the_advised_cache_limit_covers_the_counted_pinned_memory(
    parameters: str, hosts: int, pinned_gb: float
) -> None:
    line = f"--parameters {parameters} --gpu h100 --hosts {hosts} --gpus-per-host 8 --engine zero3 --tokens 2M"
    assert pinned_gb < int(re.search(r"cache_gb=(\d+)", text_of(f"{line} --bandwidth 25G"))[1]) < 1.3 * pinned_gb


@pytest.mark.parametrize("name", ["run.yaml", "run.json"])
def test_any_row_can_be_written_and_a_file_is_never_overwritten(name: str, tmp_path: Path) -> None:
    line = f"{LLAMA} --bandwidth 1gbit"
    for place, row in enumerate(data_of(line)["rows"], 1):
        file = tmp_path / f"{place}{name}"
        text = text_of(f"{line} --row {place} --write {file}")
        if row["config"] is None:
            assert "nothing to configure" in text and not file.exists()
        else:
            assert f"--config {file}" in text and DecentConfig.load(file) == launched(row["command"])[0]
    file = tmp_path / f"1{name}"
    before = file.read_text()
    result = runner.invoke(app, ["plan", *line.split(), "--row=2", f"--write={file}"])
    assert result.exit_code == 2 and "--write must be a new file" in result.stderr and file.read_text() == before


@pytest.mark.parametrize(
    ("flags", "sentence"),
    [
        (
            "--gpu a100 --gpu=4090",
            "--gpu must be given once, got 'a100' and '4090'. If your hosts differ, give the",
        ),
        ("--gpus-per-host 2 --gpus-per-host 1", "--gpus-per-host must be given once, got '2' and '1'. If your hosts"),
        ("-n8", "--workers must be given once, got '4' and '8'.\n"),
        ("-n 8", "--workers must be given once, got '4' and '8'.\n"),
        ("--lora 8 --pretrained --lora 16", "--lora must be given once, got '8' and '16'.\n"),
    ],
)
def test_a_repeated_flag_is_refused(flags: str, sentence: str) -> None:
    result = planned(*flags.split())
    assert result.exit_code == 2 and result.stderr.startswith(f"decent-opt: {sentence}")


@pytest.mark.parametrize(
    ("changed", "warning"),
    [
        ({"tokens": "1M", "micro-batch": "512"}, ""),
        ({"tokens": "16"}, "forward pass are only 4. --tokens and --micro-batch count tokens"),
        ({"micro-batch": "4"}, "forward pass are only 4. --tokens and --micro-batch count tokens"),
        ({"parameters": "7"}, "For billions, write 7B."),
        ({"latency": "20"}, "For milliseconds, write 20ms."),
    ],
)
def test_a_value_in_the_wrong_unit_gets_a_warning(changed: dict[str, str], warning: str) -> None:
    result = planned("--json", **changed)
    assert warning in " ".join(result.stderr.split()) and bool(warning) == bool(result.stderr)
    assert json.loads(result.stdout)["rows"]


@pytest.mark.parametrize(
    ("changed", "sentence"),
    [
        ({"workers": "1"}, "--workers must be an integer from 2 to 10**6, got '1'"),
        ({"workers": "2.5"}, "--workers must be an integer"),
        ({"parameters": "-5"}, "--parameters must be a number from 1"),
        ({"parameters": "250X"}, "--parameters must be a number from 1"),
        ({"parameters": None}, "one of --model and --parameters must be given, got neither"),
        ({"model": "gpt2"}, "one of --model and --parameters must be given, got both"),
        ({"step": "0"}, "--step must be a time from 10us"),
        ({"step": "nan"}, "--step must be a time"),
        ({"step": None, "gpu": "h100"}, "either --step or both --gpu and --tokens must be given"),
        ({"step": None, "gpu": "h100", "tokens": "1M", "precision": "fp32"}, "--step must be given with --precision"),
        ({"gpu": "h100", "device": "cpu"}, "--device must be gpu with --gpu"),
        ({"tokens": "0"}, "--tokens must be a number from 1"),
        ({"lora": "0"}, "--lora must be a rank from 1"),
        ({"qlora": "0"}, "--qlora must be a rank from 1"),
        ({"qlora": "8", "lora": "8"}, "only one of --lora and --qlora may be given, got both"),
        ({"qlora": "8", "engine": "zero3"}, "--qlora is planned only with DDP, got --engine"),
        ({"bandwidth": "100"}, "--bandwidth must be local or a rate from 1kbit to 10000gbit"),
        ({"bandwidth": "1e99gbit"}, "--bandwidth must be local or a rate"),
        ({"bandwidth": "10GBps"}, "--bandwidth must be in bits, got '10GBps'; write 80gbit, or 10gbit if you"),
        ({"optimizer": "muon", "engine": "zero2"}, "--engine must be fsdp2 or left out with --optimizer muon"),
        ({"engine": "megatron", "optimizer": "muon"}, "--engine must be fsdp2 or left out with --optimizer muon"),
        ({"active-parameters": "6M"}, "--active-parameters must be a number from 1 to the model's 5000000 parameters"),
        ({"active-parameters": "1M", "lora": "8"}, "--model must be given with --lora on a mixture of experts"),
        ({"learning-rate": "0"}, "--learning-rate must be a number from"),
        ({"bandwidth": None}, "--bandwidth must be given with several hosts"),
        ({"latency": "2h"}, "--latency must be a time from 0 to 60 seconds"),
        ({"row": "99"}, "--row must be an integer from 1 to 13, got '99'"),
        ({"row": "x"}, "--row must be an integer from 1 to 13, got 'x'"),
        ({"hosts": "8"}, "one of --hosts and --workers must be given, got both"),
        ({"workers": None}, "one of --hosts and --workers must be given, got neither"),
        ({"gpus-per-host": "3"}, "--gpus-per-host must divide the 4 workers, got 3"),
        ({"gpus-per-host": "4"}, "--bandwidth must be left out with one host, got '100mbit'. Use --inside."),
        ({"inside": "wood"}, "--inside must be nvlink, pcie or a rate from 1mbit"),
        ({"memory": "80"}, "--memory must be a size from 1mb to 1000tb, such as 80gb, got '80'"),
        ({"activations": "-1gb"}, "--activations must be 0 or a size"),
        ({"steps": "1"}, "--steps must be an integer from 10 to 10**9"),
        ({"write": "run.txt"}, "--write must end in .json, .yaml or .yml, got 'run.txt'"),
        ({"write": "no/folder/run.yaml"}, "--write must be a new file"),
    ],
)
def test_bad_input_is_rejected(changed: dict[str, str | None], sentence: str) -> None:
    result = planned(**changed)
    assert result.exit_code == 2
    assert result.stderr.startswith(f"decent-opt: {sentence}")
    assert result.stderr.count("\n") == 1


def test_an_unknown_gpu_is_answered_with_the_known_ones() -> None:
    result = planned(gpu="t4")
    assert result.exit_code == 2
    assert "h100" in result.stderr and "pass --step and --memory" in " ".join(result.stderr.split())
    assert planned(gpu="RTX 4090").output == planned(gpu="4090").output == planned(gpu="rtx4090").output


def test_the_help_explains_every_flag() -> None:
    options = get_command(app).commands["plan"].params
    assert [option.name for option in options if option.hidden or not option.help] == []


def test_the_manual_shows_what_its_command_prints() -> None:
    page = (DOCS / "plan.md").read_text("utf-8")
    found = re.search(r"^decent-opt plan (.+?)\n```\n\n```text\n(.+?)```", page, re.MULTILINE | re.DOTALL)
    assert found[2].splitlines() == [line.rstrip() for line in printed(found[1]).splitlines()]


def test_the_guides_table_is_the_planners_answer() -> None:
    hosts = "--pretrained --engine fsdp2 --gpu h100 --gpus-per-host 8"
    jobs = ("--parameters 8B --hosts 2 --tokens 512K", "--parameters 70B --hosts 4 --tokens 1M")
    page = (DOCS / "choose.md").read_text("utf-8")
    rows = re.findall(r"^\| (\d+) ([MG]bit)/s \| (.+) \| (.+) \|$", page, re.MULTILINE)
    assert len(rows) >= 4
    for rate, unit, *cells in rows:
        for job, cell in zip(jobs, cells, strict=True):
            assert data_of(f"{hosts} {job} --bandwidth {rate}{unit}")["recommendation"].startswith(f"Use {cell}")
