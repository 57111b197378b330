"""The step and the run that a part was saved by, so that parts of different saves are never combined.

The run id is the `session` of the optimizer's transport: random, agreed on when the optimizer is constructed, and not
part of the optimizer's state. A resumed run therefore has a new id, which also distinguishes two runs that were resumed
from the same checkpoint.

With hosts or pipeline stages, the ranks form several groups with a transport each. A part stores one id per group that
its rank belongs to, and ids are compared within each group.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch

from decent_opt.communication import DistributedTransport, LoopbackTransport
from decent_opt.errors import Disagreement
from decent_opt.local_steps.state.param_groups import STEP
from decent_opt.optim import Decentralized


class Origin(NamedTuple):
    """Where a part comes from.

    Attributes:
        step: The optimizer's step, or None if the part has no optimizer of ours.
        run_ids: The run id of each group of ranks. Empty for plain optimizers and for parts of earlier releases.
    """

    step: int | None
    run_ids: dict[str, str]


def step_of(state: dict[str, Any]) -> int | None:
    """Return the step at which a state was saved, or None if it has no optimizer of ours."""
    if state.get("optimizer") is None:
        return None
    step: int | None = state["optimizer"]["param_groups"][0].get(STEP, state.get("step"))
    return step


def run_ids(optimizer: torch.optim.Optimizer | None, ranks: int) -> dict[str, str]:
    """Return the run id of each group that this rank belongs to, where `ranks` ranks save. Needs no communication."""
    found = {}
    for transport in optimizer.rounds.transports if isinstance(optimizer, Decentralized) else ():
        if isinstance(transport, DistributedTransport):
            found[f"{zlib.crc32(repr(list(transport.in_world)).encode()):08x}"] = transport.session
        elif isinstance(transport, LoopbackTransport) and transport.size == ranks:
            found["threads"] = transport.session
    return found


def check_same_save(origins: Mapping[Path, Origin]) -> None:
    """Raise `Disagreement`, naming two parts, unless all were saved at the same step of the same run."""
    first: dict[tuple[str, str], tuple[Path, object]] = {}
    for part, origin in origins.items():
        values: dict[tuple[str, str], object] = {("step of the optimizer", ""): origin.step}
        values.update({("run id", group): run_id for group, run_id in origin.run_ids.items()})
        for (name, group), value in values.items():
            other, expected = first.setdefault((name, group), (part, value))
            if value != expected:
                raise Disagreement(
                    f"{name} must be the same in all parts of a checkpoint, got {expected} in {os.fspath(other)!r} "
                    f"and {value} in {os.fspath(part)!r}. Copy all parts from the same save."
                )
