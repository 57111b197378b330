"""An island whose ranks hold shards of one replica. Rank 0 runs the rounds on a full copy in host memory.

    before a step    rank 0 switches to the next view, if one is due
    after a step     if a round is due, rank 0 gathers the shards and runs it
    after either     if the parameters changed, rank 0 scatters the shards

Islands exchange full parameters, so each island may be sharded differently, or not at all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from decent_opt.communication import Transport
from decent_opt.errors import ConfigError
from decent_opt.islands.ranks import IslandRanks, SharedModel
from decent_opt.islands.training import IslandTraining
from decent_opt.local_steps.state.param_groups import DUE, PERIOD, STEP, WARMUP, round_is_due
from decent_opt.optim import Decentralized

# Requests that rank 0 may send while the other ranks wait in `_tell`.
GATHER, GATHER_ALL = 3, 4


class GatheredModel(SharedModel, Protocol):
    """A sharded model with an unsharded copy on rank 0.

    Attributes:
        model: Holds the parameters and buffers in host memory, under their original names.
        optimizer: An optimizer like the base optimizer, for these parameters. It never steps.
    """

    model: nn.Module
    optimizer: torch.optim.Optimizer

    def gather(self, moments: bool) -> None:
        """Gather the shards into the copy, the inverse of `scatter`. Collective over the island's ranks."""

    def gradients(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Gather one gradient at a time, and on rank 0, yield it with its parameter in the copy. Collective."""


class ShardedIslandRanks(IslandRanks):
    """One rank of a sharded island. Construction is collective.

    Args:
        optimizer: Steps this rank's shards and has no peers.
        intra_node: The connection to the ranks of the island.
        whole: The model and its unsharded copy.
        begin_or_join: Starts or joins a run with the unsharded copy. Only rank 0 calls it.

    Raises:
        ConfigError: On every rank, if the run rejects this island.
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
        """Admit joiners on rank 0, and copy its changes to the other ranks."""
        self._termination.begin_step()
        if self._training is not None:
            gathered = self._training.optimizer
            _copy_groups(self._optimizer, gathered)  # the user may have changed them
            gathered.local_worker.before_step()
            _copy_groups(gathered, self._optimizer)
        self._agree()
        if self._optimizer.local_worker.scaled_steps.is_active:
            for pair in self._whole.gradients():
                if (scale := gathered.local_worker.algorithm.step_scale) is not None:
                    scale.observe([pair])

    def _end_step(self) -> None:
        gathered = None if self._training is None else self._training.optimizer
        # torch.distributed.checkpoint may take a step that is not counted, see `is_state_probe`.
        if gathered is not None and self._optimizer.decent_step > gathered.decent_step:
            if _touches_parameters(gathered):
                self._gather(self._has_weight_like_state)
            gathered.local_worker.after_step()
            _copy_groups(gathered, self._optimizer)
        super()._end_step()

    def _gather(self, moments: bool) -> None:
        """Gather the shards. Rank 0 calls this while the other ranks wait in `_tell`."""
        super()._tell(GATHER_ALL if moments else GATHER)
        self._whole.gather(moments)

    def _tell(self, what: int) -> list[int]:
        while (answer := super()._tell(what))[0] >= GATHER:
            self._whole.gather(answer[0] == GATHER_ALL)
        return answer

    # -- collective methods --------------------------------------------------------------------------------------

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
        """Scatter rank 0's result, after waiting for it here, where the timeout is longer than the framework's."""
        self._inside.gather(None)
        self._optimizer.after_change()


class ShardedOptimizer(Decentralized):
    """Steps one rank's shards in an island. `consensus_()` and related methods operate on full replicas."""

    ranks: ShardedIslandRanks

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raise `ConfigError`, because the unsharded copy was built from the existing groups."""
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
    rounds, group = gathered.local_worker, gathered.local_worker.group
    step, due = group[STEP] + 1, group[DUE]
    if rounds.alone:
        return False
    return (due is not None and step >= due) or round_is_due(step, group[PERIOD], group[WARMUP], rounds.parts)


def _copy_groups(source: torch.optim.Optimizer, target: torch.optim.Optimizer) -> None:
    """Copy hyperparameters and counters."""
    for one, other in zip(source.param_groups, target.param_groups, strict=True):
        other.update({key: value for key, value in one.items() if key not in ("params", "param_names")})
