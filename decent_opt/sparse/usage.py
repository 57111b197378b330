"""Follow what the script on this rank does with a model's gradients between two exchanges."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from functools import partial
from itertools import count
from weakref import ref

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from decent_opt._compile import untraced

_clock = count(1)  # orders the exchanges of all models


class GradientUsage:
    """The log of one model.

    Attributes:
        exchanged_at: The time of its latest exchange, or 0.
        has_stepped: Whether an optimizer has stepped since then.
        may_be_cleared: Whether that exchange has ended, and neither a step nor another backward pass has followed.
        may_synchronize: Whether `begin_backward` may wait for a GPU to learn if its gradients are zero.
    """

    def __init__(self) -> None:
        self.exchanged_at = 0
        self.has_stepped = False
        self.may_be_cleared = False
        self.may_synchronize = True
        self._has_run_backward = True  # since the last exchange ended, or there is no hook that could tell
        self._stepped_at: dict[Tensor, int] = {}  # for each optimizer's tensor, the exchange that it last applied
        self._discarded: set[int] = set()  # IDs of tensors, since the latest exchange
        self._has_cleared_all = False  # likewise
        self._has_lost_all = False  # likewise
        self._hooks: dict[nn.Parameter, RemovableHandle] = {}

    @property
    def has_discarded(self) -> bool:
        """Whether a gradient of the latest exchange was cleared before its step, or belongs to other weights."""
        return bool(self._discarded) or self._has_cleared_all or self._has_lost_all

    @property
    def has_skipped(self) -> bool:
        """Whether all gradients since the last step were cleared, and the weights are still those of that step."""
        trained = (tensor for tensor in self._stepped_at if tensor.requires_grad)
        are_cleared = self._has_cleared_all or self._discarded.issuperset(map(id, trained))
        return are_cleared and not (self._has_lost_all or self.has_stepped)

    def forget_discards(self) -> None:
        """Reset `has_discarded`."""
        self._discarded.clear()
        self._has_cleared_all = False
        self._has_lost_all = False

    def begin_exchange(self) -> None:
        """Note that gradients are being sent. A rank that has joined sends only zeros, which it cannot discard."""
        if self._has_run_backward:
            self.has_stepped = False
            self.may_be_cleared = False
            self.exchanged_at = next(_clock)

    def end_exchange(self) -> None:
        """Note that all gradients of an exchange have been sent."""
        self._has_run_backward = not self._hooks

    def is_pending(self, tensor: Tensor) -> bool:
        """Return whether gradients were exchanged since a tensor's last step."""
        return self._stepped_at.setdefault(tensor, 0) < self.exchanged_at

    def step(self, tensors: Iterable[Tensor]) -> None:
        """Note that an optimizer has applied the gradients of these tensors."""
        for tensor in tensors:
            self._stepped_at[tensor] = self.exchanged_at
            self._discarded.discard(id(tensor))  # ZeRO-3 clears the gradients that it has copied before it steps.
        self.has_stepped = True
        self.may_be_cleared = False

    def discard(self, tensors: Iterable[Tensor] | None = None) -> None:
        """Note that the gradients of these tensors, or of all, have been cleared."""
        self._discarded.update(map(id, filter(self.is_pending, list(self._stepped_at) if tensors is None else tensors)))

    def lose(self) -> None:
        """Note that no gradient so far will be applied."""
        self._has_lost_all = self.exchanged_at > 0

    def begin_backward(self, parameters: Iterable[Tensor]) -> None:
        """Notice gradients that the script has set to None or zero, without `zero_grad`."""
        self._has_run_backward = True
        if not self.may_be_cleared:
            return
        self.may_be_cleared = False
        gradients = (parameter.grad for parameter in parameters)
        shards = [getattr(gradient, "_local_tensor", gradient) for gradient in gradients if gradient is not None]
        is_readable = any(shard.numel() for shard in shards) and (self.may_synchronize or shards[-1].is_cpu)
        if not shards or (is_readable and not any(shard.is_sparse or shard.any() for shard in reversed(shards))):
            self._has_cleared_all = self.exchanged_at > 0

    def watch(self, keys: Iterable[Hashable]) -> None:
        """Let the keys that are parameters call `begin_backward`, which a replica's engine does not report."""
        for key in keys:
            if type(key) is nn.Parameter and key.requires_grad and key not in self._hooks:
                self._hooks[key] = key.register_hook(partial(_before_accumulation, ref(self)))

    def close(self) -> None:
        """Remove the hooks of `watch`."""
        while self._hooks:
            self._hooks.popitem()[1].remove()


@untraced
def _before_accumulation(reference: ref[GradientUsage], _: Tensor) -> None:
    if (usage := reference()) is not None:
        usage.begin_backward(usage._hooks)
