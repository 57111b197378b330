"""The launcher outside and inside the tasks of a real srun."""

from __future__ import annotations

import signal
from importlib.util import find_spec

import pytest

from tests.slurm.cluster import ROOT, Cluster

pytestmark = pytest.mark.long


def check_trained(output: str, ranks: int) -> None:
    assert output.count(f"trained on {ranks} ranks") == 1, output
    assert f"{ranks} ranks average their gradients with the 4-bit all-reduce" in output
    assert "never became active" not in output


def test_the_documented_command_makes_each_task_a_rank(cluster: Cluster) -> None:
    lines = (ROOT / "docs" / "multi-node.md").read_text("utf-8").splitlines()
    (command,) = [line for line in lines if line.startswith("decent-opt run --config allreduce -- srun")]
    output = cluster.run(command.replace("-per-node 8", "-per-node 2"))
    check_trained(output, 4)
    assert output.count("decent-opt: set RANK, WORLD_SIZE, LOCAL_RANK") == 1


@pytest.mark.parametrize(
    "command",
    [
        "decent-opt run -- {srun} python train.py spawn fork",
        "{srun} decent-opt run -- python train.py spawn spawn",
        "{srun} python -m decent_opt.run train.py spawn fork",
        "{srun} python train.py enable fork",
    ],
)
def test_one_task_per_node_still_starts_a_rank_per_gpu(cluster: Cluster, command: str) -> None:
    check_trained(cluster.run(command.format(srun="srun --kill-on-bad-exit --nodes 2 --gpus-per-node 2")), 4)


@pytest.mark.parametrize("kind", ["subscript", "optional"])
def test_tasks_without_spare_gpus_are_ranks_from_the_start(cluster: Cluster, kind: str) -> None:
    check_trained(cluster.run(f"srun --kill-on-bad-exit --nodes 2 decent-opt run -- python train.py {kind}"), 2)


@pytest.mark.parametrize("kind", ["ddp", "accelerate", "transformers", "deepspeed"])
def test_a_job_that_relies_on_our_variables_connects(cluster: Cluster, kind: str) -> None:
    if kind != "ddp" and find_spec(kind) is None:
        pytest.skip(f"{kind} is not installed")
    output = cluster.run(
        f"srun --kill-on-bad-exit --nodes 2 --gpus-per-node 2 python -m decent_opt.run train.py {kind}"
    )
    check_trained(output, 2)
    assert "tests for" not in output.replace("__main__ tests for", ""), "a framework's own tests need no message"


def test_tasks_that_do_not_connect_are_reported(cluster: Cluster) -> None:
    output = cluster.run("srun --nodes 2 --gpus-per-node 2 decent-opt run -- python train.py optional")
    assert "trained on" not in output
    assert output.count("tests for WORLD_SIZE, which is not set") == 1
    assert output.count("never became active on this host") == 2


def test_rank_0_on_another_host_reports_for_itself(cluster: Cluster) -> None:
    # These nodes share the launcher's temporary files, unlike real ones.
    output = cluster.run("decent-opt run -- srun --nodes 2 env PYTHON_DECENT_OPT_MARKER=absent python train.py idle")
    assert output.count("never became active") == 1
    assert "decent-opt: never became active in train.py" in output


@pytest.mark.parametrize(
    ("command", "scope", "tasks"),
    [
        ("srun decent-opt run --", "", 2),
        ("decent-opt run -- srun", "", 2),
        ("decent-opt run --", "--batch", 1),
        ("decent-opt run --", "--full", 1),
    ],
)
def test_each_signal_of_scancel_arrives_once(cluster: Cluster, command: str, scope: str, tasks: int) -> None:
    numbers = [signal.SIGUSR1, signal.SIGHUP, signal.SIGRTMIN, signal.SIGTERM]
    cluster.run(f"sbatch --nodes 2 --wrap 'exec {command} python signals.py'")
    cluster.wait_for_output("ready", tasks)
    for number in numbers:
        cluster.run(f"scancel {scope} --signal {number:d} 1")
        cluster.wait_for_output(f"received {number:d} from slurmstepd", tasks)
    (cluster.folder / "stop").touch()
    cluster.wait_until(cluster.is_idle)
    assert cluster.log().count("received") == len(numbers) * tasks
    assert "JobState=COMPLETED" in cluster.run("scontrol show job 1")
