"""A notice to one host's torchrun saves a job on both hosts' disks, and the same command finishes it."""

from __future__ import annotations

import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from emulated_gpu import build

from tests.helpers.ports import reserve_port
from tests.recipes.launching import LIMIT, ROOT, _environment, run_together
from tests.recipes.sft_runs import last_log
from tests.recipes.small_jobs import JOBS, SAVED_STEP, STEPS, copy_small_job

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


def run_job(name: str, folder: Path, output: str, save_steps: int = 1000, preempted: int | None = None) -> str:
    """Run `nodes.sh` on two hosts, which must both fail if one is `preempted`, and otherwise succeed."""
    token = str(uuid.uuid4())
    environment = _environment(folder, token)
    environment |= {"WORKERS": "1", "FIRST": "127.0.0.1", "INTERFACE": "lo", "MASTER_PORT": str(reserve_port())}
    start = f"bash launch/nodes.sh {Path(__file__).with_name('preempted_job.py')}"
    script = f"{name[:3]}.py --config {JOBS[name].file} --save_steps {save_steps} --dataset_num_proc 1"
    if name == "sft_135m_laptop":
        start = f"python -m decent_opt.cli run -- {start}"
        script += " --dataloader_num_workers 1"
    else:
        environment["PYTHONPATH"] = f"{ROOT}/tests/emulator:{ROOT}"
        del environment["CUDA_VISIBLE_DEVICES"]
    logs = [folder / f"{token}-{host}.log" for host in range(2)]

    def hosts() -> Iterator[subprocess.Popen[bytes]]:
        for host, log in enumerate(logs):
            step = SAVED_STEP - 1 if host == preempted else 0
            line = f"NODE={host} {start} {step} {script} --output_dir {output}{host} 2>&1 | cat > {log}"
            negation = "" if preempted is None else "! "
            yield subprocess.Popen(["bash", "-o", "pipefail", "-c", negation + line], cwd=folder, env=environment)

    return run_together(hosts(), token, logs, LIMIT)


@pytest.mark.parametrize(
    ("name", "host"), [("sft_135m_laptop", 1), ("sft_1.7b_cpd", 0), ("dpo_8b_zero3", 1), ("sft_8b_sparse", 0)]
)
def test_a_preempted_job_saves_resumes_and_stays_finished(name: str, host: int, tmp_path: Path) -> None:
    if name != "sft_135m_laptop":
        if reason := build.why_unavailable():
            pytest.skip(reason)
        # Compiling can take minutes, which must not count against the time limit of the first launch.
        emulated = os.environ | {"PYTHONPATH": str(Path(build.__file__).parents[1])}
        subprocess.run([sys.executable, "-c", "import torch"], env=emulated, check=True)
    copy_small_job(name, tmp_path)
    model = tmp_path / "host0" / "model.safetensors"

    printed = run_job(name, tmp_path, "host", preempted=host)
    assert printed.count(f"Saved step {SAVED_STEP} and stopped") == 2, printed
    assert {path.name for path in tmp_path.glob("host*/checkpoint-*")} == {f"checkpoint-{SAVED_STEP}"}
    assert not model.exists()

    assert run_job(name, tmp_path, "host").count("{'loss':") == 2 * (STEPS - SAVED_STEP)
    weights = model.read_bytes()
    run_job(name, tmp_path, "whole", SAVED_STEP)  # It saves at the same step, because cpd then averages its replicas.
    if name == "sft_8b_sparse":  # Checkpoints lack its carry and residual, which changes this loss by 2%.
        assert last_log(model.parent, "loss") == pytest.approx(last_log(tmp_path / "whole0", "loss"), rel=0.05)
    else:
        assert weights == (tmp_path / "whole0" / model.name).read_bytes()

    assert "{'loss':" not in run_job(name, tmp_path, "host")
    assert weights == model.read_bytes()
