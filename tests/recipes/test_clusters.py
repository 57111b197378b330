"""The arguments that the cluster scripts pass to torchrun on each host. The cluster's commands are stubs."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from torch.distributed.run import get_args_parser

from decent_opt.recipes.support.catalogue import HERE
from decent_opt.run import read_arguments

STAND_INS = {
    "scontrol": 'if [ "$1" = requeue ]; then echo "$2" >> requeued; else printf "gpu03\\ngpu04\\n"; fi',
    "srun": 'shift; for host in 0 1; do SLURM_NODEID=$host "$@" || exit; done',
    "torchrun": 'printf "%s|" "$@"; echo',
}
FAILS = """printf "%s|" "$@"; echo
mkdir -p runs/checkpoint-$(($(ls runs | wc -l) + 1)); touch runs/checkpoint-$(ls runs | wc -l)/trainer_state.json
test "$(ls runs | wc -l)" -gt "$FAILURES" """  # each start saves once; so many of them end with a lost worker


# As SLURM tells the script, and ends srun later: here when the script has looked for checkpoints.
TIME_IS_OVER = """rm -f looked; kill -USR1 $PPID; until [ -e looked ]; do sleep 0.02; done; exit "$ENDS" """
LOOKS = 'touch looked; command -p find "$@"'


def told(folder: Path, *flags: str, code: int = 0, **stand_ins: str) -> list[Any]:
    """What torchrun gets on each of two hosts, in the order of its starts; the second waits for the first."""
    for name, does in {**STAND_INS, **stand_ins}.items():
        (folder / name).write_text(f"#!/usr/bin/env bash\n{does}\n", "utf-8")
        (folder / name).chmod(0o755)
    job = {"SLURM_JOB_NODELIST": "gpu[03-04]", "SLURM_JOB_ID": "123456", "SLURM_NNODES": "2"}
    environment = {**os.environ, **job, "PATH": f"{folder}:{os.environ['PATH']}"}
    command = ["bash", str(HERE / "launch" / "slurm.sh"), *flags]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == code, done.stderr
    return [get_args_parser().parse_args(line.split("|")[:-1]) for line in done.stdout.splitlines()]


@pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
def test_slurm_starts_and_resumes_from_last_checkpoint(tmp_path: Path) -> None:
    hosts = told(tmp_path, "lora.py", "--output_dir", "my runs")
    assert [(host.node_rank, host.nnodes, host.nproc_per_node) for host in hosts] == [(0, "2", "4"), (1, "2", "4")]
    assert {(host.master_addr, host.master_port) for host in hosts} == {("gpu03", 23456)}
    assert hosts[0].training_script_args == ["--output_dir", "my runs"]
    for step in (90, 100, 110):
        (tmp_path / "my runs" / f"checkpoint-{step}").mkdir(parents=True)
        if step < 110:  # the last one was being written
            (tmp_path / "my runs" / f"checkpoint-{step}" / "trainer_state.json").touch()
    for flags in (["--output_dir", "my runs"], ["--output_dir=my runs"]):
        first, _ = told(tmp_path, "-m", "decent_opt.run", "train.py", *flags)
        resumed = ["--resume_from_checkpoint", "my runs/checkpoint-100"]
        assert first.training_script == "decent_opt.run"
        assert first.training_script_args == ["train.py", *flags, *resumed]


@pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
@pytest.mark.parametrize(("failures", "code", "resumed"), [(2, 0, [0, 1, 2, 2]), (9, 1, [0, 1, 2, 3])])
def test_slurm_starts_again_when_a_worker_has_died(
    failures: int, code: int, resumed: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAILURES", str(failures))
    (tmp_path / "runs").mkdir()
    starts = told(tmp_path, "lora.py", "--output_dir", "runs", torchrun=FAILS, code=code)
    given = [start.training_script_args[2:] for start in starts]
    # Where the first host fails the second is ended; in the third start of the first case both get the same.
    checkpoints = [["--resume_from_checkpoint", f"runs/checkpoint-{step}"] if step else [] for step in resumed]
    assert given == checkpoints


@pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
@pytest.mark.parametrize("ends", [0, 143])
def test_slurm_requeues_saved_run(ends: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ENDS", str(ends))
    (tmp_path / "runs" / "checkpoint-5").mkdir(parents=True)
    (tmp_path / "runs" / "checkpoint-5" / "trainer_state.json").touch()
    told(tmp_path, "lora.py", "--output_dir", "runs", srun=TIME_IS_OVER, find=LOOKS, code=ends)
    assert not (tmp_path / "requeued").exists()
    saves = "mkdir runs/checkpoint-9; touch runs/checkpoint-9/trainer_state.json; "
    told(tmp_path, "lora.py", "--output_dir", "runs", srun=saves + TIME_IS_OVER, find=LOOKS, code=ends)
    assert (tmp_path / "requeued").read_text("utf-8") == "123456\n"


def test_kubernetes_starts_torchrun_in_each_pod() -> None:
    service, job = yaml.safe_load_all((HERE / "launch" / "kubernetes.yaml").read_text("utf-8"))
    pod = job["spec"]["template"]["spec"]
    (worker,) = pod["containers"]
    name = job["metadata"]["name"]
    assert service["metadata"]["name"] == pod["subdomain"]
    assert service["spec"]["selector"] == {"job-name": name}
    given = get_args_parser().parse_args([arg.replace("$(JOB_COMPLETION_INDEX)", "1") for arg in worker["args"]])
    assert (given.node_rank, given.master_addr) == (1, f"{name}-0.{pod['subdomain']}")
    assert int(given.nnodes) == job["spec"]["completions"] == job["spec"]["parallelism"]
    assert read_arguments(given.training_script_args).script == "train.py"
