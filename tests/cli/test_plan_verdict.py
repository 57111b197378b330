"""The planner's verdict is the soonest way to the same loss, which may be fewer hosts or another method."""

from __future__ import annotations

import itertools
import json
import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decent_opt.cli import app
from decent_opt.config import DecentConfig
from decent_opt.theory.evidence import studies, worst_study
from decent_opt.theory.recommendation import WORTH_IT
from decent_opt.theory.time import Job
from tests.cli.plan_commands import launched

ROOT = Path(__file__).resolve().parents[2]
runner = CliRunner(env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})
TWO_GPUS = "--parameters 1.7B --gpu a100 --tokens 64K --hosts 2 --bandwidth 100mbit"
TWO_NODES = "--parameters 8B --engine zero3 --gpu h100 --tokens 512K --hosts 2 --gpus-per-host 8 --bandwidth 1gbit"
MODELS = [
    "--parameters 1.7B --gpu a100 --tokens 384K --micro-batch 4K",
    "--parameters 8B --lora 16 --trl sft --gpu rtx4090 --tokens 192K --micro-batch 2K",
    "--parameters 8B --engine zero3 --trainer --gpu h100 --gpus-per-host 8 --tokens 768K --micro-batch 4K",
    "--parameters 70B --engine fsdp2 --gpu h100 --gpus-per-host 8 --tokens 1536K --micro-batch 4K",
]


def printed(line: str) -> str:
    result = runner.invoke(app, ["plan", *line.split()], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def planned(line: str) -> dict:
    return json.loads(printed(f"{line} --json"))


@pytest.mark.parametrize("line", [TWO_GPUS, TWO_NODES])
def test_one_host_is_recommended_if_no_tested_method_beats_it(line: str) -> None:
    found = planned(f"{line} --pretrained --optimizer sgd")  # No method has been tested like that.
    assert found["verdict"] == "fewer hosts"
    assert re.fullmatch(
        r"Use one host: the default on all 2 would take an estimated \S+x as long\.", found["recommendation"]
    )
    assert "gradient accumulation by 2" in found["costs"]
    assert launched(found["command"]) == (None, "1:1", str(found["job"]["gpus_per_host"]))
    assert found["ways"]["best"]["seconds_per_step"] == pytest.approx(2 * found["job"]["step"], rel=0.05)


@pytest.mark.parametrize("line", [TWO_GPUS, TWO_NODES])
def test_cpd_is_recommended_with_its_cost_in_steps(line: str, tmp_path: Path) -> None:
    found = planned(f"{line} --pretrained --write {tmp_path / 'run.yaml'}")
    best = found["ways"]["best"]
    assert (found["verdict"], found["answer"]) == ("other method", "cpd")
    assert launched(found["command"])[0] == DecentConfig.load("cpd") == DecentConfig.load(tmp_path / "run.yaml")
    assert best["steps_factor"] > 1.05 and f"{best['steps_factor'] - 1:.0%} more steps and data" in found["costs"]
    gain = float(re.search(r"(\S+)x as fast as one host", found["recommendation"])[1])
    assert gain == pytest.approx(2 / best["steps_factor"], rel=0.05)


def test_the_default_says_how_long_one_host_would_take() -> None:
    found = planned(f"{TWO_NODES} --pretrained --tokens 4M --bandwidth 10gbit")
    assert found["verdict"] == "default"
    assert re.fullmatch(r"One host would take an estimated 1\.\d times as long\.", found["costs"])


def test_a_method_is_charged_its_worst_comparable_test() -> None:
    job = Job(2, 1e9, 1.0, pretrained=True)
    alike = [one for one in studies() if (one.method, one.optimizer, one.pretrained) == ("cpd", "adamw", True)]
    assert worst_study(job, "cpd", 8, 2).factor == max(one.factor for one in alike if one.workers == 2)
    assert (
        worst_study(job, "cpd", 8, 3).factor == worst_study(job, "cpd", 8, 8).factor == max(one.factor for one in alike)
    )
    assert worst_study(job, "cpd", 8, 9) is None
    assert worst_study(Job(2, 1e9, 1.0, optimizer="muon"), "cpd", 8, 2) is None


def test_a_longer_period_is_charged_the_tests_of_shorter_ones_too() -> None:
    job = Job(4, 1e9, 1.0, optimizer="sgd")
    assert [worst_study(job, "cpd", period, 4).period for period in (1, 3, 5, 128)] == [1, 3, 16, 16]


@pytest.mark.parametrize("bandwidth", ["100mbit", "1gbit", "25gbit"])
@pytest.mark.parametrize("model", MODELS)
def test_no_verdict_is_slower_than_fewer_hosts(model: str, bandwidth: str) -> None:
    """Each smaller cluster is planned by a command of its own."""
    for phase in ("", "--pretrained"):
        seconds = []
        for hosts in (1, 2, 3, 6):
            line = f"{model} {phase} --hosts {hosts}" + f" --bandwidth {bandwidth}" * (hosts > 1)
            if hosts == 1 and "--gpus-per-host" not in model:  # The command needs two GPUs. One computes all batches.
                job = planned(f"{model} --hosts 2 --bandwidth {bandwidth}")["job"]
                seconds.append(2 * job["step"] * job["steps"])
            elif (found := planned(line))["verdict"] != "nothing fits":
                seconds.append(found["ways"]["best"]["seconds_to_loss"])
                assert launched(found["command"])[1] in (str(found["ways"]["best"]["hosts"]), "1:1")
        assert all(more <= WORTH_IT * fewer for fewer, more in itertools.combinations(seconds, 2)), (phase, seconds)
    screen = printed(line).splitlines()
    assert len(screen) <= 24 and max(map(len, screen)) <= 100


def test_the_manual_shows_what_its_command_prints() -> None:
    page = (ROOT / "docs" / "plan.md").read_text("utf-8")
    found = re.search(r"^decent-opt (plan .+?)\n```\n\n```text\n(.+?)```", page, re.MULTILINE | re.DOTALL)
    assert found is not None
    printed = runner.invoke(app, shlex.split(found[1])).output.splitlines()
    assert set(found[2].splitlines()) - {"..."} <= set(printed)


def test_the_guides_table_is_the_planners_answer() -> None:
    page = (ROOT / "docs" / "choose.md").read_text("utf-8")
    hosts = "--pretrained --engine fsdp2 --gpu h100 --gpus-per-host 8"
    jobs = ("--parameters 8B --hosts 2 --tokens 512K", "--parameters 70B --hosts 4 --tokens 1M")
    rows = re.findall(r"^\| (\d+) ([MG]bit)/s \| (.+) \| (.+) \|$", page, re.MULTILINE)
    assert len(rows) >= 4
    for rate, unit, *cells in rows:
        for job, cell in zip(jobs, cells, strict=True):
            found = planned(f"{hosts} {job} --bandwidth {rate}{unit.lower()}")["recommendation"]
            assert found.startswith(
                "Use " + {"one host alone": "one host", "`allreduce`": "the default"}.get(cell, cell)
            )


@pytest.mark.parametrize(
    "line",
    [
        "1B --step 1 --memory 80gb --hosts 4 --gpus-per-host 8 --bandwidth 10gbit --engine fsdp2 --optimizer muon",
        "8B --step 2 --memory 80gb --hosts 4 --gpus-per-host 2 --bandwidth 100gbit --engine fsdp2",
        "125M --gpu rtx4090 --tokens 256K --hosts 4 --bandwidth 100gbit --engine zero2 --offload",
    ],
)
def test_the_training_is_not_changed_and_no_host_is_dropped_if_another_layout_is_as_fast(line: str) -> None:
    found = planned(f"--pretrained --parameters {line}")
    options = launched(found["command"])[0]
    assert found["ways"]["best"]["hosts"] == 4
    assert options is None or (options.algorithm, options.bits) == ("allreduce", 4)


def test_the_written_file_has_the_options_of_the_command(tmp_path: Path) -> None:
    file = tmp_path / "run.json"
    line = "--parameters 2B --pretrained --step 1 --hosts 2 --gpus-per-host 8 --bandwidth 1gbit"
    assert f"decent-opt run --config {file}" in printed(f"{line} --write {file}")
    assert DecentConfig.load(file) == launched(planned(line)["command"])[0] == DecentConfig.load("cpd")


def test_fewer_hosts_that_mostly_wait_get_a_warning() -> None:
    line = "--parameters 32B --step 2 --memory 80gb --hosts 16 --gpus-per-host 2 --bandwidth 100mbit --engine zero3"
    costs = planned(line)["costs"]
    assert "Multiply your tokens per GPU and step by" in costs and "would still idle 99% of the time" in costs


def test_a_value_that_lacks_its_unit_gets_a_warning() -> None:
    result = runner.invoke(
        app, ["plan", "--parameters", "7", "--step", "1", "--hosts", "2", "--bandwidth", "1gbit", "--latency", "20"]
    )
    assert "For billions, write 7B." in result.stderr and "For milliseconds, write 20ms." in result.stderr


def test_the_json_has_no_warning_about_a_row_that_is_not_the_answer() -> None:
    assert planned(f"{TWO_GPUS} --pretrained")["warning"] is None
