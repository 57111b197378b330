"""Agree on small values: among a model's ranks through their transports, and in a whole job through its store."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from decent_opt.communication.distributed import DistributedTransport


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
    tensor = torch.tensor(values, dtype=torch.float64, device="cpu")
    for transport in transports:
        transport.start_maximum_(tensor)()
    return tensor.tolist()


class Polls:
    """Polls among any ranks of the world, in which nobody waits. Every rank must create this object equally often.

    A collective would not do: some ranks may never train, and a pipeline stage that waits keeps the others from
    arriving. Instead, the first rank that reads a poll closes it, and all readers get the answers given until then.
    """

    def __init__(self) -> None:
        # torchrun's store outlives a restart of the ranks.
        self._prefix = f"decent_opt/polls/{_store().add(f'decent_opt/jobs/{dist.get_rank()}', 1)}"

    def answer(self, topic: str, value: object) -> None:
        """Give this rank's answer, which must be serializable as JSON. It replaces an earlier one."""
        _store().append(f"{self._prefix}/{topic}", json.dumps([dist.get_rank(), value]) + "\n")

    def read(self, topic: str) -> dict[int, Any]:
        """Return the answers by rank, the same for all readers. This rank must have answered, but may be missing."""
        store = _store()
        key = f"{self._prefix}/{topic}"
        lines = store.get(key)
        length = int(store.compare_set(f"{key}/length", "", str(len(lines))))
        if length > len(lines):
            lines = store.get(key)
        return dict(map(json.loads, lines[:length].splitlines()))


def _store() -> Any:
    """Look the store up at each use, because holding it would keep its port open."""
    return dist.distributed_c10d._get_default_store()
