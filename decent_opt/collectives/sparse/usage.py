"""Follow what a script does with a model's gradients between two exchanges, and keep the carry consistent with it.

    its optimizers step                 commit the carry
    it discards all gradients           roll the carry back
    it discards only some               drop the carry, which cannot tell them apart

A script that makes the carry lose gradients in many steps, such as a GAN in one module, gets whole gradients instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import count

from torch import Tensor

from decent_opt.collectives.sparse.carry import Carry

CHECK_EVERY = 32  # steps, after checks at 4, 8 and 16. Each costs a round trip.
_clock = count(1)  # orders the exchanges of all models


class GradientUsage:
    """The log of one model.

    Attributes:
        exchanged_at: The time of its latest exchange, or 0.
        has_stepped: Whether an optimizer has stepped since then.
        is_irregular: Whether the ranks have agreed that the carry loses gradients too often.
    """

    def __init__(self, carry: Carry, period: int) -> None:
        self.exchanged_at = 0
        self.has_stepped = False
        self.is_irregular = False
        self._carry = carry
        self._period = period
        self._stepped_at: dict[Tensor, int] = {}  # for each optimizer's tensor, the exchange that it last applied
        self._discarded: set[int] = set()  # IDs of tensors, since the latest exchange
        self._has_lost = False  # likewise
        self._has_rolled_back = False  # since the latest step
        self._lossy_steps: set[int] = set()  # since the latest check
        self._checked_step = 0

    def is_pending(self, tensor: Tensor) -> bool:
        """Return whether gradients were exchanged since a tensor's last step."""
        return self._stepped_at.setdefault(tensor, 0) < self.exchanged_at

    def step(self, tensors: Iterable[Tensor]) -> None:
        """Note that an optimizer has applied the gradients of these tensors."""
        for tensor in tensors:
            self._stepped_at[tensor] = self.exchanged_at
            self._discarded.discard(id(tensor))  # ZeRO-3 clears the gradients that it has copied before it steps.
        self.has_stepped = True

    def discard(self, tensors: Iterable[Tensor] | None = None) -> None:
        """Note that the gradients of these tensors, or of all, have been cleared."""
        self._discarded.update(map(id, filter(self.is_pending, list(self._stepped_at) if tensors is None else tensors)))

    def lose(self) -> None:
        """Note that the carry belongs to other weights."""
        self._has_lost = True

    def begin_exchange(self, step: int) -> None:
        """Apply to the carry what has happened since the previous exchange."""
        if self._discarded and not (self.has_stepped or self._has_lost) and self._has_discarded_all():
            self._carry.roll_back()
            if self._period > 2 or self._has_rolled_back:
                self._lossy_steps.add(step)
            self._has_rolled_back = True
        elif self._discarded or self._has_lost:
            self._carry.drop()
            self._lossy_steps.add(step)
        elif self.has_stepped:
            self._carry.commit()
            self._has_rolled_back = False
        self._discarded.clear()
        self.has_stepped = False
        self._has_lost = False
        self.exchanged_at = next(_clock)

    def check(self, step: int, on_any_rank: Callable[[bool], bool]) -> None:
        """Update `is_irregular` if that is due. Collective."""
        steps = step - self._checked_step
        if steps >= min(max(4, self._checked_step), CHECK_EVERY):
            self.is_irregular = on_any_rank(len(self._lossy_steps) > max(1, steps // 8))
            self._lossy_steps.clear()
            self._checked_step = step

    def _has_discarded_all(self) -> bool:
        return all(id(tensor) in self._discarded for tensor in self._stepped_at if tensor.requires_grad)
