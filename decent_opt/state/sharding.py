"""How a worker's ranks hold its replica: alone, each a copy, or in shards; and which options go with that.

`shard_state`: the ranks of a host divide the optimizer's state and the rounds between them, as in ZeRO stage 1.

All ranks of a host have the whole model and, from DDP, the same gradients. Each parameter has one keeper among them:

    the keeper steps it, and mixes it with the keepers on the other hosts;  then it broadcasts it inside the host

So a rank holds moments, public copies and messages for its own parameters alone. Groups keep all parameters, for
schedulers, `zero_grad` and a GradScaler. Source: arXiv 1910.02054.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Sized
from contextlib import contextmanager
from inspect import signature
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.buckets.collectives import broadcast_
from decent_opt.communication import Transport
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.state.optimizer_state import OF_BUCKETS
from decent_opt.state.param_groups import KEEPERS, SHARD
from decent_opt.state.replica import Replica


class Transports(NamedTuple):
    """A worker's transports.

    Attributes:
        across: to the workers that it mixes with.
        inside: with hosts, to the ranks of the own host.
        sharded: do the ranks of a host hold shards of one replica, and not copies of it?
        shard_state: do they hold copies, of which each steps and mixes a part?
    """

    inter_node: Transport
    intra_node: Transport | None = None
    sharded: bool = False
    shard_state: bool = False

    @property
    def have_copies(self) -> bool:
        """Do the ranks of a host hold the same values?"""
        return self.intra_node is not None and not self.sharded

    @property
    def shards(self) -> Transport | None:
        """To the ranks that step and mix the other parts of this replica; None if there are none."""
        return self.intra_node if self.sharded or self.shard_state else None

    @property
    def each_holds_all(self) -> bool:
        """Whether there are hosts, and each of their ranks updates and exchanges the whole replica."""
        return self.intra_node is not None and self.shards is None


def check_layout(config: DecentConfig, replica: Replica, transports: Transports) -> None:
    """Raise `ConfigError` for an option about the ranks of a host that cannot be had here."""
    if config.shard_group_size is not None:
        raise ConfigError(f"shard_group_size: allowed is None without ZeRO, got {config.shard_group_size}")
    copies = transports.intra_node.size if transports.intra_node and transports.have_copies else 1
    found = config.host_size == "auto" and (copies > 1 or transports.inter_node.size == 1)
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
    if replica.weight_like:
        raise ConfigError(f"shard_state: allowed is False with {replica.kind}, whose state is mixed, too, got True")


def name_of_part(intra_node: Transport) -> str:
    """Of the state that this rank has with `shard_state`."""
    return f"{intra_node.rank + 1} of {intra_node.size}"


def check_part(state: Sized, groups: Sequence[dict[str, Any]], transports: Transports) -> None:
    """Raise `ConfigError` for an optimizer's state that is another rank's part: moments would begin anew."""
    own = name_of_part(transports.intra_node) if transports.intra_node and transports.shard_state else None
    if len(state) and (saved := groups[0].get(SHARD)) not in (None, own):
        raise ConfigError(
            f"state_dict: allowed is a whole one{f' or part {own}' if own else ''}, got part {saved} of a run with "
            "shard_state; every rank has to save its own, as decent_opt.checkpoint does, which opens them anywhere"
        )


def needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    """Does its `step` need a closure, as that of LBFGS?"""
    closure = signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is closure.empty


class ShardedState:
    """One rank's side of it.

    Args:
        replica: from here on its rounds are about this rank's parameters alone.
        inside: to the ranks of the own host.
        bucket_bytes: upper limit of what is broadcast at once.
    """

    def __init__(self, replica: Replica, intra_node: Transport, bucket_bytes: int) -> None:
        self._replica, self._intra_node = replica, intra_node
        self._by_parameter: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self._trained: WeakIdKeyDictionary = WeakIdKeyDictionary()  # a round may move one that was frozen since
        self._bucket_bytes = bucket_bytes
        replica.keeps = self.keeps
        self.take_own()

    def keeps(self, parameter: Tensor) -> bool:
        """Is this rank its keeper?"""
        return self.keeper(parameter) == self._intra_node.rank

    def keeper(self, parameter: Tensor) -> int:
        """A rank of the host; 0 for a parameter that is not the optimizer's."""
        if parameter not in self._by_parameter:
            self._deal_out()
        keeper: int = self._by_parameter.get(parameter, 0)
        return keeper

    def _deal_out(self) -> None:
        """Give keepers to the parameters that have none: in turn, the largest first.

        So those of one size are spread evenly, whichever of the others are frozen. The groups have the keepers by
        place: they are saved with the state, and a parameter that replaces another finds its moments.
        """
        groups = self._replica.optimizer.param_groups
        keepers = {id(g): list(map(int, g.get(KEEPERS, "").split()))[: len(g["params"])] for g in groups}
        known = {id(p): rank for g in groups for p, rank in zip(g["params"], keepers[id(g)], strict=False)}
        for parameter in sorted((p for p in self._all() if id(p) not in known), key=lambda p: -p.numel()):
            known[id(parameter)] = len(known) % self._intra_node.size
        by_memory = dict[int, int]()  # parameters that share theirs have one keeper
        for group in groups:
            ranks = [by_memory.setdefault(p.data_ptr() or id(p), known[id(p)]) for p in group["params"]]
            self._by_parameter.update(zip(group["params"], ranks, strict=True))
            group[KEEPERS], group[SHARD] = " ".join(map(str, ranks)), name_of_part(self._intra_node)

    def others(self) -> list[Tensor]:
        """The trained parameters that other ranks keep."""
        return [p for p in self._replica.parameters().values() if self._is_trained(p) and not self.keeps(p)]

    def _is_trained(self, parameter: Tensor) -> bool:
        if parameter not in self._trained and (self._replica.is_stepped(parameter) or parameter.grad is not None):
            self._trained[parameter] = True
        return parameter in self._trained

    @contextmanager
    def own_gradients(self) -> Iterator[None]:
        """Inside the block the others' parameters have no gradient: the optimizer skips them."""
        hidden = [(p, p.grad) for p in self._all() if p.grad is not None and not self.keeps(p)]
        for parameter, _ in hidden:
            parameter.grad = None
        try:
            yield
        finally:
            for parameter, gradient in hidden:
                parameter.grad = gradient

    @torch.no_grad()
    def broadcast_(self) -> None:
        """All ranks of the host take each parameter from its keeper; collective among them."""
        trained = [(self.keeper(p), p) for p in self._replica.parameters().values() if self._is_trained(p)]
        for rank in range(self._intra_node.size):
            broadcast_(
                self._intra_node, [p for keeper, p in trained if keeper == rank], self._bucket_bytes, source=rank
            )

    def take_from_keeper_(self, value: Tensor, parameter: Tensor) -> None:
        """All ranks of the host take the value that the keeper of this parameter has; collective among them."""
        self._intra_node.broadcast_([value], self.keeper(parameter))

    def take_own(self) -> None:
        """Call it when the state is another one: follow its keepers, and of a whole one keep this rank's part."""
        for group in self._replica.optimizer.param_groups:
            if not group.get(SHARD, "").endswith(f" of {self._intra_node.size}"):
                group.pop(KEEPERS, None)
        self._deal_out()
        state = self._replica.optimizer.state
        foreign = [p for p in self._all() if p in state and not self.keeps(p)]
        for parameter in foreign:
            del state[parameter]
        for entries in state.values() if foreign else ():
            for key in OF_BUCKETS:  # which are other ones now
                entries.pop(key, None)

    def _all(self) -> Iterable[Tensor]:
        return (p for group in self._replica.optimizer.param_groups for p in group["params"])
