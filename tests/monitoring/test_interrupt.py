"""Ctrl-C in a terminal, through the launcher and torchrun, ends with the summary."""

from __future__ import annotations

import fcntl
import json
import os
import re
import subprocess
import sys
import termios
import time
from pathlib import Path

import pytest

from tests.helpers.ports import reserve_port


@pytest.mark.long
@pytest.mark.timeout(240)
def test_the_summary_follows_ctrl_c(tmp_path: Path) -> None:
    trained = tmp_path / "trained"
    metrics = tmp_path / "metrics.jsonl"
    output = tmp_path / "output"
    launcher = [sys.executable, "-m", "decent_opt.cli", "run", "--config", '{"host_size": 1}', "--"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={reserve_port()}"]
    keyboard, terminal = os.openpty()
    with output.open("w") as errors:
        job = subprocess.Popen(
            [*launcher, *torchrun, str(Path(__file__).with_name("endless_run.py")), str(trained)],
            stdin=terminal,
            stderr=errors,
            env=os.environ | {"DECENT_OPT_METRICS": str(metrics), "GLOO_SOCKET_IFNAME": "lo"},
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )
    try:
        while not trained.exists() and job.poll() is None:
            time.sleep(0.05)
        os.write(keyboard, b"\x03")
        code = job.wait(60)
    finally:
        job.terminate()
        job.wait()
        os.close(keyboard)
        os.close(terminal)
    printed = output.read_text()
    assert code == 1, printed  # as from torchrun alone
    summary = json.loads(metrics.read_text().splitlines()[-1])
    assert summary["is_final"] and summary["steps"] > 20
    assert summary["bits_per_second"] > 0
    report = rf"decent-opt: {summary['steps']} steps .*\n.*\n.* per step; .*\n(  .*\n)*  the hosts are emulated"
    assert re.search(report, printed), printed
