"""One rank of a DDP run with a clock of its own: `python clocked_run.py ALGORITHM WIDTH SLEEP STEPS FILE`.

Rank 0 writes the report's metrics to FILE, with the share of its time that it spent neither on the CPU nor in the sleep
that stands for an accelerator's compute. That share comes from the operating system, and not from decent_opt.
It has a lower and an upper bound, because the codec's thread may run during a wait or overlap with other work.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt.integrations.ddp import decentralize
from decent_opt.monitoring.measurement import UNTIMED_STEPS


def busy_seconds() -> Tensor:
    """Return the time that all threads, and the training thread alone, have run or have waited for a core."""
    files = [Path(f"/proc/self/task/{thread.native_id}/schedstat") for thread in threading.enumerate()]
    seconds = [sum(map(int, file.read_text().split()[:2])) / 1e9 for file in files]
    return torch.tensor([sum(seconds), seconds[0]], dtype=torch.float64)


def main(algorithm: str, width: int, sleep: float, steps: int, file: Path) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(width, width), nn.Linear(width, width)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    if algorithm != "ddp":
        optimizer = decentralize(model, optimizer, algorithm=algorithm)
    for step in range(steps):
        if step == UNTIMED_STEPS:
            began = time.perf_counter()
            busy = busy_seconds()
        time.sleep(sleep)
        optimizer.zero_grad()
        model(torch.randn(4, width)).square().mean().backward()
        optimizer.step()
    seconds = time.perf_counter() - began
    idle = seconds - (busy_seconds() - busy) - sleep * (steps - UNTIMED_STEPS)
    if dist.get_rank() == 0:
        metrics = {} if algorithm == "ddp" else optimizer.monitor.report.metrics()
        file.write_text(json.dumps({"seconds": seconds, "idle_share": (idle / seconds).tolist(), **metrics}))
    if algorithm != "ddp":
        optimizer.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), int(sys.argv[4]), Path(sys.argv[5]))
