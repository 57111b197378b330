"""The average of DeepSpeed's replicas: to save it alone, and to open a checkpoint with another number of them.

DeepSpeed's files are read by DeepSpeed. Where a run has fewer replicas than were saved, each loads several of them, one
after the other, and adds up what it mixes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from decent_opt.checkpoint.disk_full import is_full
from decent_opt.checkpoint.sharing import stop_marking, who_sees
from decent_opt.communication import connect, time_limit
from decent_opt.integrations._internal.deepspeed.checks import told_to_all
from decent_opt.integrations._internal.deepspeed.engine import DecentEngine
from decent_opt.worker.averaging import averaged


@contextmanager
def average_of_all(decent: DecentEngine) -> Iterator[None]:
    """Each replica holds the workers' average of models and moments inside the block, and its own after it."""
    rounds, moments = decent.rounds, _moments(decent)
    with decent.averaged(), averaged(rounds.transport, moments, [None] * len(moments), rounds.bucket_bytes):
        yield


@torch.no_grad()
def load_mean(decent: DecentEngine, saved: int, load: Callable[[int], Any]) -> Any:
    """Have all replicas hold the mean of `saved` ones; collective.

    Args:
        load: has DeepSpeed load a replica by its number.

    Returns:
        What `load` has answered for the replica of this one's number, which is loaded last: its counters are kept.
    """
    transport, total, answer = decent.rounds.transport, list[Tensor](), None
    for turn in reversed(range(-(-saved // transport.size))):  # as often on all: DeepSpeed waits for all ranks
        number = transport.rank + turn * transport.size
        answer = load(number % saved)
        decent.carrier.follow_moments()
        weight = 1.0 if number < saved else 0.0
        values = [tensor.float() * weight for tensor in _held(decent)]
        total = [one + other for one, other in zip(total, values, strict=True)] if total else values
    for tensor, value in zip(_held(decent), total, strict=True):
        transport.average_([value])
        tensor.copy_(value * (transport.size / saved))
    decent.masters.refresh()
    return answer


def _held(decent: DecentEngine) -> list[Tensor]:
    """What differs between replicas: masters, moments and buffers."""
    masters = [master.detach() for group in decent.masters.groups for master in group.values()]
    buffers = [buffer for buffer in decent.engine.module.buffers() if buffer.is_floating_point()]
    return [*masters, *_moments(decent), *buffers]


def _moments(decent: DecentEngine) -> list[Tensor]:
    state = decent.engine.basic_optimizer.state
    entries = [state.get(master, {}) for group in decent.masters.groups for master in group.values()]
    return [v for own in entries for _, v in sorted(own.items()) if torch.is_tensor(v) and v.is_floating_point()]


def is_first_here(decent: DecentEngine, folder: Path) -> bool:
    """Is this rank's replica the first of those that see a folder? Machines without a shared one write one each."""
    rank, shards = decent.engine.global_rank, decent.engine.world_size // decent.rounds.transport.size
    with told_to_all():
        folder.mkdir(parents=True, exist_ok=True)
    transport = connect(None, time_limit())
    try:
        sees = who_sees(folder, rank, transport)
        transport.gather("has looked")
    finally:
        transport.close()
    stop_marking(folder, rank)
    return min(sees) // shards == rank // shards


@contextmanager
def written_by(engine: Any, writes: bool, folder: Path) -> Iterator[list[Exception]]:
    """Inside the block DeepSpeed writes its files, or goes through all of it without.

    Yields:
        Errors about a full disk, after which it goes on: the other ranks wait for this one.
    """
    writer, full = engine.checkpoint_engine, list[Exception]()
    write = writer.save

    def save(*args: Any, **kwargs: Any) -> Any:
        try:
            return write(*args, **kwargs) if writes and not full else None
        except Exception as error:
            if not is_full(error, folder):
                raise
            full.append(error)

    writer.save = save
    try:
        yield full
    finally:
        writer.save = write
