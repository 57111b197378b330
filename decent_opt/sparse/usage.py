"""Follow what the script on this rank does with a model's gradients between two exchanges."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count
from weakref import ref

from torch import Tensor
from torch.optim import Optimizer

_clock = count(1)  # orders the exchanges of all models


class GradientUsage:
    """The log of one model.

    Attributes:
        exchanged_at: The time of its latest exchange, or 0.
        has_stepped: Whether an optimizer has stepped since then.
        may_be_cleared: Whether that exchange has ended, and neither a step nor another backward pass has followed.
        may_synchronize: Whether `begin_backward` may wait for a GPU to learn if its gradients are zero.
        has_lost_all: Whether the gradients so far belong to other weights or to another optimizer.
    """

    def __init__(self) -> None:
        self.exchanged_at = 0
        self.has_stepped = False
        self.may_be_cleared = False
        self.may_synchronize = True
        self.has_lost_all = False
        self._stepped_at: dict[Tensor, int] = {}  # for each optimizer's tensor, the exchange that it last applied
        self._discarded: set[int] = set()  # IDs of tensors, since the latest exchange
        self._has_cleared_all = False  # likewise
        self._has_left_some = False  # whether, at the latest step, another optimizer had gradients to apply
        self._owners: dict[ref[Optimizer], set[int]] = {}  # those that have stepped, with the IDs of their tensors
        self._with_state: set[ref[Optimizer]] = set()

    @property
    def has_discarded(self) -> bool:
        """Whether a gradient of the latest exchange was cleared before its step, or belongs to other weights."""
        return bool(self._discarded) or self._has_cleared_all or self.has_lost_all

    @property
    def has_applied_all(self) -> bool:
        """Whether the optimizers have applied the gradients of the latest exchange, and none was cleared before."""
        return self.has_stepped and not (self._discarded or self._has_cleared_all or self._has_left_some)

    @property
    def stepped(self) -> list[Tensor]:
        """The tensors that an optimizer has updated."""
        return [tensor for tensor, exchange in self._stepped_at.items() if exchange]

    def forget_discards(self) -> None:
        """Reset `has_discarded`."""
        self._discarded.clear()
        self._has_cleared_all = False
        self.has_lost_all = False

    def begin_exchange(self) -> None:
        """Note that gradients are being sent."""
        self.has_stepped = False
        self.may_be_cleared = False
        self.exchanged_at = next(_clock)

    def is_pending(self, tensor: Tensor) -> bool:
        """Return whether gradients were exchanged since a tensor's last step."""
        return self._stepped_at.setdefault(tensor, 0) < self.exchanged_at

    def step(self, optimizer: Optimizer, tensors: list[Tensor]) -> None:
        """Note that an optimizer has applied the gradients of these tensors."""
        reference = ref(optimizer)
        if reference not in self._owners:
            self.replace_owner(tensors)
            self._owners[reference] = set(map(id, tensors))
        if optimizer.state:
            self._with_state.add(reference)
        for tensor in tensors:
            self._stepped_at[tensor] = self.exchanged_at
            self._discarded.discard(id(tensor))  # ZeRO-3 clears the gradients that it has copied before it steps.
        # A script whose optimizers take turns may drop the other's gradients without `zero_grad`.
        self._has_left_some = len(self._owners) > 1 and any(
            one.requires_grad and one.grad is not None for one in filter(self.is_pending, self._stepped_at)
        )
        self.has_stepped = True
        self.may_be_cleared = False

    def discard(self, tensors: Iterable[Tensor] | None = None) -> None:
        """Note that the gradients of these tensors, or of all, have been cleared."""
        self._discarded.update(map(id, filter(self.is_pending, list(self._stepped_at) if tensors is None else tensors)))

    def discard_all(self) -> None:
        """Note that no step will apply the gradients so far as they were meant."""
        self._has_cleared_all = self.exchanged_at > 0

    def replace_owner(self, tensors: Iterable[Tensor]) -> None:
        """Note that these tensors have a new optimizer. What is delayed for an earlier one must not reach it."""
        ids = set(map(id, tensors))
        for reference in [one for one, owned in self._owners.items() if not ids.isdisjoint(owned)]:
            del self._owners[reference]
            self._with_state.discard(reference)
            self.lose()

    def check_states(self) -> None:
        """Notice an optimizer whose state the script has cleared, which then starts like a new one."""
        for reference in list(self._with_state):
            if (optimizer := reference()) is not None and not optimizer.state:
                self._with_state.remove(reference)
                self.lose()

    def lose(self) -> None:
        """Note that no gradient so far will be applied."""
        self.has_lost_all = self.exchanged_at > 0

    def begin_backward(self, parameters: Iterable[Tensor]) -> None:
        """Notice gradients that the script has set to None or zero, without `zero_grad`."""
        if not self.may_be_cleared:
            return
        self.may_be_cleared = False
        gradients = (parameter.grad for parameter in parameters)
        shards = [getattr(gradient, "_local_tensor", gradient) for gradient in gradients if gradient is not None]
        is_readable = any(shard.numel() for shard in shards) and (self.may_synchronize or shards[-1].is_cpu)
        if not shards or (is_readable and not any(shard.is_sparse or shard.any() for shard in reversed(shards))):
            self.discard_all()
