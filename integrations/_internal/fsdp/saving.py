"""Average the replicas of a sharded model in its `state_dict()`.

`torch.distributed.checkpoint` takes the replicas for equal, and writes each tensor from another one. Without an
average, it would save a model that no worker has trained.

FSDP2's own `state_dict()` is not collective, so a script may call it on only some ranks. The ranks therefore first
meet in torch's store, where a rank can stop waiting without disturbing any collective.
"""

from __future__ import annotations

import logging
import secrets
import time
from contextlib import suppress
from typing import Any

import torch.distributed as dist
from torch import nn

from decent_opt.checkpoint.mixture import before_state_dict, needs_average
from decent_opt.communication import control
from decent_opt.errors import DecentError
from decent_opt.optim import Decentralized

logger = logging.getLogger(__name__)

WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.02
_ADVICE = "Call optimizer.consensus_() on all ranks first."


def average_in_state_dict(model: nn.Module, optimizer: Decentralized) -> None:
    """Make `state_dict()` permanently replace differing replicas with their average. Collective."""
    name = control().gather(secrets.token_hex(8))[0]
    num_loads = 0

    def note_load(_: object) -> None:
        """A checkpoint may repeat a step, with replicas that differ again."""
        nonlocal num_loads
        num_loads += 1
        optimizer.equal_at = 0

    def average() -> None:
        if not needs_average(optimizer):
            return
        rounds = optimizer.local_worker
        seconds = min(WAIT_SECONDS, getattr(rounds.transport, "timeout", WAIT_SECONDS * 2) / 2)
        if _all_ranks_arrive(f"decent_opt/state_dict/{name}/{num_loads}/{optimizer.decent_step}", seconds):
            with rounds.compressed_averages():
                optimizer.consensus_()
        else:
            logger.warning(
                "state_dict() was called on one worker's own model, which differs from the other replicas. It was not "
                "averaged, because the other ranks did not call it within %g s. %s",
                *(seconds, _ADVICE),
            )

    optimizer.register_load_state_dict_post_hook(note_load)
    before_state_dict(model, average)


def _all_ranks_arrive(key: str, seconds: float) -> bool:
    """Wait for all ranks, and return whether they have met. All that wait at that moment get True.

    Ranks append their arrivals and departures to one entry of the store, whose order decides.

    Raises:
        DecentError: If every rank has come and gone without meeting the others.
    """
    with suppress(dist.DistError, ValueError):  # The store's host may have ended, or the script its process group.
        store: Any = dist.distributed_c10d._get_default_store()
        store.append(key, f"+{dist.get_rank()} ")
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if _have_met(store.get(key).split()):
                return True
            time.sleep(_POLL_SECONDS)
        store.append(key, f"-{dist.get_rank()} ")
        events = store.get(key).split()
        if _have_met(events):
            return True
        if len({event for event in events if event.startswith(b"-")}) == dist.get_world_size():
            raise DecentError(
                f"All ranks called state_dict() of a sharded model, but more than {seconds:g} s apart, so its replicas "
                f"were not averaged, and a checkpoint would mix their layers. {_ADVICE}"
            )
    return False


def _have_met(events: list[bytes]) -> bool:
    waiting = 0
    for event in events:
        waiting += 1 if event.startswith(b"+") else -1
        if waiting == dist.get_world_size():
            return True
    return False
