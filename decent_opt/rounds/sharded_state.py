"""`shard_state`: the ranks of a host divide the optimizer's state and the rounds between them, as in ZeRO stage 1.

All ranks of a host have the whole model and, from DDP, the same gradients. Each parameter has one keeper among them:

    the keeper steps it, and mixes it with the keepers on the other hosts;  then it broadcasts it inside the host

So a rank holds moments, public copies and messages for its own parameters alone. Groups keep all parameters, for
schedulers, `zero_grad` and a GradScaler. Source: arXiv 1910.02054.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.communication import Transport
from decent_opt.errors import ConfigError
from decent_opt.gossip import broadcast_
from decent_opt.rounds.hyperparameters import SHARD
from decent_opt.rounds.own_state import OF_BUCKETS
from decent_opt.rounds.replica import Replica


class ShardedState:
    """One rank's side of it.

    Args:
        replica: from here on its rounds are about this rank's parameters alone.
        inside: to the ranks of the own host.
        bucket_bytes: upper limit of what is broadcast at once.
    """

    def __init__(self, replica: Replica, inside: Transport, bucket_bytes: int) -> None:
        self._replica, self._inside = replica, inside
        self._keepers = list[list[int]]()  # by group and place, so that a parameter that replaces another has its state
        self._by_parameter: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self._turns = cycle(range(inside.size))
        self._trained: WeakIdKeyDictionary = WeakIdKeyDictionary()  # a round may move one that was frozen since
        self._bucket_bytes = bucket_bytes
        self.name = f"{inside.rank + 1} of {inside.size}"
        replica.keeps = self.keeps
        self.take_own()

    def keeps(self, parameter: Tensor) -> bool:
        """Is this rank its keeper?"""
        return self.keeper(parameter) == self._inside.rank

    def keeper(self, parameter: Tensor) -> int:
        """A rank of the host; 0 for a parameter that is not the optimizer's."""
        if parameter not in self._by_parameter:
            groups = self._replica.optimizer.param_groups
            self._keepers += [self._deal_out(group["params"]) for group in groups[len(self._keepers) :]]
            by_memory = dict[int, int]()  # parameters that share theirs have one keeper
            for group, keepers in zip(groups, self._keepers, strict=False):
                keepers += self._deal_out(group["params"][len(keepers) :])
                for p, rank in zip(group["params"], keepers, strict=False):
                    self._by_parameter[p] = by_memory.setdefault(p.data_ptr(), rank)
        keeper: int = self._by_parameter.get(parameter, 0)
        return keeper

    def _deal_out(self, parameters: list[Tensor]) -> list[int]:
        """In turn, the largest first: then those of one size are spread evenly, whichever of the others are frozen.

        It follows from sizes alone, so a run that is resumed has the same keepers.
        """
        keepers = [0] * len(parameters)
        for place in sorted(range(len(parameters)), key=lambda place: -parameters[place].numel()):
            keepers[place] = next(self._turns)
        return keepers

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
        """Of a state that may be whole keep this rank's part, and note in the groups which part that is."""
        state = self._replica.optimizer.state
        foreign = [p for p in self._all() if p in state and not self.keeps(p)]
        for parameter in foreign:
            del state[parameter]
        for entries in state.values() if foreign else ():
            for key in OF_BUCKETS:  # which are other ones now
                entries.pop(key, None)
        for group in self._replica.optimizer.param_groups:
            group[SHARD] = self.name

    def _all(self) -> Iterable[Tensor]:
        return (p for group in self._replica.optimizer.param_groups for p in group["params"])


def check_loadable(state_dict: dict[str, Any], sharded: ShardedState | None) -> None:
    """Raise `ConfigError` for the state of other parameters than this rank has it for: moments would begin anew."""
    saved = state_dict["param_groups"][0].get(SHARD)
    if state_dict["state"] and saved not in (None, sharded and sharded.name):
        allowed = "a whole one" + ("" if sharded is None else f" or part {sharded.name}")
        raise ConfigError(
            f"state_dict: allowed is {allowed}, got part {saved} of a run with shard_state; every rank has to save its "
            "own, as decent_opt.checkpoint does, which also opens them on other hosts"
        )
