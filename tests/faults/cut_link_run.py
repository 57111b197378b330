"""A training script that runs on every host of an emulated cluster; on one of them the link is cut in the middle."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.peer_loss import TIMEOUT, problem
from decent_opt import Decentralized, PeerLost

CUT_AT = 21
STEPS = 60


class Losses(logging.Handler):
    """Keeps (rank, round) of each `PeerLost` after which the others went on."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[tuple[int | None, int]] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.seen += [(e.rank, e.round) for e in record.args or () if isinstance(e, PeerLost)]


def main(folder: str, cut: int) -> None:
    logging.getLogger("decent_opt").addHandler(losses := Losses())
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9),
        model=model,
        algorithm="pd",
        period=2,
        timeout=TIMEOUT,
        topology="ring",
        on_peer_loss="continue",
    )
    result: dict[str, Any] = {"longest": 0.0}
    try:
        for step in range(STEPS):
            if rank == cut and step == CUT_AT:
                subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
            x, y = problem(rank, step)
            optimizer.zero_grad()
            (model(x).squeeze(1) - y).square().mean().backward()
            began = time.monotonic()
            try:
                optimizer.step()
            finally:
                result["longest"] = max(result["longest"], time.monotonic() - began)
        optimizer.consensus_()
        result.update(size=optimizer.rounds.transport.size, seen=losses.seen)
    except PeerLost as error:
        result.update(error=str(error), rank=error.rank, round=error.round)
    x, y = problem(99, 0, rows=1000)
    result["loss"] = float((model(x).squeeze(1) - y).square().mean().detach())
    Path(folder, f"{rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
