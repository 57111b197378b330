"""Transports validate their setup, and the length, round, sender and format of each message."""

from __future__ import annotations

import threading
import time

import pytest
import torch
import torch.distributed as dist

from decent_opt import ConfigError, PeerLost
from decent_opt.communication import LoopbackTransport, LoopbackWorld, connect, ring_all_reduce_bytes
from decent_opt.local_steps.messages.message import HEADER_BYTES, check, seal, stamp
from decent_opt.testing import RankFailed, RankPool, run_ranks


def stamped(payload: int = 8, round: int = 3, sender: int = 1) -> torch.Tensor:
    message = torch.zeros(HEADER_BYTES + payload, dtype=torch.uint8)
    stamp(message, round, sender)
    message[HEADER_BYTES:] = torch.arange(payload)
    seal(message)
    return message


def test_the_expected_message_passes() -> None:
    check(stamped(), 3, 1, LoopbackTransport())


def test_corruption_is_reported() -> None:
    with pytest.raises(PeerLost, match="rank 0: the message from rank 1 in round 4 belongs to round 3"):
        check(stamped(), 4, 1, LoopbackTransport())
    with pytest.raises(PeerLost, match="was sent by rank 1") as error:
        check(stamped(), 3, 2, LoopbackTransport())
    assert (error.value.rank, error.value.round) == (2, 3)
    longer = torch.cat([stamped(), torch.zeros(4, dtype=torch.uint8)])
    with pytest.raises(PeerLost, match="carries 8 bytes, expected 12"):
        check(longer, 3, 1, LoopbackTransport())
    broken = stamped()
    broken[0] += 1
    with pytest.raises(PeerLost, match="is not a decent-opt message"):
        check(broken, 3, 1, LoopbackTransport())


def of_another_round(rank: int) -> str:
    """Ranks 1 and 3 of the world are ranks 0 and 1 of the group that mixes."""
    group = dist.new_group([1, 3])
    if rank % 2 == 0:
        return ""
    transport = connect(group, timeout=10.0)
    try:
        check(stamped(round=2, sender=1 - transport.rank), 3, 1 - transport.rank, transport)
    except PeerLost as error:
        return f"{error}; in the group {error.rank}"
    return "ok"


def test_ranks_are_named_as_the_launcher_numbers_them(ranks: RankPool) -> None:
    said = ranks.run(of_another_round, 4)
    assert said[1].startswith("rank 1: the message from rank 3 in round 3") and said[1].endswith("in the group 1")
    assert said[3].startswith("rank 3: the message from rank 1 in round 3") and said[3].endswith("in the group 0")


@pytest.mark.parametrize("length", [1, 7, 8, 29])
def test_any_flipped_bit_is_detected(length: int) -> None:
    for place in range(length):
        for bit in range(8):
            message = stamped(length)
            message[HEADER_BYTES + place] ^= 1 << bit
            with pytest.raises(PeerLost, match="rank 1 in round 3 was corrupted in transit"):
                check(message, 3, 1, LoopbackTransport())


def different_lengths(rank: int) -> str:
    """Rank 0 sends fewer bytes than rank 1 expects; the backends fill the buffer in part and say nothing."""
    transport = connect(timeout=3.0)
    out = stamped(8 if rank == 0 else 40, round=0, sender=rank)
    into = torch.zeros(HEADER_BYTES + 40, dtype=torch.uint8)
    try:
        transport.post({1 - rank: out}, {1 - rank: into}, 0).wait()
        check(into, 0, 1 - rank, transport)
    except PeerLost as error:
        return str(error)
    return "ok"


@pytest.mark.parametrize("backend", ["gloo", "loopback"])
def test_short_message_is_detected(ranks: RankPool, backend: str) -> None:
    results = ranks.run(different_lengths, 2) if backend == "gloo" else run_ranks(different_lengths, 2, "loopback")
    assert results[0] == "ok"
    assert "the message from rank 0" in results[1] or "the message of rank 0 in round 0 has 48 bytes" in results[1]


def test_a_silent_loopback_peer_raises_in_time() -> None:
    transport = LoopbackTransport(LoopbackWorld(2, timeout=0.1), 0)
    with pytest.raises(PeerLost, match="rank 0: no message from rank 1 in round 5"):
        transport.post({}, {1: torch.zeros(3, dtype=torch.uint8)}, 5).wait()


def test_blocked_thread_does_not_stall_others() -> None:
    """Virtual ranks compute in turns; rank 0 keeps its own while it waits for what rank 1 does without a message."""
    done = threading.Event()

    def work(rank: int) -> bool:
        if rank == 1:
            done.set()
        return done.wait(30)

    assert run_ranks(work, 2, "loopback") == [True, True]


def test_several_processes_without_process_group_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "4")
    with pytest.raises(ConfigError, match=r"The launcher started 4 processes \(WORLD_SIZE\)"):
        connect()


def test_ring_all_reduce_bytes() -> None:
    assert ring_all_reduce_bytes(1000, 4) == 1500
    assert ring_all_reduce_bytes(1000, 1) == 0


def out_of_step(rank: int) -> None:
    transport = connect()
    if rank == 0:
        transport.gather("a word")
    else:
        transport.average_([torch.zeros(3)])


def test_mismatched_operations_are_reported() -> None:
    with pytest.raises(RankFailed, match="this one wants to compare notes, rank 1 to average 3 numbers"):
        run_ranks(out_of_step, 2, backend="loopback")


def alone(rank: int) -> None:
    transport = connect(timeout=0.2)
    transport.gather(None)
    if rank == 0:
        transport.gather(None)
    else:
        time.sleep(2)


def test_user_timeout_applies_to_threads() -> None:
    with pytest.raises(RankFailed, match=r"a rank did not join within 0\.2 s"):
        run_ranks(alone, 2, backend="loopback", timeout=20)
