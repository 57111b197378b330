"""`decent-opt plan` and the probe: the advice for all hosts and unchanged training, output files and bad input.

`test_plan_verdict.py` tests when the planner prefers fewer hosts or another method to that advice.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from typer.main import get_command
from typer.testing import CliRunner, Result

from benchmarks.cluster import Cluster, wait_for, why_not
from decent_opt.cli import app
from decent_opt.cli.plan.advice import command
from decent_opt.cli.plan.output import parameter_count, wrapped
from decent_opt.config import DecentConfig
from decent_opt.theory import soonest
from decent_opt.theory.evidence import studies_at
from decent_opt.theory.methods import methods
from decent_opt.theory.plan import plan
from decent_opt.theory.time import Job
from decent_opt.topology import make_topology
from tests.cli.plan_commands import launched
from tests.helpers.ports import reserve_port

ROOT = Path(__file__).resolve().parents[2]
runner = CliRunner(env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})
SLOW = {"workers": "4", "parameters": "5M", "step": "0.275", "bandwidth": "100mbit", "optimizer": "sgd"}
HOSTS = {"hosts": "8", "gpus-per-host": "8", "parameters": "7B", "step": "8", "optimizer": "adamw"}


@pytest.fixture(autouse=True)
def recommend_the_first_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(soonest, "soonest", lambda rows, job, *_: soonest.Choice(*[soonest.Way(job, rows[0])] * 2))


def planned(*more: str, **changed: str | None) -> Result:
    options = [f"--{name}={value}" for name, value in (SLOW | changed).items() if value is not None]
    return runner.invoke(app, ["plan", *options, *more])


def asked(line: str) -> tuple[str, dict[str, Any]]:
    """Return the text of `--explain` and the JSON, after checking what must hold for every plan."""
    with mock.patch("decent_opt.theory.plan.plan", cache(plan)):  # The four outputs have the same rows.
        short, text, everything, data = (
            runner.invoke(app, ["plan", *line.split(), *more], catch_exceptions=False).output
            for more in ([], ["--explain"], ["--all"], ["--json"])
        )
    found = json.loads(data)
    headline = wrapped(found["recommendation"])
    assert text.startswith(f"{headline}\n")
    steps, _, outside_steps = text.partition("Minutes on the network")
    assert bool(outside_steps) != found["job"]["single_host"]
    assert not outside_steps or f"{found['rows'][0]['seconds_outside_steps']['save_shared'] / 60:.1f}" in outside_steps
    assert steps.count("4 bits (default)") == sum(row["default"] for row in found["rows"])
    assert short.partition("\n\n")[0] == text.partition("\n\n")[0]
    assert len(short.splitlines()) <= 24  # one screen
    assert short.count("s/step") == 1 and "can be off by 30%" in short
    assert len(re.findall(r"\dx\b", short)) <= 1
    assert ["Assumptions:" in output for output in (short, text, everything)] == [False, True, True]
    assert found["rows"][0]["default"] or found["rows"][0]["config"] is None
    assert not found["rows"][0]["changes_training"]
    assert "equal loss" not in text and "can be off by 30%" in text
    assert max(map(len, (short + text + everything).splitlines())) <= 100
    assert not re.search("common model|signs|allowed", text + everything)
    if found["command"] is not None:
        assert text.removeprefix(headline).splitlines()[1].strip() == found["command"].splitlines()[0]
        assert ("--compare" in found["command"]) == (found["verdict"] == "undecided" and not found["launcher_compares"])
        launched(found["command"])
    return text, found | {"by_name": {row["method"]: row for row in found["rows"]}}


def first_change(rows: list[dict[str, Any]]) -> int:
    """Return the number of the best row that changes the training."""
    return next(place for place, row in enumerate(rows, 1) if row["changes_training"])


LLAMA = "--parameters 8B --gpu h100 --tokens 1M --hosts 2 --gpus-per-host 8 --bandwidth 10gbit"
TWO_PCS = "--parameters 1.5B --gpu rtx4090 --tokens 64K --hosts 2 --bandwidth 1gbit"
ONE_HOST = "--parameters 1.5B --tokens 64K --hosts 1 --gpus-per-host 8"


FINE_TUNING = f"{LLAMA} --pretrained --engine zero3"


@pytest.mark.parametrize("hosts", [2, 4])
def test_an_ordinary_fine_tuning_gets_the_default_although_local_steps_are_faster(hosts: int) -> None:
    text, found = asked(f"{FINE_TUNING} --tokens 128K --steps 500 --hosts {hosts}")
    gain = re.fullmatch(
        r"Use the default: an estimated (\S+)x as fast as plain HSDP, the best plain layout that fits\.",
        found["recommendation"],
    )
    assert gain is not None and (found["own_baseline"], found["baseline"]) == ("FSDP/ZeRO-3", "HSDP")
    seconds = found["rows"][0]["seconds_per_step"]
    assert float(gain[1]) == pytest.approx(found["by_name"]["HSDP"]["seconds_per_step"] / seconds, rel=0.05)  # 2 digits
    assert min(row["seconds_per_step"] for row in found["rows"]) < seconds / 2
    above, _, below = text.partition("Methods that change the training")
    assert all(name in below and name not in above for name in ("cpd", "2 bits"))


@pytest.mark.parametrize("more", ["", "--tokens 128K --steps 500"])
def test_a_method_that_changes_the_training_shows_the_size_of_its_evidence(more: str) -> None:
    text, found = asked(f"{FINE_TUNING} {more}")
    row = found["by_name"]["cpd"]
    assert row["changes_training"]
    studies = studies_at("cpd", row["period"], "adamw")
    assert {study.optimizer for study in studies} == {"adamw"}
    parameters, steps, workers = max((study.parameters, study.steps, study.workers) for study in studies)
    worst_gap = max(study.loss_gap for study in studies)
    cells = next(line for line in text.splitlines() if " cpd  " in line).split()
    assert {parameter_count(parameters), str(steps), str(workers), f"{worst_gap:+.3f}"} <= set(cells)
    note = f"not tested at period {row['period']}, so it shows the tests at period {studies[0].period}."
    assert (note in text) == (row["period"] != studies[0].period)


@pytest.mark.parametrize("line", [LLAMA, FINE_TUNING])
def test_a_gain_within_the_error_is_left_to_compare(line: str) -> None:
    text, found = asked(f"{line} --bandwidth 100gbit")
    assert re.match(r"The estimate cannot decide: .* 1\.\d+x .* plain HSDP, .* error of 30%", found["recommendation"])
    assert found["command"].startswith("decent-opt run ") and found["launcher_compares"]
    assert "this command, which compares by itself" in found["recommendation"]
    assert "time plain HSDP in a run of its own" in " ".join(text.split())


@pytest.mark.parametrize(
    ("network", "steps_aside"),
    [("400gbit", False), ("600gbit", True), ("600gbit --network tcp", False), ("3200gbit --network infiniband", True)],
)
def test_the_plan_is_plain_where_the_launcher_steps_aside(network: str, steps_aside: bool) -> None:
    """The model fits only if it is sharded over all hosts."""
    _, found = asked(f"{LARGE} --engine zero3 --bandwidth {network}")
    headline = "Use plain ZeRO-3: `decent-opt run` steps aside from 60 Gbit/s per GPU"
    assert found["recommendation"].startswith(headline if steps_aside else "Use the default")


@pytest.mark.parametrize(
    ("network", "pattern"),
    [
        ("25gbit", "Below 5 Gbit/s per GPU, as here, `decent-opt run` compresses"),
        ("100gbit", "From 5 to 60 Gbit/s .* compares by itself(?!.* plain steps of the comparison)"),
        ("3200gbit --inside pcie", "compares by itself"),
    ],
)
def test_the_plan_says_what_the_launcher_does(network: str, pattern: str) -> None:
    text, _ = asked(f"{LARGE} --engine zero3 --bandwidth {network}")
    assert re.search(pattern, " ".join(text.split()))


def test_the_advice_on_sparse_is_distinct_from_that_on_the_default() -> None:
    line = f"{FINE_TUNING} --tokens 128K --bandwidth 1gbit"
    text = " ".join(asked(line)[0].split())
    assert "never recommended" not in text
    place = re.search(r"`sparse` \(--row (\d+)\) waits less.* The default was tested only", text)[1]
    text = " ".join(runner.invoke(app, ["plan", *line.split(), "--row", place]).output.split())
    default_gb, sparse_gb = map(int, re.findall(r"cache_gb=(\d+) \(the limit in GB per rank\)", text))
    assert "for the cache and the carry" in text
    assert sparse_gb >= default_gb + 1  # 2 bytes for each of a counterpart's 0.5B parameters


def test_the_advice_for_a_waiting_job_follows_the_benchmark() -> None:
    def advice(flags: str) -> str:
        line = f"plan --parameters 1B --gpu h100 --tokens 64K --hosts 2 --gpus-per-host 1 {flags}"
        return " ".join(runner.invoke(app, line.split()).output.split())

    assert "From scratch, accumulation and PowerSGD lost" in advice("--bandwidth 100mbit")
    assert "also try torch's PowerSGD" in advice("--bandwidth 100mbit --pretrained")
    sharded = advice("--bandwidth 100mbit --pretrained --engine zero3")
    assert "Retune the learning rate" in sharded and "PowerSGD" not in sharded
    fast = advice("--bandwidth 400gbit --pretrained")
    assert "Use " in fast and "Retune" not in fast


def test_a_newer_gpu_is_not_assumed_to_reach_host_memory_faster() -> None:
    h100, a100 = (asked(f"{FINE_TUNING} --gpu {gpu}")[1]["by_name"] for gpu in ("h100", "a100"))
    default = "allreduce, 4 bits, host cache"
    assert h100[default]["pcie_seconds_per_step"] == a100[default]["pcie_seconds_per_step"] > 0


def test_any_row_has_a_command_or_says_why_not() -> None:
    rows = asked(LLAMA)[1]["rows"]
    places = {row["method"]: place for place, row in enumerate(rows, 1)}
    cpd, hook = (
        runner.invoke(app, ["plan", *LLAMA.split(), f"--row={places[name]}"]).output
        for name in ("cpd", "DDP, PowerSGD rank 4")
    )
    assert "\ncpd:\n  decent-opt run --config cpd -- torchrun" in cpd
    assert "needs a change to your script, and has no command." in hook
    assert "It would fit only with a larger GPU" in " ".join(hook.split())
    row = rows[places["cpd"] - 1]
    assert f"Estimated: {row['seconds_per_step']:.3g} s per step, {row['gpu_memory_bytes'] / 1e9:.3g} GB" in cpd
    assert f"period of about {row['period']}." in " ".join(cpd.split())
    assert "--config blocks` needs no change" in text_of(f"{LLAMA} --row {places['DDP, 25% block hook']}")


def test_methods_that_change_the_training_are_in_order_and_marked_if_they_do_not_fit() -> None:
    text = asked(FINE_TUNING)[0].partition("Methods that change the training")[2]
    places = [int(place) for place in re.findall(r"^\d+", text, re.MULTILINE)]
    assert len(places) > 2 and places == sorted(places)
    assert re.search(r"PowerSGD rank 4 too big", text_of(f"{LLAMA} --all"))


@pytest.mark.parametrize("bandwidth", ["10gbit", "1gbit"])
def test_a_range_of_speedups_has_two_different_ends(bandwidth: str) -> None:
    ranges = re.findall(r"([\d.]+)-([\d.]+)x", text_of(f"{FINE_TUNING} --bandwidth {bandwidth} --all"))
    assert ranges and all(float(least) < float(most) for least, most in ranges)


def test_offloaded_fsdp_pays_the_latency_for_each_layer() -> None:
    line = "--parameters 100M --step 0.1 --hosts 2 --bandwidth 10gbit --latency 100ms --engine fsdp2 --json"
    combined, offloaded = (
        next(row["seconds_per_step"] for row in json.loads(text_of(line + more))["rows"] if row["default"])
        for more in ("", " --offload")
    )
    assert combined < 32 * 0.1 < offloaded


def test_megatron_is_compared_with_its_own_layouts() -> None:
    text, found = asked(f"{LLAMA} --engine Megatron-Core")
    assert re.match("Use the default: .* plain Megatron with one instance per host", found["recommendation"])
    assert found["command"].startswith("decent-opt run -- ") and "use_distributed_optimizer" in text
    assert {row["layout"] for row in found["rows"]} == {"state shards"}
    assert json.loads(planned("--json", engine="megatron").stdout)["job"]["precision"] == "bf16-mixed"
    assert "--offload" not in asked(f"{LARGE} --engine megatron")[0]


def test_compute_follows_the_active_parameters_and_traffic_the_total() -> None:
    dense = asked(f"{FINE_TUNING} --activations 0")[1]
    text, sparse = asked(f"{FINE_TUNING} --activations 0 --active-parameters 1B")
    assert "8B parameters (1B active)" in text
    assert sparse["job"]["step"] == pytest.approx(dense["job"]["step"] / 8)
    for key in ("bytes_per_step", "gpu_memory_bytes"):
        assert sparse["by_name"]["HSDP"][key] == dense["by_name"]["HSDP"][key]


def test_llama_8b_on_two_hosts_with_8_h100_at_10_gbit() -> None:
    _, found = asked(LLAMA)
    compute = 6 * 8e9 * 1e6 / (16 * 0.4 * 989e12)
    assert found["job"]["step"] == pytest.approx(compute)
    hsdp, fsdp = found["by_name"]["HSDP"], found["by_name"]["FSDP/ZeRO-3"]
    # 16 bytes per parameter over the shards, and two of 32 layers in bf16.
    assert hsdp["gpu_memory_bytes"] == pytest.approx(16 * 8e9 / 8 + 1e9 + found["job"]["activations"])
    assert fsdp["gpu_memory_bytes"] == pytest.approx(16 * 8e9 / 16 + 1e9 + found["job"]["activations"])
    assert hsdp["bytes_per_step"] == 2 * 8e9
    assert hsdp["seconds_per_step"] == pytest.approx(compute + 16e9 / (0.87 * 10e9 / 8), rel=0.02)
    assert fsdp["bytes_per_step"] == pytest.approx(31 * 3 * 16e9 * 15 / 16)  # 3 collectives for 31 micro-batches


def test_bf16_with_8_bit_adam_on_two_pcs_at_1_gbit() -> None:
    _, found = asked(f"{TWO_PCS} --precision bf16 --optimizer adamw8bit")
    assert re.match(r"Use the default: an estimated 2\.\dx as fast as plain DDP,", found["recommendation"])
    config, *sizes = launched(found["command"])
    assert config is not None and (config.algorithm, config.bits, sizes) == ("allreduce", 4, ["2", "1"])
    ddp = found["by_name"]["DDP"]
    # Weights, gradients and DDP's buckets take 2 bytes each, and both moments 1.
    assert ddp["gpu_memory_bytes"] == pytest.approx(8 * 1.5e9 + found["job"]["activations"])
    assert ddp["bytes_per_step"] == 2 * 1.5e9
    assert "DDP, bf16 hook" not in found["by_name"]  # the gradients are bf16 already


def test_cpd_is_offered_with_8_bit_adam_but_local_adamw_is_not() -> None:
    rows = asked(f"{TWO_PCS} --precision bf16 --memory 80gb --optimizer adamw8bit")[1]["by_name"]
    assert rows["cpd"]["nearest_run"] is not None
    assert {row["nearest_run"] is None for name, row in rows.items() if "LocalAdamW" in name} == {True}


def test_lora_on_two_pcs_at_1_gbit() -> None:
    _, found = asked(f"{TWO_PCS} --precision bf16 --lora 16")
    assert found["verdict"] == "undecided"
    job, ddp = found["job"], found["by_name"]["DDP"]
    assert job["adapters"] == pytest.approx(18_464_768, rel=0.05)  # PEFT's count for Qwen2.5-1.5B
    assert job["step"] == pytest.approx(4 * 1.5e9 * 64e3 / (2 * 0.4 * 165e12))
    assert ddp["bytes_per_step"] == pytest.approx(4 * job["adapters"])
    assert ddp["gpu_memory_bytes"] == pytest.approx(2 * 1.5e9 + 20 * job["adapters"] + job["activations"])
    longer_steps = TWO_PCS.replace("64K", "512K")
    assert asked(f"{longer_steps} --precision bf16 --lora 16")[0].startswith("Use plain DDP: ")


def test_8_gpus_in_one_host() -> None:
    text, pcie = asked(f"{ONE_HOST} --gpu l40s")
    assert "steps aside" in pcie["recommendation"] and "Compression is still estimated to be faster" in text
    slow_bus = asked(f"{ONE_HOST} --gpu l40s --inside 30gbit")[1]
    assert slow_bus["command"] == "decent-opt run -- torchrun --standalone --nproc-per-node 8 train.py"
    assert "has nothing to compress" in asked(f"{ONE_HOST} --gpu l40s --engine fsdp2")[0]
    assert pcie["by_name"]["DDP"]["bytes_per_step"] == 2 * 7 / 8 * 4 * 1.5e9
    _, nvlink = asked(f"{ONE_HOST} --gpu a100")
    assert nvlink["recommendation"].startswith("Use plain DDP: ")
    assert nvlink["command"] == "torchrun --standalone --nproc-per-node 8 train.py"


LARGE = "--parameters 70B --gpu h100 --tokens 1M --hosts 4 --gpus-per-host 8 --bandwidth 25GbE"
CONSUMER = "--parameters 7B --gpu rtx4090 --tokens 1M --hosts 2 --gpus-per-host 4 --bandwidth 10Gbps"


@pytest.mark.parametrize(("line", "memory"), [(LARGE, 80e9), (CONSUMER, 24e9)])
@pytest.mark.parametrize("trainer", [False, True])
def test_a_model_that_needs_all_hosts_gets_the_default(line: str, memory: float, trainer: bool) -> None:
    text, found = asked(line + " --trainer" * trainer)
    best = found["rows"][0]
    assert best["default"] and best["layout"] == "fully sharded" and best["gpu_memory_bytes"] < memory
    least, most = best["bytes_per_step_between"]
    assert least < best["bytes_per_step"] < most
    assert "of memory for the cache" in " ".join(text.split()) and "PCIe" in text
    assert "cache_gb=" in text
    # The Trainer's unsharded FSDP2 gradients do not fit, and a plain FSDP2 loop must state its accumulation.
    assert f"over all GPUs with {'ZeRO-3' if trainer else 'FSDP2'}" in text
    assert launched(found["command"])[0].micro_batches == (None if trainer else found["job"]["accumulation"])


def test_if_only_fsdp_fits_it_is_recommended_with_a_warning_and_a_way_to_do_better() -> None:
    text, _ = asked(f"{LARGE} --host-memory 200gb")
    assert text.startswith("Use plain FSDP2: the default is estimated not to fit in memory.")
    assert "Warning: the GPUs would idle 99% of the time" in text
    assert "would fit with 245 GB of host memory" in text


def test_a_faster_layout_is_mentioned_below_the_default() -> None:
    assert asked(LLAMA)[1]["tradeoff"] is None
    text, found = asked(f"{LLAMA} --optimizer muon")
    assert found["verdict"] == "default" and found["tradeoff"] in " ".join(text.split())
    assert found["tradeoff"].startswith("Row 2 trains like the default, but shards the model differently")
    assert found["rows"][1]["config"] == {"algorithm": "allreduce", "bits": 4, "shard_group_size": "host"}


def test_bandwidth_spellings() -> None:
    assert len({planned(bandwidth=rate).stdout for rate in ("10gbit", "10Gbps", "10GbE", "10000 Mbps")}) == 1


def test_advice_when_nothing_fits() -> None:
    line = TWO_PCS.replace("1.5B", "8B")
    text, found = asked(line)
    assert text.startswith("Nothing fits: ") and found["command"] is None
    # Each of the two hosts offloads half of 16 bytes per parameter.
    offload = "--offload (4.56 GB per GPU and 64 GB per host)"
    lora = "--precision bf16 --lora 16"
    assert f"fit with 7 GPUs, or with {offload}, or with {lora} (13 GB per GPU)." in " ".join(text.split())
    for change in ("--hosts 7", "--offload", "--offload --host-memory 64gb", lora):
        assert asked(f"{line} {change}")[0].startswith("Use ")
    assert "It would fit with 7 GPUs" in asked(f"{line} --hosts 6")[0]
    assert "It would fit with 64 GB of host memory." in asked(f"{line} --offload --host-memory 63gb")[0]


@pytest.mark.parametrize("sizes", ["--tokens 1M --micro-batch 4", "--tokens 16", "--micro-batch 4"])
def test_batch_sizes_that_seem_to_count_sequences_get_a_warning(sizes: str) -> None:
    result = planned(*sizes.split(), "--json")
    assert "forward pass are only 4. --tokens and --micro-batch count tokens" in " ".join(result.stderr.split())
    assert json.loads(result.stdout)["rows"]


def test_batch_sizes_in_tokens_get_no_warning() -> None:
    result = planned("--tokens=1M", "--micro-batch=512")
    assert result.exit_code == 0 and not result.stderr


def test_a_job_without_checkpointing_keeps_activations_and_gathers_frozen_layers_less_often() -> None:
    line = f"{TWO_PCS} --engine zero3 --lora 16"
    plans = [asked(f"{line} {flag}")[1] for flag in ("", "--no-recompute")]
    recomputed, kept = (next(row for row in found["rows"] if row["method"] == "FSDP/ZeRO-3") for found in plans)
    assert kept["gpu_memory_bytes"] > 1.5 * recomputed["gpu_memory_bytes"]
    assert kept["bytes_per_step"] < 0.7 * recomputed["bytes_per_step"]


@pytest.mark.parametrize("trainer", [False, True])
def test_every_command_selects_its_method_and_fits_the_screen(trainer: bool) -> None:
    job = Job(64, 1e9, 1.0, 8, trainer=trainer)
    for method in methods(job):
        if method.options and not method.local_adamw:
            line = command(method, job)
            config = launched(line)[0]
            assert max(map(len, line.splitlines())) <= 98
            assert all(getattr(config, name) == getattr(DecentConfig(**method.options), name) for name in method.options
                       if name != "host_size")  # fmt: skip
            if method.local_steps:
                assert config is not None and (config.host_size == "auto") == (
                    method.mixes == "hosts" and method.name != "cpd"
                )


def test_all_methods_are_in_the_json() -> None:
    kinds = {m.name if m.key == "ddp" else m.kind for m in methods(Job(4, 5e6, 0.275, optimizer="sgd"))}
    listed = [row["method"] for row in json.loads(planned("--json").stdout)["rows"]]
    assert len(listed) == len(kinds) + 1
    assert {"allreduce, 2 bits", "allreduce, 4 bits"} <= set(listed)  # the best variant, and the launcher's default


@pytest.mark.parametrize(
    ("bandwidth", "answer"),
    [("1gbit", "the default"), ("10gbit", "the default"), ("100gbit", "plain HSDP")],
)
def test_a_cluster_gets_an_answer_that_fits(bandwidth: str, answer: str) -> None:
    output = planned("--all", **HOSTS, bandwidth=bandwidth, workers=None).output
    assert output.startswith(f"Use {answer}")
    assert re.search(r"^1 .* (host shards|fully sharded)", output, re.MULTILINE)
    assert "would fit with the model sharded (FSDP2, ZeRO-3) on 2 GPUs per host" in output


@pytest.mark.parametrize(("more", "parameters"), [([], "3B"), ([], "5B"), (["--trainer"], "3B")])
def test_the_quantized_all_reduce_is_written_for_the_launcher(more: list[str], parameters: str, tmp_path: Path) -> None:
    job = {**HOSTS, "parameters": parameters, "bandwidth": "10gbit", "workers": None}
    output = planned(*more, f"--write={tmp_path / 'run.yaml'}", **job).output
    assert output.startswith(("Use the default", "The estimate cannot decide"))
    assert f"decent-opt run --config {tmp_path / 'run.yaml'} -- " in output
    config = DecentConfig.load(tmp_path / "run.yaml")
    assert (config.algorithm, config.bits) == ("allreduce", 4)


def test_an_extrapolated_loss_comes_with_the_advice_to_check_it() -> None:
    output = planned(**HOSTS, bandwidth="1gbit", workers=None, steps="50k").output
    assert "compare its loss with `--config lossless` for 5000 steps" in " ".join(output.split())


def test_large_numbers_have_no_exponent() -> None:
    printed = planned(parameters="1B", bandwidth="10mbit", optimizer="adamw").output
    assert re.search(r"replicated +\d{4,} ", printed) and not re.search(r"\de[+-]\d", printed)


@pytest.mark.parametrize("parameters", ["2B", "5B", "7B"])
def test_trainer_advice_lists_supported_methods(parameters: str, tmp_path: Path) -> None:
    """A Trainer groups the ranks of a host by `host_size`, or shards the model inside the host."""
    job = {**HOSTS, "parameters": parameters, "bandwidth": "1gbit", "workers": None}
    rows = json.loads(planned("--trainer", "--json", **job).stdout)["rows"]
    assert all(row["workers"] == "gpus" for row in rows if "LocalAdamW" in row["method"])
    assert {row["method"] for row in rows if not row["config"]} == {"DDP", "HSDP", "FSDP/ZeRO-3"}
    preset = next(place for place, row in enumerate(rows, 1) if row["method"] == "cpd")
    assert ("must use FSDP2" in planned("--trainer", f"--row={preset}", **job).output) == (parameters != "2B")
    pd = next(place for place, row in enumerate(rows, 1) if row["method"].endswith("overlapped"))
    result = planned("--trainer", f"--write={tmp_path / 'run.yaml'}", f"--row={pd}", **job).output
    assert f"decent-opt run --config {tmp_path}" in result
    config = DecentConfig.load(tmp_path / "run.yaml")
    layout = rows[pd - 1]["layout"]
    assert ("must use FSDP2" in planned("--trainer", f"--row={pd}", **job).output) == (layout == "host shards")
    assert config.shard_state == (layout == "state shards")
    assert (config.host_size == "auto") == (layout in ("DDP in host", "state shards"))


@pytest.mark.parametrize("changed", [{"bandwidth": "100gbit"}, {"bandwidth": "local"}, {"parameters": "1000"}])
def test_plain_ddp_is_recommended_explicitly(changed: dict[str, str]) -> None:
    assert "Use plain DDP" in planned(**changed).output


def test_json_has_the_rows_in_order() -> None:
    found = json.loads(planned("--json").stdout)
    assert found["answer"] == found["rows"][0]["method"]
    assert found["rows"][0]["default"]
    measured = [row for row in found["rows"][1:] if row["time_to_loss_over_ddp"]]
    order = [(row["changes_training"], row["time_to_loss_over_ddp"]) for row in measured]
    assert order == sorted(order) and (False, 1.0) in order


@pytest.mark.parametrize("name", ["run.yaml", "run.json"])
def test_the_file_is_read_by_decent_config(name: str, tmp_path: Path) -> None:
    best = json.loads(planned("--json").stdout)["rows"][0]
    result = planned("--write", str(tmp_path / name))
    assert result.exit_code == 0, result.output
    assert DecentConfig.load(tmp_path / name) == DecentConfig(**best["config"])
    assert runner.invoke(app, ["config", "check", str(tmp_path / name)]).exit_code == 0


@pytest.mark.parametrize("workers", [2, 3, 8])
def test_every_row_of_ours_is_a_valid_configuration(workers: int) -> None:
    ours = [method.options for method in methods(Job(workers, 1e6, 0.1)) if method.options]
    assert len(ours) > 20
    for options in ours:
        make_topology(DecentConfig(**options).topology, workers)


def test_the_written_file_of_local_steps_with_shards_is_for_the_launcher(tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    job = {**HOSTS, "bandwidth": "1gbit", "workers": None}
    place = first_change(json.loads(planned("--json", **job).stdout)["rows"])
    said = planned("--write", str(file), f"--row={place}", **job).output
    assert f"decent-opt run --config {file} -- torchrun" in said and "decentralize" not in said


def test_a_row_of_ddp_has_nothing_to_configure(tmp_path: Path) -> None:
    result = planned("--write", str(tmp_path / "run.yaml"), bandwidth="100gbit")
    assert result.exit_code == 0
    assert "nothing to configure" in result.output
    assert not (tmp_path / "run.yaml").exists()


def test_another_row_can_be_written_and_a_file_is_never_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "run.json"
    rows = json.loads(planned("--json").stdout)["rows"]
    place = next(i for i, row in enumerate(rows, 1) if row["config"] and row["config"]["algorithm"] == "pd")
    assert planned("--row", str(place), "--write", str(file)).exit_code == 0
    before = file.read_text()
    assert json.loads(before) == rows[place - 1]["config"]
    result = planned("--write", str(file))
    assert result.exit_code == 2 and "--write must be a new file" in result.stderr
    assert file.read_text() == before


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
        ({"bandwidth": "100"}, "--bandwidth must be local or a rate from 1kbit to 10000gbit"),
        ({"bandwidth": "1e99gbit"}, "--bandwidth must be local or a rate"),
        ({"bandwidth": "10GBps"}, "--bandwidth must be in bits, got '10GBps'; write 80gbit, or 10gbit if you"),
        ({"optimizer": "muon", "engine": "zero2"}, "--engine must be fsdp2 or left out with --optimizer muon"),
        ({"shard-group-size": "3"}, "--shard-group-size must be a multiple of 1 and a proper divisor of 4, got 3"),
        ({"shard-group-size": "2", "bandwidth": "local"}, "--shard-group-size must be left out with one host"),
        ({"engine": "megatron", "optimizer": "muon"}, "--engine must be fsdp2 or left out with --optimizer muon"),
        ({"engine": "megatron", "shard-group-size": "2"}, "--engine must be fsdp2, zero3, zero2 or left out with"),
        ({"active-parameters": "6M"}, "--active-parameters must be a number from 1 to the model's 5000000 parameters"),
        ({"active-parameters": "1M", "lora": "8"}, "--model must be given with --lora on a mixture of experts"),
        ({"learning-rate": "0"}, "--learning-rate must be a number from"),
        ({"bandwidth": None}, "--bandwidth must be given with several hosts"),
        ({"latency": "2h"}, "--latency must be a time from 0 to 60 seconds"),
        ({"row": "99"}, "--row must be an integer from 1 to 14, got '99'"),
        ({"row": "x"}, "--row must be an integer from 1 to 14, got 'x'"),
        ({"hosts": "8"}, "one of --hosts and --workers must be given, got both"),
        ({"workers": None}, "one of --hosts and --workers must be given, got neither"),
        ({"workers": None, "hosts": "1"}, "--gpus-per-host must be at least 2 with one host, got 1"),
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


OWN = {"PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "COLUMNS": "120"}
QUESTION = ["--parameters", "1M", "--step", "60"]  # steps so long that plain DDP will do, however busy this machine is
DIES = """
import os, typer
from decent_opt import probe
from decent_opt.communication import DistributedTransport
DistributedTransport.post = lambda *_: os._exit(9)
typer.run(probe.main)
"""


def probe(*launcher: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *launcher, "-m", "decent_opt.probe", *QUESTION]
    return subprocess.run(command, env=os.environ | OWN | environment, capture_output=True, text=True, timeout=280)


@pytest.mark.long
def test_the_probe_measures_between_two_processes_and_plans() -> None:
    done = probe("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    assert done.returncode == 0, done.stderr
    assert "2 workers, " in done.stdout and "model copies" in done.stdout
    assert done.stdout.count("Use plain DDP") == 1  # the first rank prints


@pytest.mark.long
def test_the_probe_ends_when_another_machine_dies() -> None:
    # By hand: torchrun would end the survivor by itself, as it does on one machine.
    place = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}
    place |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    environment = os.environ | OWN | place
    with subprocess.Popen([sys.executable, "-c", DIES, *QUESTION], env=environment | {"RANK": "1"}) as dies:
        done = probe(**place, RANK="0")
    assert (dies.returncode, done.returncode) == (9, 1)
    assert "decent-opt: not all workers responded: " in done.stderr


def test_probe_prints_usage() -> None:
    done = probe()
    assert done.returncode == 2
    assert "decent-opt: this command must be started by torchrun with at least 2 workers, got 1" in done.stderr


@pytest.mark.long
def test_the_probe_sees_hosts_and_the_link_between_them(tmp_path: Path) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    command = f"exec {sys.executable} -m decent_opt.probe {' '.join(QUESTION)} > {tmp_path}/$RANK"
    with Cluster(2, rate=5 * 10**7, name=f"do{os.getpid()}p") as cluster:
        size = {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "PYTHONPATH": str(ROOT), "COLUMNS": "120"}
        ranks = [(host, place) for host in range(2) for place in range(2)]
        started = [
            cluster.start(host, ["sh", "-c", command], **size, RANK=str(2 * host + place), LOCAL_RANK=str(place))
            for host, place in ranks
        ]
        assert wait_for(started, 250) == [0] * 4
    said = (tmp_path / "0").read_text("utf-8")
    assert "4 workers, 2 hosts of 2, cpu" in said and "inside a host" in said
    found = re.search(r"bandwidth to neighbors .* ([0-9.]+) Mbit/s", said)
    assert found is not None and 30 < float(found[1]) < 55  # of the host, whose two ranks share the 50


def test_lora_keeps_the_frozen_weights_in_bf16_by_default() -> None:
    flags = "--parameters 7B --lora 16 --hosts 2 --gpu 4090 --tokens 64K --bandwidth 1gbit --json"
    planned_run = json.loads(CliRunner().invoke(app, ["plan", *flags.split()]).stdout)
    assert planned_run["job"]["precision"] == "bf16"
    assert planned_run["rows"][0]["seconds_per_step"] < 20


def text_of(line: str) -> str:
    """Return the plan for hosts with 8 H100, on one line."""
    words = ["plan", "--gpu", "h100", "--gpus-per-host", "8", *line.split()]
    return " ".join(runner.invoke(app, words, catch_exceptions=False).output.split())


TWO_HOSTS = "--parameters 8B --hosts 2 --tokens 1M"


@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("--tokens 1M --engine zero3", "plain ZeRO-3 assumes 31 micro-batches of 2016 tokens per GPU"),
        ("--step 5 --engine zero3", "plain ZeRO-3 assumes no gradient accumulation"),
        ("--tokens 1M --engine fsdp2", "Set micro_batches to its gradient accumulation steps"),
    ],
)
def test_the_assumed_micro_batches_are_explained(line: str, sentence: str) -> None:
    assert sentence in text_of(f"--parameters 8B --hosts 2 --bandwidth 10G {line} --explain")


def test_the_short_plan_names_the_micro_batches_only_if_its_speedup_depends_on_them() -> None:
    assert "plain ZeRO-3 assumes 15 micro-batches" in text_of(f"{LARGE} --engine zero3")
    assert "micro-batches" not in text_of(FINE_TUNING)


def test_a_gain_that_does_not_depend_on_micro_batches_has_no_caveat() -> None:
    assert json.loads(text_of(f"{TWO_HOSTS} --bandwidth 10G --engine megatron --json"))["caveat"] is None


def test_a_slow_comparison_comes_with_its_duration() -> None:
    text = text_of("--parameters 8B --hosts 2 --tokens 112K --lora 16 --engine zero3 --bandwidth 1G")
    assert "The 7 plain steps of --compare take an estimated 3.2 hours" in text
    assert "0.00x" not in text and "-0.000" not in text


def test_the_scripts_engine_is_kept_unless_another_layout_is_clearly_faster() -> None:
    line = f"{TWO_HOSTS} --engine zero3"
    assert text_of(f"{line} --bandwidth 3200G --micro-batch 16K").startswith("Use plain ZeRO-3")
    assert text_of(f"{line} --bandwidth 800G").startswith("Use plain HSDP")


def test_a_rows_command_compresses_where_the_launcher_would_step_aside() -> None:
    line = f"{TWO_HOSTS} --engine zero3 --bandwidth 800G"
    rows = json.loads(text_of(f"{line} --json"))["rows"]
    place, default = next((place, row) for place, row in enumerate(rows, 1) if row["default"])
    assert default["command"].startswith("decent-opt run --config allreduce --")
    assert "decent-opt run --config allreduce --" in text_of(f"{line} --row {place}")


def test_ways_to_fit_include_zero3_and_count_whole_hosts() -> None:
    text = text_of("--parameters 70B --hosts 4 --tokens 1M --engine zero2 --bandwidth 10G")
    assert "It would fit with a larger GPU, or with --engine zero3" in text  # ZeRO-2 has all weights on each GPU.
    line = "--parameters 70B --tokens 1M --bandwidth 10G"
    assert "or with --engine zero3 and 24 GPUs." in text_of(f"{line} --hosts 2 --engine zero2")
    assert text_of(f"{line} --hosts 3 --engine zero3").startswith("Use ")


@pytest.mark.parametrize("engine", ["fsdp2", "zero3"])
def test_the_host_memory_of_offloading_is_that_of_the_scripts_engine(engine: str) -> None:
    line = f"--parameters 70B --hosts 2 --tokens 1M --bandwidth 10G --engine {engine}"
    assert re.search(r"--offload \([\d.]+ GB per GPU and 560 GB per host\)", text_of(line))  # 16 bytes per parameter
    assert "It would fit with 560 GB of host memory." in text_of(f"{line} --offload --host-memory 256gb")
    assert text_of(f"{line} --offload --host-memory 560gb").startswith("Use plain")


def test_a_remedy_names_the_host_memory_that_it_lacks() -> None:
    line = "--parameters 70B --hosts 2 --tokens 1M --bandwidth 10G --engine zero3"
    assert "or with --offload and 560 GB of host memory" in text_of(f"{line} --host-memory 256gb")
    assert "or with --offload (" in text_of(f"{line} --host-memory 560gb")


@pytest.mark.parametrize(
    ("hosts", "advice", "change"),
    [
        (6, "24 GPUs per shard group", "--shard-group-size 24"),
        (8, "32 GPUs per shard group", "--shard-group-size 32"),
        (4, "48 GPUs in shard groups of 24", "--hosts 6 --shard-group-size 24"),
        (7, "64 GPUs in shard groups of 32", "--hosts 8 --shard-group-size 32"),
    ],
)
def test_an_advised_shard_group_divides_the_gpus_and_fits(hosts: int, advice: str, change: str) -> None:
    def hsdp(line: str) -> dict[str, Any]:
        return next(row for row in json.loads(text_of(f"{line} --json"))["rows"] if row["method"] == "HSDP")

    line = f"--parameters 70B --hosts {hosts} --tokens 1M --bandwidth 10G"
    assert hsdp(line)["would_fit"] == advice
    assert hsdp(f"{line} {change}")["would_fit"] is None


@pytest.mark.parametrize(
    ("line", "gpus"),
    [
        ("--engine fsdp2 --micro-batch 8192 --hosts 2", 32),  # On 24 GPUs, the micro-batches would be larger.
        ("--engine zero3 --hosts 1", 24),
    ],
)
def test_the_advised_gpus_are_the_fewest_whole_hosts_that_fit(line: str, gpus: int) -> None:
    job = "--parameters 70B --tokens 1M"
    link = "" if "--hosts 1" in line else "--bandwidth 10G"
    assert f"It would fit with {gpus} GPUs" in text_of(f"{job} {line} {link}")
    assert text_of(f"{job} {line} --bandwidth 10G --hosts {gpus // 8}").startswith("Use ")
    assert text_of(f"{job} {line} --bandwidth 10G --hosts {gpus // 8 - 1}").startswith("Nothing fits")


def test_advised_host_memory_is_that_of_the_advised_gpus() -> None:
    line = "--parameters 70B --gpu 4090 --gpus-per-host 4 --tokens 4M --bandwidth 25G --engine zero3 --offload"
    line += " --micro-batch 4096"
    advice = re.search(
        r"fit with (\d+) GPUs and (\d+) GB of host memory", text_of(f"{line} --hosts 3 --host-memory 8gb")
    )
    gpus, gigabytes = map(int, advice.groups())
    assert text_of(f"{line} --workers {gpus} --host-memory {gigabytes}gb").startswith("Use ")
    assert text_of(f"{line} --workers {gpus} --host-memory {gigabytes - 1}gb").startswith("Nothing fits")


def test_zero3_is_advised_if_the_trainers_unsharded_gradients_never_fit() -> None:
    line = "--parameters 70B --trainer --tokens 1M --bandwidth 10G"
    assert "a larger GPU, or with --engine zero3 and 24 GPUs" in text_of(f"{line} --engine fsdp2 --hosts 2")
    assert text_of(f"{line} --engine zero3 --hosts 3").startswith("Use the default")


def test_advice_for_plain_training_says_what_the_default_adds() -> None:
    line = "--parameters 70B --engine zero3 --hosts 2 --tokens 1M --bandwidth 10G"
    assert "the default adds 1.12 GB per GPU and 210 GB per host" in text_of(line)
    assert text_of(f"{line} --offload --host-memory 770gb").startswith("Use the default")  # 560 GB are offloaded.


@pytest.mark.parametrize(("parameters", "hosts", "pinned_gb"), [("8B", 2, 3.2), ("70.55B", 4, 31.9)])
def test_the_advised_cache_limit_covers_the_counted_pinned_memory(
    parameters: str, hosts: int, pinned_gb: float
) -> None:
    text = text_of(f"--parameters {parameters} --hosts {hosts} --engine zero3 --tokens 1M --bandwidth 10G")
    assert pinned_gb < int(re.search(r"cache_gb=(\d+)", text)[1]) < 1.3 * pinned_gb


def test_advice_on_activations_includes_what_else_the_model_needs() -> None:
    line = f"{TWO_PCS} --parameters 8B --gpus-per-host 1"
    advice = r"fit with 1/4 of the activations \(a smaller micro-batch\) and (\d+) GPUs"
    gpus = int(re.search(advice, text_of(f"{line} --activations 48gb"))[1])
    assert text_of(f"{line} --activations 12gb --hosts {gpus}").startswith("Use ")
    assert text_of(f"{line} --activations 12gb --hosts {gpus - 1}").startswith("Nothing fits")


def test_half_the_micro_batch_is_advised_if_it_fits() -> None:
    line = "--parameters 1B --gpu 4090 --hosts 1 --tokens 1M --engine zero2"
    assert "or with half the micro-batch (" in text_of(f"{line} --micro-batch 16K")
    assert text_of(f"{line} --micro-batch 8K").startswith("Use ")


@pytest.mark.parametrize(
    ("tokens", "micro_batch", "count"),
    [("131072", "8K", 1), ("128K", "8192", 1), ("1048576", "8K", 8), ("160K", "8K", 2)],
)
def test_decimal_and_binary_sizes_give_the_same_micro_batches(tokens: str, micro_batch: str, count: int) -> None:
    found = json.loads(text_of(f"{TWO_HOSTS} --bandwidth 10G --tokens {tokens} --micro-batch {micro_batch} --json"))
    assert found["job"]["accumulation"] == count


def test_a_model_that_is_sharded_in_one_host_is_not_compared_with_ddp() -> None:
    text = text_of("--parameters 8B --hosts 1 --tokens 1M")
    assert text.startswith("Use plain FSDP2: a model that is sharded inside one host has nothing to compress")
    assert "plain DDP" not in text and "sharded models are unverified" in text


def test_the_manual_shows_every_flag() -> None:
    page = (Path(__file__).parents[2] / "docs/plan.md").read_text("utf-8")
    flags = {flag for option in get_command(app).commands["plan"].params for flag in option.opts}
    assert flags <= set(re.findall(r"--?[\w-]+", page))
