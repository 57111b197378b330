"""Agree on small values: among a model's ranks through their transports, and in a whole job through its store."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from decent_opt._debug import debug
from decent_opt.communication.distributed import DistributedTransport

# Rank 0 may host the store and end first, and a script may have destroyed its process group.
_STORE_ERRORS = (dist.DistError, ValueError)


def start_vote(transports: Sequence[DistributedTransport], flag: bool) -> Callable[[], bool]:
    """Start a logical OR over transports that, one after the other, reach all ranks. Return a function that awaits it.

    A rank whose flag is set never waits here, and the others only for the transports before the last.
    """
    waits: list[Callable[[], torch.Tensor]] = []
    for transport in transports:
        flag = flag or any(wait() for wait in waits)
        waits.append(transport.start_maximum_(torch.tensor([flag], dtype=torch.uint8, device="cpu")))
    return lambda: max([flag, *(bool(wait()) for wait in waits)])


def maximum(transports: Sequence[DistributedTransport], values: Sequence[float]) -> list[float]:
    """Return the elementwise maximum over transports that, one after the other, reach all ranks. Collective."""
    debug("vote on a maximum: %s", values)
    tensor = torch.tensor(values, dtype=torch.float64, device="cpu")
    for transport in transports:
        transport.start_maximum_(tensor)()
    return tensor.tolist()


class Polls:
    """Polls among any ranks of the world, in which nobody waits. Every rank must create this object equally often.

    A collective would not do: some ranks may never train, and a pipeline stage that waits keeps the others from
    arriving. Instead, the first rank that reads a poll closes it, and all readers get the answers given until then.
    """

    def __init__(self, name: str = "polls") -> None:
        world = f"decent_opt/{name}/{dist.get_world_size()}"
        attempt = _store().add(f"{world}/attempts of {dist.get_rank()}", 1)  # torchrun's store outlives a restart.
        self._prefix = f"{world}/{attempt}"

    def answer(self, topic: str, value: object) -> None:
        """Add an answer of this rank, which must be serializable as JSON."""
        debug("vote in the poll %r: %r", topic, value)
        with suppress(*_STORE_ERRORS):
            _store().append(f"{self._prefix}/{topic}", json.dumps([dist.get_rank(), value]) + "\n")

    def is_answered(self, topic: str) -> bool:
        """Return whether any rank has answered so far. This does not close the poll."""
        with suppress(*_STORE_ERRORS):
            return bool(_store().check([f"{self._prefix}/{topic}"]))
        return False

    def read(self, topic: str) -> dict[int, list[Any]]:
        """Return each rank's answers, or none if the store is gone. This rank must have answered, even if too late."""
        answers: dict[int, list[Any]] = {}
        key = f"{self._prefix}/{topic}"
        with suppress(*_STORE_ERRORS):
            lines = _store().get(key)
            length = int(_store().compare_set(f"{key}/length", "", str(len(lines))))
            if length > len(lines):
                lines = _store().get(key)
            for rank, value in map(json.loads, lines[:length].splitlines()):
                answers.setdefault(rank, []).append(value)
        debug("vote: the poll %r has ended with %r", topic, answers)
        return answers


def _store() -> Any:
    """Look the store up at each use, because holding it would keep its port open."""
    return dist.distributed_c10d._get_default_store()
