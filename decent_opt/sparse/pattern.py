"""Decide, equally on all ranks, whether the steps of a sharded model repeat the one pattern that allows slices:

    backward passes, no more than in an earlier step;  a step with the look-ahead;  zero_grad

After any deviation, gradients are whole for some steps, and for twice as many the next time. The ranks learn of it

    at once                  if none has stepped, because all of them then wait for the step counter's vote
    from a blocking vote     before slicing starts or resumes
    an exchange later        otherwise, or two if the vote has a level inside the hosts. Nobody waits for this.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from decent_opt._debug import debug
from decent_opt.communication import DistributedTransport, Transport, votes

MAX_PAUSE = 32  # steps. A deviation can lose half of a step's gradient, so this bounds the share that is lost.
_DEVIATED = 1
_STEPPED = 2  # The vote takes the maximum, so a rank that has stepped knows the result.


class StepPattern:
    """The decision for one model.

    Args:
        levels: Transports that, one after the other, reach all of its ranks.
        accumulates: Whether a regular step may have several exchanges.

    Attributes:
        has_deviated: Whether this rank has seen a deviation for which the ranks have not yet paused.
        has_stepped: Whether it has stepped since the previous exchange began.
        is_slicing: The latest decision.
        was_interrupted: Whether there has been any deviation.
    """

    def __init__(self, levels: Sequence[Transport] = (), accumulates: bool = True) -> None:
        self.has_deviated = False
        self.has_stepped = False
        self.is_slicing = False
        self.was_interrupted = False
        self._levels = [level for level in levels if level.size > 1]
        self._voters = [level for level in self._levels if isinstance(level, DistributedTransport)]
        self._accumulates = accumulates
        self._ballots: list[Callable[[], Tensor]] = []  # of the latest vote, by level
        self._outcome: Callable[[], int] | None = None  # until it is counted
        self._is_decided = True
        self._passes = 1  # in this step
        self._usual_passes = 0  # the most in an earlier step
        self._whole_steps = 1  # that remain, including this one
        self._pause = 1

    def begin_exchange(self, has_ended: bool) -> Callable[[], bool]:
        """Start the step counter's vote, in which this rank's deviations travel too. Collective."""
        self._count_vote()
        has_stepped = has_ended if self._accumulates else self.has_stepped
        value = _STEPPED if has_stepped else _DEVIATED * (self.has_deviated and self._has_background_votes)
        # The second number moves on by one level per exchange, so it waits only for the previous vote.
        relayed = [self.has_deviated, *([bool(wait()[1]) for wait in self._ballots] or [False] * len(self._voters))]
        self._ballots = []
        for voter, flag in zip(self._voters, relayed, strict=False):
            ballot = torch.tensor([_maximum(value, self._ballots), flag], dtype=torch.uint8, device="cpu")
            self._ballots.append(voter.start_maximum_(ballot))
        if self.is_slicing and self._has_background_votes and relayed[-1]:
            self._interrupt()
        outcome = partial(_maximum, value, self._ballots)
        self._outcome = outcome
        self._is_decided = False
        self.has_stepped = False
        return lambda: outcome() == _STEPPED

    def allows_slices(self) -> bool:
        """Return the decision for the current exchange. The first call in each is collective."""
        if not self._is_decided:
            self._is_decided = True
            self._count_vote()
            is_unsure = not (self.is_slicing and self._has_background_votes)
            if is_unsure and not self._whole_steps and self._has_any_deviated():
                self._interrupt()
            if not (self.is_slicing or self._whole_steps):
                debug("resume slicing")
                self.is_slicing = True
        return self.is_slicing

    @property
    def passes_left(self) -> int | None:
        """How many more backward passes in this step would still be sliced, or None if this one is not."""
        return max(0, self._usual_passes - self._passes) if self.is_slicing else None

    @property
    def _has_background_votes(self) -> bool:
        return len(self._voters) == len(self._levels)

    def _count_vote(self) -> None:
        if self._outcome is None:
            return
        outcome = self._outcome()
        self._outcome = None
        if outcome == _STEPPED:
            self._usual_passes = max(self._usual_passes, self._passes) if self._accumulates else 1
            self._passes = 1
            self._whole_steps = max(0, self._whole_steps - 1)
            return
        self._passes = 1 if outcome == _DEVIATED else self._passes + 1  # Discarded passes are not usual.
        if outcome == _DEVIATED or 0 < self._usual_passes < self._passes:
            self._interrupt()

    def _interrupt(self) -> None:
        if not self._whole_steps:
            self._pause = min(2 * self._pause, MAX_PAUSE)
        self._whole_steps = max(2, self._pause)  # so that the next step can show whether it deviates too
        debug("pause slicing for %d steps; this rank has deviated: %s", self._whole_steps, self.has_deviated)
        self.is_slicing = False
        self.was_interrupted = True
        self.has_deviated = False

    def _has_any_deviated(self) -> bool:
        flag = self.has_deviated
        debug("vote on whether a step was irregular: %s", flag)
        if self._has_background_votes:
            return votes.start_vote(self._voters, flag)()
        for level in self._levels:
            flag = any(level.gather(flag))
        return flag


def _maximum(value: int, ballots: Sequence[Callable[[], Tensor]]) -> int:
    return value if value == _STEPPED else max([value, *(int(wait()[0]) for wait in ballots)])
