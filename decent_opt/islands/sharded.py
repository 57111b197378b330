"""An island whose ranks hold one replica in shards. Rank 0 runs the rounds, on a copy of the model in host memory.

    before a step    rank 0 changes to the next list of members, if it is time
    after a step     if a round is due, rank 0 gets the shards, and runs it
    after each       if the parameters were changed, each rank gets its shards

Islands exchange whole parameters, so each may be sharded in its own way, or not at all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Protocol

import torch
from torch import nn

from decent_opt.communication import Transport
from decent_opt.errors import ConfigError
from decent_opt.islands.ranks import IslandRanks, SharedModel
from decent_opt.islands.training import IslandTraining
from decent_opt.optim import Decentralized
from decent_opt.state.param_groups import DUE, PERIOD, STEP, WARMUP, round_is_due

# What rank 0 may ask for while the others wait to be told what it has changed.
GATHER, GATHER_ALL = 3, 4


class GatheredModel(SharedModel, Protocol):
    """A sharded model, and a copy of it without shards on rank 0.

    Attributes:
        model: has the parameters and buffers in host memory, under the model's names.
        optimizer: one like the base optimizer, for these parameters; it never steps.
    """

    model: nn.Module
    optimizer: torch.optim.Optimizer

    def gather(self, moments: bool) -> None:
        """Fill the copy with the values of the shards; `scatter` is the way back. Collective among the ranks."""


class ShardedIslandRanks(IslandRanks):
    """One rank of such an island; construction is collective.

    Args:
        optimizer: steps this rank's shards, and exchanges with nobody.
        inside: to the ranks of the island.
        whole: the model.
        begin_or_join: begins a run or joins one, with the gathered model; rank 0 calls it.

    Raises:
        ConfigError: the run does not take this island in; every rank raises.
    """

    def __init__(
        self,
        optimizer: Decentralized,
        intra_node: Transport,
        whole: GatheredModel,
        begin_or_join: Callable[[], IslandTraining],
    ) -> None:
        self._whole = whole
        whole.gather(moments=True)
        super().__init__(optimizer, intra_node, whole, begin_or_join)
        if self._training is not None:
            self._training.gather = self._gather
            _copy_groups(self._training.optimizer, optimizer)

    def before_step(self) -> None:
        """Rank 0 takes in joiners, and all take over what it has changed."""
        self._termination.begin_step()
        if self._training is not None:
            gathered = self._training.optimizer
            _copy_groups(self._optimizer, gathered)  # the user may have changed them
            gathered.rounds.before_step()
            _copy_groups(gathered, self._optimizer)
        self._agree()

    def _end_step(self) -> None:
        gathered = None if self._training is None else self._training.optimizer
        # torch.distributed.checkpoint may take a step that counts for nothing, see `is_state_probe`.
        if gathered is not None and self._optimizer.decent_step > gathered.decent_step:
            if _touches_parameters(gathered):
                self._gather(self._has_weight_like_state)
            gathered.rounds.after_step()
            _copy_groups(gathered, self._optimizer)
        super()._end_step()

    def _gather(self, moments: bool) -> None:
        """Called by rank 0 while the others are in `_tell`."""
        super()._tell(GATHER_ALL if moments else GATHER)
        self._whole.gather(moments)

    def _tell(self, what: int) -> list[int]:
        while (answer := super()._tell(what))[0] >= GATHER:
            self._whole.gather(answer[0] == GATHER_ALL)
        return answer

    # -- what all ranks call -------------------------------------------------------------------------------------

    def consensus_(self) -> None:
        """See `Decentralized.consensus_`."""
        self._whole.gather(self._has_weight_like_state)
        if self._training is not None:
            self._training.optimizer.consensus_()
        self._share_when_ready()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """See `Decentralized.averaged`."""
        self._whole.gather(self._has_weight_like_state)
        try:
            with nullcontext() if self._training is None else self._training.optimizer.averaged():
                self._share_when_ready()
                yield
        finally:
            self._share_when_ready()

    def consensus_distance(self) -> float:
        """See `Decentralized.consensus_distance`."""
        self._whole.gather(moments=False)
        distance = None if self._training is None else self._training.optimizer.consensus_distance()
        return float(self._inside.gather(distance)[0])  # type: ignore[arg-type]

    def _share_when_ready(self) -> None:
        """Wait for rank 0 here, where the timeout is long, and not in the framework's collectives."""
        self._inside.gather(None)
        self._optimizer.after_change()


class ShardedOptimizer(Decentralized):
    """Steps one rank's shards in an island; `consensus_()` and the like are of whole replicas."""

    ranks: ShardedIslandRanks

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Refused: the gathered model was made from the groups that there were."""
        raise ConfigError(
            "add_param_group must be called before decentralize() for a sharded model with meet, got a group after it"
        )

    def consensus_(self) -> None:
        """See `Decentralized`."""
        self.ranks.consensus_()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """See `Decentralized`."""
        with self.ranks.averaged():
            yield

    def consensus_distance(self) -> float:
        """See `Decentralized`."""
        return self.ranks.consensus_distance()


def _touches_parameters(gathered: Decentralized) -> bool:
    """Return whether the next `after_step` of the gathered model's optimizer reads or changes the parameters."""
    rounds, group = gathered.rounds, gathered.rounds.group
    step, due = group[STEP] + 1, group[DUE]
    if rounds.alone:
        return False
    return (due is not None and step >= due) or round_is_due(step, group[PERIOD], group[WARMUP], rounds.parts)


def _copy_groups(source: torch.optim.Optimizer, target: torch.optim.Optimizer) -> None:
    """Copy hyperparameters and counters."""
    for one, other in zip(source.param_groups, target.param_groups, strict=True):
        other.update({key: value for key, value in one.items() if key not in ("params", "param_names")})
