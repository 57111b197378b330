"""How a worker's ranks hold its replica: alone, each a copy, or in shards; and which options go with that."""

from __future__ import annotations

from collections.abc import Sequence, Sized
from inspect import signature
from typing import Any, NamedTuple

import torch

from decent_opt.communication import Transport
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.state.param_groups import SHARD
from decent_opt.state.replica import Replica


class Transports(NamedTuple):
    """A worker's transports.

    Attributes:
        across: to the workers that it mixes with.
        inside: with hosts, to the ranks of the own host.
        sharded: do the ranks of a host hold shards of one replica, and not copies of it?
        shard_state: do they hold copies, of which each steps and mixes a part?
    """

    across: Transport
    inside: Transport | None = None
    sharded: bool = False
    shard_state: bool = False

    @property
    def have_copies(self) -> bool:
        """Do the ranks of a host hold the same values?"""
        return self.inside is not None and not self.sharded

    @property
    def shards(self) -> Transport | None:
        """To the ranks that step and mix the other parts of this replica; None if there are none."""
        return self.inside if self.sharded or self.shard_state else None


def check_layout(config: DecentConfig, replica: Replica, transports: Transports) -> None:
    """Raise `ConfigError` for an option about the ranks of a host that cannot be had here."""
    if config.shard_group_size is not None:
        raise ConfigError(f"shard_group_size: allowed is None without ZeRO, got {config.shard_group_size}")
    copies = transports.inside.size if transports.inside and transports.have_copies else 1
    found = config.host_size == "auto" and (copies > 1 or transports.across.size == 1)
    if config.host_size not in (None, copies) and not found:
        raise ConfigError(
            f"host_size: allowed is None or {copies} here, got {config.host_size!r}; it is for a torch optimizer "
            "under the DDP of the Trainer, Accelerate or decent_opt.run, and decentralize() takes hosts="
        )
    check_part(replica.optimizer.state, replica.optimizer.param_groups, transports)
    if not config.shard_state:
        return
    if not transports.have_copies and config.host_size is None:  # which may have found hosts of one rank
        raise ConfigError("shard_state: allowed is False without hosts= or host_size, under DDP, got True")
    if any(map(needs_closure, replica.stepping)):
        raise ConfigError(f"shard_state: allowed is False with {replica.kind}, which steps all together, got True")
    if replica.positions:
        raise ConfigError(f"shard_state: allowed is False with {replica.kind}, whose state is mixed, too, got True")


def name_of_part(inside: Transport) -> str:
    """Of the state that this rank has with `shard_state`."""
    return f"{inside.rank + 1} of {inside.size}"


def check_part(state: Sized, groups: Sequence[dict[str, Any]], transports: Transports) -> None:
    """Raise `ConfigError` for an optimizer's state that is another rank's part: moments would begin anew."""
    own = name_of_part(transports.inside) if transports.inside and transports.shard_state else None
    if len(state) and (saved := groups[0].get(SHARD)) not in (None, own):
        raise ConfigError(
            f"state_dict: allowed is a whole one{f' or part {own}' if own else ''}, got part {saved} of a run with "
            "shard_state; every rank has to save its own, as decent_opt.checkpoint does, which opens them anywhere"
        )


def needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    """Does its `step` need a closure, as that of LBFGS?"""
    closure = signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is closure.empty
