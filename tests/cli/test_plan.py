"""`decent-opt plan` and the probe: what they say, what they write, and what they refuse."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from benchmarks.cluster import Cluster, wait_for, why_not
from decent_opt.cli import app
from decent_opt.config import DecentConfig
from decent_opt.theory.plan import methods
from decent_opt.theory.time import Job
from decent_opt.topology import make_topology
from tests.recipes.launching import free_port

ROOT = Path(__file__).resolve().parents[2]
runner = CliRunner(env={"COLUMNS": "120", "NO_COLOR": "1", "TERM": "dumb"})
SLOW = {"workers": "4", "parameters": "5M", "step": "0.275", "bandwidth": "100mbit", "optimizer": "sgd"}
HOSTS = {"hosts": "8", "gpus-per-host": "8", "parameters": "7B", "step": "8", "optimizer": "adamw"}


def planned(*more: str, **changed: str | None) -> Result:
    options = [f"--{name}={value}" for name, value in (SLOW | changed).items() if value is not None]
    return runner.invoke(app, ["plan", *options, *more])


def test_a_slow_link_is_answered_with_signs_and_all_methods_are_shown() -> None:
    result = planned()
    assert result.exit_code == 0, result.output
    assert "Take decent-opt, " in result.output and "signs at every step" in result.output
    kinds = {m.kind for m in methods(Job(4, 5e6, 0.275, optimizer="sgd"))}
    assert len(json.loads(planned("--json").stdout)["rows"]) == len(kinds)


@pytest.mark.parametrize(
    ("bandwidth", "answer"), [("1gbit", "signs"), ("10gbit", "quantized all-reduce"), ("100gbit", "plain DDP")]
)
def test_a_cluster_gets_an_answer_that_fits(bandwidth: str, answer: str) -> None:
    result = planned(**HOSTS, bandwidth=bandwidth, workers=None)
    assert result.exit_code == 0, result.output
    taken = next(line for line in result.output.splitlines() if line.startswith("Take "))
    assert answer in taken and "the model in shards inside" in taken
    assert "needs more than 80 GB; what would fit: the model in shards (FSDP2, ZeRO) on 2 GPUs a host" in result.output


@pytest.mark.parametrize(
    ("more", "parameters", "line"),
    [
        ([], "1B", "model.register_comm_hook(QuantizedState(bits=4), quantized_hook)"),
        ([], "5B", "quantize_all_reduce(model, bits=4)"),
        (["--trainer"], "1B", """decent-opt run --config '{"bits": 4}' -- torchrun ... train.py"""),
    ],
)
def test_the_quantized_all_reduce_comes_with_its_line(
    more: list[str], parameters: str, line: str, tmp_path: Path
) -> None:
    job = {**HOSTS, "parameters": parameters, "bandwidth": "10gbit", "workers": None}
    output = planned(*more, f"--write={tmp_path / 'run.yaml'}", **job).output
    assert "Take decent-opt, 4-bit quantized all-reduce" in output
    assert line in output
    assert "hosts=hosts" not in output
    config = DecentConfig.load(tmp_path / "run.yaml")
    assert (config.algorithm, config.bits) == ("allreduce", 4)


def test_a_guess_comes_with_the_two_commands_that_check_it() -> None:
    lines = planned(**HOSTS, bandwidth="1gbit", workers=None, steps="50k").output.splitlines()
    commands = [line.strip() for line in lines if line.strip().startswith("DECENT_OPT_CONFIG=")]
    assert len(commands) == 2 and all("torchrun --nnodes 8 --nproc-per-node 8" in command for command in commands)
    as_ddp, ours = (DecentConfig.load(shlex.split(command)[0].partition("=")[2]) for command in commands)
    assert as_ddp.warmup_steps == 5000  # of gradients that are averaged: a tenth of the run, and no rounds
    assert ours.algorithm == "cpd"


def test_large_numbers_have_no_exponent() -> None:
    printed = planned(parameters="1B", bandwidth="10mbit", optimizer="adamw").output
    assert re.search(r"│ +\d{4,} │ +0%", printed) and not re.search(r"\de[+-]\d", printed)


def test_the_manual_shows_what_its_command_prints() -> None:
    page = (ROOT / "docs" / "choose.md").read_text("utf-8")
    command = re.search(r"^decent-opt (plan .+) --write run.yaml$", page, re.MULTILINE)
    assert command is not None
    printed = runner.invoke(app, shlex.split(command[1]), env={"COLUMNS": "160"}).output
    lines = [re.split(r" *│ *", line)[1:-1] for line in printed.splitlines() if line.startswith("│")]
    rows = [row.replace("~~", "").split(" | ") for row in re.findall(r"^\| (\d+ \| .+) \|$", page, re.MULTILINE)]
    assert len(rows) == 4
    for row in rows:
        assert row in lines


@pytest.mark.parametrize("parameters", ["1B", "5B", "7B"])
def test_a_trainers_user_is_told_what_a_trainer_can_do(parameters: str, tmp_path: Path) -> None:
    """A Trainer groups the ranks of a host by `host_size`, or shards the model inside the host."""
    job = {**HOSTS, "parameters": parameters, "bandwidth": "1gbit", "workers": None}
    rows = json.loads(planned("--trainer", "--json", **job).stdout)["rows"]
    assert all(row["workers"] == "gpus" for row in rows if "LocalAdamW" in row["method"])
    assert any("FSDP2" in row["method"] for row in rows) == (parameters != "1B")
    result = planned("--trainer", f"--write={tmp_path / 'run.yaml'}", **job).output
    assert "Take decent-opt, " in result and "--decent_opt " in result
    assert "loop of your own" not in result
    config = DecentConfig.load(tmp_path / "run.yaml")
    if parameters == "7B":
        assert "with the model in shards inside them (FSDP2, ZeRO)" in result
        assert not config.shard_state
    else:
        assert (config.host_size, config.shard_state) == ("auto", parameters == "5B")


def test_the_picture_says_from_where_on_ddp_is_right(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    file = tmp_path / "plan.svg"
    result = planned(picture=str(file))
    assert result.exit_code == 0, result.output
    said = re.search(r"plain DDP is right from ([0-9.]+) Gbit/s on", result.output)
    assert said is not None and file.read_text("utf-8").startswith("<?xml")
    gbit = float(said[1])
    for factor, ddp in ((0.5, False), (1.3, True)):
        assert ("Take plain DDP" in planned(bandwidth=f"{1000 * gbit * factor:.0f}mbit").output) == ddp


@pytest.mark.parametrize("changed", [{"bandwidth": "100gbit"}, {"bandwidth": "local"}, {"parameters": "1000"}])
def test_plain_ddp_is_said_in_so_many_words(changed: dict[str, str]) -> None:
    assert "Take plain DDP" in planned(**changed).output


def test_json_has_the_rows_in_order() -> None:
    found = json.loads(planned("--json").stdout)
    assert found["answer"] == found["rows"][0]["method"]
    assert found["rows"][0]["config"]["algorithm"] == "cpd"
    times = [row["time_to_loss_over_ddp"] for row in found["rows"] if row["nearest_run"] or row["method"] == "DDP"]
    assert times == sorted(times) and 1.0 in times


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


def test_the_written_file_is_used_as_the_methods_are_compared(tmp_path: Path) -> None:
    """With config= in the script the commands that compare methods would all train by the file."""
    file = tmp_path / "run.yaml"
    said = planned("--write", str(file), **HOSTS, bandwidth="1gbit", workers=None).output
    assert "Leave out config= and --config" in said
    use = said[said.index("written: ") :]
    assert "use it with decentralize(model, optimizer, mesh=mesh) and" in use
    assert f"DECENT_OPT_CONFIG={file} torchrun" in use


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
    assert result.exit_code == 2 and "write: allowed is a new file" in result.stderr
    assert file.read_text() == before


@pytest.mark.parametrize(
    ("changed", "sentence"),
    [
        ({"workers": "1"}, "workers: allowed is a whole number from 2 to 10**6, got '1'"),
        ({"workers": "2.5"}, "workers: allowed is a whole number"),
        ({"parameters": "-5"}, "parameters: allowed is a number from 1"),
        ({"parameters": "250X"}, "parameters: allowed is a number from 1"),
        ({"step": "0"}, "step: allowed is a time from 10us"),
        ({"step": "nan"}, "step: allowed is a time"),
        ({"bandwidth": "100"}, "bandwidth: allowed is a rate from 1kbit to 10000gbit, such as 100mbit"),
        ({"bandwidth": "1e99gbit"}, "bandwidth: allowed is a rate"),
        ({"latency": "2h"}, "latency: allowed is a time from 0 to 60 seconds"),
        ({"row": "99"}, "row: allowed is a whole number from 1 to 12, got '99'"),
        ({"row": "x"}, "row: allowed is a whole number from 1 to 12, got 'x'"),
        ({"hosts": "8"}, "workers: allowed is one of --workers and --hosts, got both"),
        ({"workers": None}, "workers: allowed is one of --workers and --hosts, got neither"),
        ({"workers": None, "hosts": "1"}, "hosts: allowed is a whole number from 2 to 10**5, got '1'"),
        ({"gpus-per-host": "3"}, "gpus-per-host: allowed is a divisor of the 4 workers below them, got 3"),
        ({"gpus-per-host": "4"}, "gpus-per-host: allowed is a divisor of the 4 workers below them, got 4"),
        ({"inside": "wood"}, 'inside: allowed is "nvlink", "pcie" or a rate from 1mbit'),
        ({"memory": "80"}, "memory: allowed is a size from 1mb to 1000tb, such as 80gb, got '80'"),
        ({"activations": "-1gb"}, "activations: allowed is 0 or a size"),
        ({"steps": "1"}, "steps: allowed is a whole number from 10 to 10**9"),
        ({"picture": "plan.txt"}, "picture: allowed are files that end in .svg, .png or .pdf, got 'plan.txt'"),
        ({"picture": "no/such/folder/plan.svg"}, "picture: allowed is a file in a folder that exists"),
        ({"write": "run.txt"}, "write: allowed are files that end in .json, .yaml or .yml, got 'run.txt'"),
        ({"write": "no/such/folder/run.yaml"}, "write: allowed is a new file in a folder that exists"),
    ],
)
def test_bad_input_is_refused_in_one_sentence(changed: dict[str, str | None], sentence: str) -> None:
    result = planned(**changed)
    assert result.exit_code == 2
    assert result.stderr.startswith(f"decent-opt: {sentence}")
    assert result.stderr.count("\n") == 1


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
    assert "2 workers, " in done.stdout and "copies of the model" in done.stdout
    assert done.stdout.count("Take plain DDP") == 1  # the first rank prints


@pytest.mark.long
def test_the_probe_ends_when_another_machine_dies() -> None:
    # By hand: torchrun would end the survivor by itself, as it does on one machine.
    place = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}
    place |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    environment = os.environ | OWN | place
    with subprocess.Popen([sys.executable, "-c", DIES, *QUESTION], env=environment | {"RANK": "1"}) as dies:
        done = probe(**place, RANK="0")
    assert (dies.returncode, done.returncode) == (9, 1)
    assert "decent-opt: the workers did not all answer: " in done.stderr


def test_the_probe_says_how_it_is_started() -> None:
    done = probe()
    assert done.returncode == 2
    assert "decent-opt: workers: allowed are 2 or more, started by torchrun, got 1" in done.stderr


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
    found = re.search(r"while they send .* ([0-9.]+) Mbit/s", said)
    assert found is not None and 30 < float(found[1]) < 55  # of the host, whose two ranks share the 50
