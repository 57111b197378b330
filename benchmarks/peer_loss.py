"""Kill workers during training, and measure how long the survivors stall and what final loss they reach.

    python benchmarks/peer_loss.py [--ranks 8]

Each rank is killed in one run, and a last run kills two ranks one after the other. The baseline is a run of only the
survivors, on the same data and without failures. The learning rate decays to 0 in the second half, so that both losses
end near the noise floor of 0.01.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.testing import RankFailed, run_ranks, seeded

TIMEOUT = 3.0
STEPS, LR = 400, 0.05


def problem(rank: int, step: int, rows: int = 16) -> tuple[Tensor, Tensor]:
    """Return a batch with noisy linear targets. All ranks share the true weights, but have different inputs."""
    generator = torch.Generator().manual_seed(1000 * step + rank)
    x = torch.randn(rows, 8, generator=generator)
    truth = torch.linspace(-1, 1, 8)
    return x, x @ truth + 0.1 * torch.randn(rows, generator=generator)


def train(
    rank: int, folder: str, deaths: dict[int, int], options: dict[str, Any], data: Sequence[int] | None = None
) -> None:
    """Train one rank, and write its results to `folder` if it survives.

    `deaths` maps a rank to the step in which it is killed. A negative step freezes the rank with SIGSTOP instead.
    `data` maps each rank to the rank whose batches it trains on. By default, a rank uses its own.
    """
    torch.set_num_threads(1)
    with seeded(0):
        model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    optimizer = Decentralized(
        torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9),
        model=model,
        **{"algorithm": "pd", "period": 2, "timeout": TIMEOUT, **options},
    )
    longest = 0.0
    for step in range(STEPS):
        if deaths.get(rank) == step:
            os.kill(os.getpid(), signal.SIGKILL)
        if deaths.get(rank) == -step and step:
            subprocess.Popen(["sh", "-c", f"sleep {4 * TIMEOUT}; kill -KILL {os.getpid()}"])
            os.kill(os.getpid(), signal.SIGSTOP)
        for group in optimizer.param_groups:
            group["lr"] = LR * min(1.0, 2 - 2 * step / STEPS)
        x, y = problem(rank if data is None else data[rank], step)
        optimizer.zero_grad()
        (model(x).squeeze(1) - y).square().mean().backward()
        began = time.monotonic()
        optimizer.step()
        longest = max(longest, time.monotonic() - began)
    optimizer.consensus_()
    x, y = problem(99, 0, rows=1000)
    loss = float((model(x).squeeze(1) - y).square().mean().detach())
    kinds = [record.kind for record in optimizer.monitor.records]
    finite = all(bool(p.isfinite().all()) for p in model.parameters())
    rank_results = {
        "loss": loss,
        "longest": longest,
        "kinds": kinds,
        "finite": finite,
        "size": optimizer.rounds.transport.size,
    }
    Path(folder, f"{rank}.json").write_text(json.dumps(rank_results))


def rank_results(folder: str, ranks: range) -> list[dict[str, Any]]:
    """Return the results that the surviving ranks have written, in rank order."""
    files = [Path(folder, f"{rank}.json") for rank in ranks]
    return [json.loads(file.read_text()) for file in files if file.exists()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=8)
    n = parser.parse_args().ranks
    columns = ("killed", "go on", "longest step, s", "loss", "undisturbed", "difference")
    table = Table(*columns, title=f"{n} ranks, timeout {TIMEOUT:g} s")
    for deaths in [*({rank: 21} for rank in range(n)), {0: 11, n // 2: 31}]:
        others = [rank for rank in range(n) if rank not in deaths]
        with tempfile.TemporaryDirectory() as folder:
            run_ranks(train, len(others), "loopback", (folder, {}, {"topology": "ring"}, others))
            undisturbed = rank_results(folder, range(n))[0]["loss"]
        with tempfile.TemporaryDirectory() as folder:
            try:
                options = {"topology": "ring", "on_peer_loss": "continue"}
                run_ranks(train, n, args=(folder, deaths, options), patience=100)
            except RankFailed as error:
                if sorted(error.reports) != sorted(deaths):
                    raise
            left = rank_results(folder, range(n))
        longest = max(one["longest"] for one in left)
        losses = {one["loss"] for one in left}
        assert len(losses) == 1
        loss = losses.pop()
        numbers = (f"{longest:.1f}", f"{loss:.5f}", f"{undisturbed:.5f}", f"{100 * (loss / undisturbed - 1):+.2f}%")
        table.add_row(str(sorted(deaths)), str(left[0]["size"]), *numbers)
    Console(width=110).print(table)


if __name__ == "__main__":
    main()
