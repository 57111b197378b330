"""An explicitly skipped step is counted. A missed step raises an error that names the rank."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent_opt import Decentralized, PeerLost
from decent_opt.testing import RankPool, run_ranks


def with_a_bad_batch(rank: int, call_it: bool, options: dict[str, Any]) -> tuple[int, str, int | None]:
    """Rank 1 does not like its fourth batch."""
    x = nn.Parameter(torch.zeros(2))
    optimizer = Decentralized(
        torch.optim.SGD([x], lr=0.1), period=3, topology="complete", **{"algorithm": "pd", **options}
    )
    try:
        for step in range(9):
            x.grad = x.detach() - rank
            if rank == 1 and step == 3:
                if call_it:
                    optimizer.skip_step()
                continue
            optimizer.step()
        optimizer.consensus_()
    except PeerLost as error:
        return optimizer.decent_step, str(error), error.rank
    return optimizer.decent_step, "", None


@pytest.mark.parametrize("options", [{}, {"algorithm": "cpd-paper"}, {"warmup_steps": 5}])
def test_a_step_that_is_skipped_counts(options: dict[str, Any]) -> None:
    assert run_ranks(with_a_bad_batch, 2, "loopback", (True, options)) == [(9, "", None)] * 2


def test_missed_step_error_names_both_counters(ranks: RankPool) -> None:
    results = ranks.run(with_a_bad_batch, 2, (False, {"timeout": 4}))
    said = [error for _, error, _ in results]
    assert "rank 1 has finished 8 steps and 2 rounds, this one 9 and 2" in said[0]
    assert "rank 0 has finished 9 steps and 2 rounds, this one 8 and 2" in said[1]
    assert all("call skip_step()" in error for error in said)


def ring_of_four(rank: int, file: str) -> tuple[int | None, str]:
    """Rank 2 stays away from the third round; rank 0 is no neighbour of it. In the first two all ask each other."""
    store = dist.FileStore(file, -1)
    x = nn.Parameter(torch.zeros(2))
    optimizer = Decentralized(
        torch.optim.SGD([x], lr=0.1), algorithm="pd", period=1, topology="ring", timeout=3 if rank % 2 else 9
    )
    try:
        for step in range(4):
            if rank == 2 and step == 2:
                store.wait([f"rank {other} is done" for other in (0, 1, 3)], timedelta(seconds=60))
                return None, ""
            x.grad = torch.ones(2)
            optimizer.step()
    except PeerLost as error:
        return error.rank, str(error)
    finally:
        store.set(f"rank {rank} is done", "")
    return None, "nothing was lost"


def test_non_neighbors_learn_failing_rank(ranks: RankPool, tmp_path: Path) -> None:
    results = ranks.run(ring_of_four, 4, (str(tmp_path / "store"),))
    assert [results[rank][0] for rank in (0, 1, 3)] == [2, 2, 2]
    assert "had lost rank 2 in round 2" in results[0][1]
