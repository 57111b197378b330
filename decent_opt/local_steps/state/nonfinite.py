"""Recovery from non-finite values: the affected worker takes its neighbors' parameters and resets its moments."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.communication import Transport, global_rank
from decent_opt.errors import NotFinite
from decent_opt.local_steps.messages.stats import RoundStats
from decent_opt.local_steps.state import outer_momentum
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY, REMAINDER
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.bucket import not_finite

logger = logging.getLogger(__name__)


class NonFiniteRecovery:
    """Handles non-finite parameters on this worker or on its peers.

    Args:
        replica: The parameters and their optimizer state.
        raises: Whether to raise `NotFinite` instead of recovering.

    Attributes:
        lost_for: The number of consecutive rounds in which neither this worker nor any neighbor had finite values.
    """

    def __init__(self, replica: Replica, raises: bool) -> None:
        self._replica = replica
        self._raises = raises
        self.lost_for = 0
        self._was_not_finite = False

    @untraced
    def is_recovering(self) -> bool:
        """Return whether some parameters are still non-finite.

        When the model is exchanged in fragments, recovery takes several rounds, during which no step may be taken.
        """
        if self._was_not_finite:
            self._was_not_finite = any(not_finite(list(self._replica.trainable().values())).tolist())
        return self._was_not_finite

    def after_mixing(self, bad: list[str], stats: RoundStats, transport: Transport, round: int) -> None:
        """Call `handle` with the outcome of a round, and check that recovery is still possible.

        Raises:
            NotFinite: If neither this worker nor any neighbor has had finite values for as many rounds as there are
                workers.
        """
        self.handle(bad, stats, transport, round, all_used=not stats.empty_from)
        lost = bool(stats.reported) and any(bool(flag) for flag in stats.lost)
        self.lost_for = self.lost_for + 1 if lost else 0
        if self.lost_for >= transport.size:
            whose = f"on this worker or any neighbor for {self.lost_for} rounds"
            raise nothing_left(whose, stats, transport, round)

    def handle(
        self, bad: list[str], stats: RoundStats, transport: Transport, round: int, all_used: bool = True
    ) -> None:
        """Reset the optimizer state of non-finite parameters and log a warning.

        Args:
            bad: The names of this worker's non-finite tensors.
            stats: The round's statistics, in which `bad` is recorded.
            transport: The transport to the other workers.
            round: The index of the round.
            all_used: Whether all peers had finite values.

        Raises:
            NotFinite: If `raises` is set and this worker or a peer has non-finite values.
        """
        stats.reported = stats.reported or bad
        if not bad and all_used:
            return
        my_rank = global_rank(transport, transport.rank)
        parameters = self._replica.parameters()
        # `repr` without its quotes keeps the message on one line if the name contains a line break.
        found = f"{len(bad)} tensors that are not finite (the first is {repr(bad[0])[1:-1]})" if bad else ""
        if self._raises:
            others = [global_rank(transport, rank) for rank in stats.empty_from]
            whose = (
                f"rank {my_rank} has {found}"
                if bad
                else f"ranks {others or 'other than this one'} have non-finite tensors"
            )
            raise NotFinite(f"rank {my_rank}, round {round}: parameters are not finite: {whose}", bad, round)
        for name in bad:
            if name in parameters:
                clean_state_(self._replica.optimizer, parameters[name])
        if bad:
            self._was_not_finite = True
            logger.warning(
                "rank %d, round %d: found %s. They are not sent, the other workers' values replace them, and their "
                "moments are reset.",
                *(my_rank, round, found),
            )


def nothing_left(whose: str, stats: RoundStats, transport: Transport, round: int) -> NotFinite:
    """Return the error to raise when no worker has finite values."""
    my_rank = global_rank(transport, transport.rank)
    return NotFinite(
        f"rank {my_rank}, round {round}: parameters are not finite {whose}. Resume from a checkpoint.",
        stats.reported,
        round,
    )


def clean_state_(optimizer: torch.optim.Optimizer, parameter: Tensor) -> None:
    """Zero the non-finite values in a parameter's optimizer state and restart its outer momentum."""
    for value in optimizer.state.get(parameter, {}).values():
        for part in plain_tensors(value):
            if part.is_floating_point() or part.is_complex():
                part.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
    if outer_momentum.X_PREV in optimizer.state.get(parameter, {}):
        outer_momentum.restart(optimizer, [parameter])


def restore_from_copies_(optimizer: torch.optim.Optimizer, parameter: Tensor, self_weight: float) -> None:
    """Set a parameter to the weighted mean of its neighbors' public copies: x <- xhat + z / (1 - w_kk)."""
    entries = optimizer.state[parameter]
    value = entries[COPY]
    if CONSENSUS_TERM in entries and self_weight < 1:
        value = value.add(entries[CONSENSUS_TERM], alpha=1 / (1 - self_weight))
    parameter.detach().copy_(value)
    if REMAINDER in entries:
        entries[REMAINDER].copy_(value - parameter.detach())


def plain_tensors(value: object) -> Iterator[Tensor]:
    """Yield the plain tensors in a state entry.

    A tensor subclass, such as an 8-bit moment, may wrap several tensors and support only a few operations.
    """
    flatten = getattr(value, "__tensor_flatten__", None)
    if flatten is not None:
        for name in flatten()[0]:
            yield from plain_tensors(getattr(value, name))
    elif isinstance(value, Tensor):
        yield value
