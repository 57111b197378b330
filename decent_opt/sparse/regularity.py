"""Count, on one rank, the regular steps of a model with replicas. `look.py` combines the ranks' counts.

A step is regular if it has one exchange, whose gradients an optimizer applies without a new edit (`edits.py`) and the
script then clears. An outlier that the script skips does not end a series of them.

Nothing can foresee that a script will discard a gradient of the usual size. If that was sliced, the ranks drop what is
delayed before any of it arrives, and require a series of twice the length from then on.
"""

from __future__ import annotations

SHORTEST_SERIES = 2
LONGEST_SERIES = 32


class Regularity:
    """The count of one model.

    Attributes:
        exchange: The number of the current exchange.
        restarts: How often the optimizer or the weights have been replaced.
        discards: How many sliced exchanges no step has applied.
        has_looked: Whether the current exchange has had a look.
        has_sliced, has_outlier: Whether it has sliced any matrix, and whether it was an outlier.
    """

    def __init__(self) -> None:
        self.exchange = 0
        self.restarts = 0
        self.discards = 0
        self.has_looked = False
        self.has_sliced = False
        self.has_outlier = False
        self._series = 0
        self._required = SHORTEST_SERIES
        self._may_have_discarded = False

    @property
    def is_regular(self) -> bool:
        """Whether the series is long enough for slices."""
        return self._series >= self._required

    def begin_exchange(self, was_applied: bool) -> None:
        """Count the previous exchange, given whether a step has applied all of its gradients."""
        self.exchange += 1
        if was_applied:
            self._series += 1
        elif not self.has_outlier:
            self._series = 0
            if self.has_sliced:
                self._may_have_discarded = True
                self._required = min(2 * self._required, LONGEST_SERIES)
        self.has_looked = False
        self.has_sliced = False
        self.has_outlier = False

    def note_gradients(self, are_running_sums: bool) -> None:
        """Note whether the current exchange's gradients still include those of the previous one."""
        if are_running_sums:
            self._series = 0
        else:
            self.discards += self._may_have_discarded
        self._may_have_discarded = False

    def restart(self) -> None:
        """Begin a new run."""
        self.restarts += 1
        self._series = 0
