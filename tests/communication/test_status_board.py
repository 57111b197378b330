"""Workers publish their status, which ranks read after losing a peer."""

from __future__ import annotations

import threading

import pytest
import torch.distributed as dist

from decent_opt.communication import watchdog
from decent_opt.communication.watchdog import RankStatus, StatusBoard


def test_waits_for_pending_failure_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rank 0 saw rank 1 close its connection, before rank 1 had written why."""
    monkeypatch.setattr(watchdog, "_STORE_TIMEOUT", 60.0)  # The report may be late on a busy machine.
    store = dist.HashStore()
    boards = [StatusBoard(store, rank) for rank in range(4)]
    boards[1].write(RankStatus(3, 2))
    boards[3].write(RankStatus(3, 2))
    writes = threading.Timer(0.2, boards[1].write, [RankStatus(3, 2, lost=2, in_round=2)])
    writes.start()
    heard = boards[0].listen([1, 2, 3])
    writes.join()
    assert heard == {1: RankStatus(3, 2, lost=2, in_round=2), 3: RankStatus(3, 2)}


def test_wait_for_silent_rank_is_bounded() -> None:
    store = dist.HashStore()
    StatusBoard(store, 1).write(RankStatus(3, 2))
    assert StatusBoard(store, 0).listen([1, 2]) == {1: RankStatus(3, 2)}
    assert StatusBoard(store, 0).last_status(2) is None
