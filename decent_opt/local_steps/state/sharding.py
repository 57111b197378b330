"""The option `shard_state`, and the checks of the options that concern the ranks of a host.

With `shard_state`, the ranks of a host divide the optimizer state and the rounds among themselves, as in ZeRO stage 1
(arXiv 1910.02054). Every rank of the host has the whole model and the same gradients. Each parameter has
one shard owner among these ranks, which:

1. steps the parameter,
2. mixes it with its shard owners on the other hosts, and
3. broadcasts it within the host.

A rank therefore holds moments, public copies and messages only for the parameters that it owns. The parameter groups
still list all parameters, for schedulers, `zero_grad` and `GradScaler`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Sized
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.communication import Transport
from decent_opt.communication.transport import world_of
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.param_groups import KEEPERS, SHARD
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.collectives import broadcast_
from decent_opt.replica.initial_sync import parameters_of
from decent_opt.replica.optimizer_step import needs_closure
from decent_opt.replica.transports import Transports


def check_layout(config: DecentConfig, replica: Replica, transports: Transports) -> None:
    """Raise `ConfigError` if an option about the ranks of a host is not supported in this setup."""
    if config.shard_group_size is not None and not transports.is_sharded_over(config.shard_group_size):
        raise ConfigError(
            f"shard_group_size must be None, or the number of ranks that shard a replica, got {config.shard_group_size}"
        )
    if world_of(transports.inter_node) and (config.shard_state or config.message_path == "device"):
        raise ConfigError(
            'shard_state must be False and message_path must be "host" if the hosts have different numbers of ranks, '
            f"got {config.shard_state} and {config.message_path!r}"
        )
    check_part(replica.optimizer.state, replica.optimizer.param_groups, transports)
    if not config.shard_state:
        return
    # `host_size` may have detected hosts with a single rank each.
    if transports.sharded or (not transports.have_copies and config.host_size is None):
        raise ConfigError("shard_state must be False without hosts= or host_size, got True")
    if any(map(needs_closure, replica.stepping)):
        raise ConfigError(
            f"shard_state must be False with {replica.kind}, which updates all parameters jointly, got True"
        )
    if replica.weight_like:
        raise ConfigError(f"shard_state must be False with {replica.kind}, whose state is also averaged, got True")


def name_of_part(intra_node: Transport) -> str:
    """Return the label of this rank's shard of the state with `shard_state`, such as "2 of 8"."""
    return f"{intra_node.rank + 1} of {intra_node.size}"


def check_part(state: Sized, groups: Sequence[dict[str, Any]], transports: Transports) -> None:
    """Raise `ConfigError` if the optimizer state is another rank's shard, since the moments would restart."""
    own = name_of_part(transports.intra_node) if transports.intra_node and transports.shard_state else None
    if len(state) and (saved := groups[0].get(SHARD)) not in (None, own):
        raise ConfigError(
            f"state_dict must be a full state{f' or shard {own}' if own else ''}, got shard {saved} of a run with "
            "shard_state. Every rank must save its own shard. decent_opt.checkpoint does that, and loads the shards "
            "in any layout."
        )


class ShardedState:
    """Implements `shard_state` on one rank: assigns shard owners and broadcasts parameters from them.

    Args:
        replica: The replica. From now on, its rounds cover only the parameters that this rank owns.
        intra_node: The transport to the other ranks of this host.
        bucket_bytes: The maximum size of one broadcast.
    """

    def __init__(self, replica: Replica, intra_node: Transport, bucket_bytes: int) -> None:
        self._replica = replica
        self._intra_node = intra_node
        self._owners: WeakIdKeyDictionary = WeakIdKeyDictionary()
        # The parameters that were ever trained. A round may still update one that has since been frozen.
        self._trained: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self._bucket_bytes = bucket_bytes
        replica.keeps = self.keeps
        self.take_own()

    def keeps(self, parameter: Tensor) -> bool:
        """Return whether this rank is a parameter's shard owner."""
        return self.keeper(parameter) == self._intra_node.rank

    def keeper(self, parameter: Tensor) -> int:
        """Return a parameter's shard owner as a rank within the host, or 0 if the optimizer does not hold it."""
        if parameter not in self._owners:
            self._assign_owners()
        keeper: int = self._owners.get(parameter, 0)
        return keeper

    def _assign_owners(self) -> None:
        """Assign shard owners to the parameters that have none, round-robin and largest first.

        This spreads parameters of the same size evenly, regardless of which others are frozen. The groups store the
        owners by position, so the owners are saved with the state, and a parameter that replaces another one is
        assigned to the rank that holds its moments.
        """
        groups = self._replica.optimizer.param_groups
        keepers = {id(g): list(map(int, g.get(KEEPERS, "").split()))[: len(g["params"])] for g in groups}
        known = {id(p): rank for g in groups for p, rank in zip(g["params"], keepers[id(g)], strict=False)}
        new = [p for p in parameters_of(self._replica.optimizer) if id(p) not in known]
        for parameter in sorted(new, key=lambda p: -p.numel()):
            known[id(parameter)] = len(known) % self._intra_node.size
        by_memory = dict[int, int]()  # parameters that share memory get the same owner
        for group in groups:
            ranks = [by_memory.setdefault(p.data_ptr() or id(p), known[id(p)]) for p in group["params"]]
            self._owners.update(zip(group["params"], ranks, strict=True))
            group[KEEPERS] = " ".join(map(str, ranks))
            group[SHARD] = name_of_part(self._intra_node)

    def others(self) -> list[Tensor]:
        """Return the trained parameters that other ranks own."""
        return [p for p in self._replica.parameters().values() if self._is_trained(p) and not self.keeps(p)]

    def _is_trained(self, parameter: Tensor) -> bool:
        if parameter not in self._trained and (self._replica.is_stepped(parameter) or parameter.grad is not None):
            self._trained[parameter] = True
        return parameter in self._trained

    @contextmanager
    def own_gradients(self) -> Iterator[None]:
        """Temporarily remove the gradients of parameters that other ranks own, so that the optimizer skips them."""
        hidden = [
            (p, p.grad) for p in parameters_of(self._replica.optimizer) if p.grad is not None and not self.keeps(p)
        ]
        for parameter, _ in hidden:
            parameter.grad = None
        try:
            yield
        finally:
            for parameter, gradient in hidden:
                parameter.grad = gradient

    @torch.no_grad()
    def broadcast_(self) -> None:
        """Broadcast each trained parameter from its shard owner. This is a collective call within the host."""
        trained = [(self.keeper(p), p) for p in self._replica.parameters().values() if self._is_trained(p)]
        for rank in range(self._intra_node.size):
            broadcast_(
                self._intra_node, [p for keeper, p in trained if keeper == rank], self._bucket_bytes, source=rank
            )

    def take_own(self) -> None:
        """Adopt the shard owners recorded in the parameter groups and drop the state that other ranks own.

        Call it whenever the optimizer state has been replaced. A full state is reduced to this rank's shard.
        """
        for group in self._replica.optimizer.param_groups:
            if not group.get(SHARD, "").endswith(f" of {self._intra_node.size}"):
                group.pop(KEEPERS, None)
        self._assign_owners()
        state = self._replica.optimizer.state
        foreign = [p for p in parameters_of(self._replica.optimizer) if p in state and not self.keeps(p)]
        for parameter in foreign:
            del state[parameter]
