"""The recipes' `launch/slurm.sh` under a real sbatch and torchrun."""

from __future__ import annotations

import re

import pytest

from decent_opt.recipes.support.catalogue import HERE
from tests.slurm.cluster import Cluster

pytestmark = pytest.mark.long

# A worker without torch, which starts faster. Rank 0 saves a checkpoint, and fails in the first FAILURES attempts.
FAILING = """
[ $RANK = 0 ] || exit 0
echo "started with $*"
attempt=$(cat attempts 2> /dev/null | wc -l)
echo >> attempts
mkdir runs/checkpoint-$attempt
touch runs/checkpoint-$attempt/trainer_state.json
[ $attempt -ge $FAILURES ]
"""
# Like a recipe, it takes a while to save after SIGTERM.
SAVING = """
[ ! -e runs/checkpoint-7/trainer_state.json ] || { echo "resumed with ${@: -1}"; exit 0; }
trap 'trap "" TERM; sleep 4; mkdir -p runs/checkpoint-7; touch runs/checkpoint-7/trainer_state.json; exit 143' TERM
echo "is training"
for _ in {1..300}; do sleep 0.1; done
"""
WAITING = """
echo "rank $RANK of $WORLD_SIZE resumes from <${@: -1}>"
until [ -e stop ]; do sleep 0.1; done
"""


def copy_script(cluster: Cluster, worker: str = "", **settings: int) -> None:
    """Copy the batch script, and edit its marked lines as a user would."""
    text = (HERE / "launch" / "slurm.sh").read_text("utf-8")
    for name, value in settings.items():
        text = re.sub(rf"(?m)^{name}=\S+", f"{name}={value}", text)
    (cluster.folder / "slurm.sh").write_text(text, "utf-8")
    (cluster.folder / "worker.sh").write_text(worker, "utf-8")


def check_completed(cluster: Cluster, requeues: int) -> None:
    cluster.wait_until(cluster.is_idle)
    assert {"JobState=COMPLETED", f"Restarts={requeues}"} <= set(cluster.run("scontrol show job 1").split()), (
        cluster.log()
    )


def test_a_job_that_has_saved_is_requeued_and_resumes(cluster: Cluster) -> None:
    copy_script(cluster, WORKERS=1)
    cluster.run("sbatch slurm.sh -m decent_opt.run resumable.py --output_dir 'my runs'")
    cluster.wait_for_output("saved step 1", 1)
    cluster.run("scancel --batch --signal USR1 1")  # as five minutes before the time limit
    check_completed(cluster, requeues=1)
    assert re.findall(r"saved step (\d)", cluster.log()) == ["1", "2"]
    assert cluster.log().count("2 ranks average their gradients with the 4-bit all-reduce") == 2
    assert "training failed" not in cluster.log()


def test_a_job_without_a_new_complete_checkpoint_is_not_requeued(cluster: Cluster) -> None:
    copy_script(cluster, WAITING)
    cluster.run("mkdir -p 'my runs'/checkpoint-{90,100,110}; touch 'my runs'/checkpoint-{90,100}/trainer_state.json")
    cluster.run("sbatch slurm.sh --no-python bash worker.sh --output_dir='my runs'")
    cluster.wait_for_output("of 8 resumes from <my runs/checkpoint-100>", 8)
    cluster.run("scancel --batch --signal USR1 1; sleep 2; touch stop")
    check_completed(cluster, requeues=0)


@pytest.mark.parametrize(("failures", "state"), [(1, "COMPLETED"), (9, "FAILED")])
def test_a_failed_run_restarts_from_its_checkpoint_up_to_the_limit(cluster: Cluster, failures: int, state: str) -> None:
    copy_script(cluster, FAILING, RESTARTS=1)
    cluster.run(f"mkdir runs; FAILURES={failures} sbatch slurm.sh --no-python bash worker.sh --output_dir runs")
    cluster.wait_until(cluster.is_idle)
    starts = re.findall("started with --output_dir runs(.*)", cluster.log())
    assert starts == ["", " --resume_from_checkpoint runs/checkpoint-0"], cluster.log()
    assert f"JobState={state}" in cluster.run("scontrol show job 1")


def test_a_named_checkpoint_is_used_until_the_job_has_saved_its_own(cluster: Cluster) -> None:
    copy_script(cluster, FAILING, WORKERS=1)
    cluster.run("mkdir -p runs/checkpoint-{200,400}; touch runs/checkpoint-{200,400}/trainer_state.json")
    flags = "--output_dir runs --resume_from_checkpoint runs/checkpoint-200"
    cluster.run(f"FAILURES=1 sbatch slurm.sh --no-python bash worker.sh {flags}")
    cluster.wait_until(cluster.is_idle)
    starts = re.findall(f"started with {flags}(.*)", cluster.log())
    assert starts == ["", " --resume_from_checkpoint runs/checkpoint-0"], cluster.log()


@pytest.mark.parametrize(
    ("notice", "requeues"),
    [("scancel --batch --signal USR1 1", 1), ("scontrol requeue 1", 1), ("scancel --signal TERM 1", 0)],
    ids=["time_limit", "requeue", "signal"],
)
def test_a_recipe_gets_time_to_save_and_starts_over_only_once(cluster: Cluster, notice: str, requeues: int) -> None:
    copy_script(cluster, SAVING, WORKERS=1)
    (cluster.folder / "job.yaml").write_text("output_dir: runs\nresume_from_checkpoint: auto\n", "utf-8")
    cluster.run("sbatch slurm.sh --no-python bash worker.sh --config job.yaml --resume_from_checkpoint false")
    cluster.wait_for_output("is training", 2)
    cluster.run(notice)
    check_completed(cluster, requeues)
    assert cluster.log().count("resumed with auto") == 2, cluster.log()


def test_a_checkpoint_is_found_behind_a_link_on_the_second_hosts_disk(cluster: Cluster) -> None:
    copy_script(cluster, 'echo "resumes from ${@: -1}"', WORKERS=1)
    cluster.run("mkdir -p node1 node2 disk/checkpoint-5; touch disk/checkpoint-5/trainer_state.json")
    cluster.run("ln -s ../disk node2/runs; echo cd $PWD/'$SLURMD_NODENAME' > enter.sh")  # Each node has its own folder.
    cluster.run("BASH_ENV=$PWD/enter.sh sbatch slurm.sh --no-python bash $PWD/worker.sh --output_dir runs")
    check_completed(cluster, requeues=0)
    assert cluster.log().count("resumes from runs/checkpoint-5") == 2, cluster.log()
