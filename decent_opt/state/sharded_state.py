"""`shard_state`: the ranks of a host divide the optimizer's state and the rounds between them, as in ZeRO stage 1.

All ranks of a host have the whole model and, from DDP, the same gradients. Each parameter has one keeper among them:

    the keeper steps it, and mixes it with the keepers on the other hosts;  then it broadcasts it inside the host

So a rank holds moments, public copies and messages for its own parameters alone. Groups keep all parameters, for
schedulers, `zero_grad` and a GradScaler. Source: arXiv 1910.02054.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.buckets.collectives import broadcast_
from decent_opt.communication import Transport
from decent_opt.state.optimizer_state import OF_BUCKETS
from decent_opt.state.param_groups import KEEPERS, SHARD
from decent_opt.state.replica import Replica
from decent_opt.state.sharding import name_of_part


class ShardedState:
    """One rank's side of it.

    Args:
        replica: from here on its rounds are about this rank's parameters alone.
        inside: to the ranks of the own host.
        bucket_bytes: upper limit of what is broadcast at once.
    """

    def __init__(self, replica: Replica, inside: Transport, bucket_bytes: int) -> None:
        self._replica, self._inside = replica, inside
        self._by_parameter: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self._trained: WeakIdKeyDictionary = WeakIdKeyDictionary()  # a round may move one that was frozen since
        self._bucket_bytes = bucket_bytes
        replica.keeps = self.keeps
        self.take_own()

    def keeps(self, parameter: Tensor) -> bool:
        """Is this rank its keeper?"""
        return self.keeper(parameter) == self._inside.rank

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
            known[id(parameter)] = len(known) % self._inside.size
        by_memory = dict[int, int]()  # parameters that share theirs have one keeper
        for group in groups:
            ranks = [by_memory.setdefault(p.data_ptr() or id(p), known[id(p)]) for p in group["params"]]
            self._by_parameter.update(zip(group["params"], ranks, strict=True))
            group[KEEPERS], group[SHARD] = " ".join(map(str, ranks)), name_of_part(self._inside)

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
        for rank in range(self._inside.size):
            broadcast_(self._inside, [p for keeper, p in trained if keeper == rank], self._bucket_bytes, source=rank)

    def take_from_keeper_(self, value: Tensor, parameter: Tensor) -> None:
        """All ranks of the host take the value that the keeper of this parameter has; collective among them."""
        self._inside.broadcast_([value], self.keeper(parameter))

    def take_own(self) -> None:
        """Call it when the state is another one: follow its keepers, and of a whole one keep this rank's part."""
        for group in self._replica.optimizer.param_groups:
            if not group.get(SHARD, "").endswith(f" of {self._inside.size}"):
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
