"""The rule that `sparse` and `cpd` share: where a preset sends whole gradients, Muon gets 4 bits instead of 2.

Muon raises all singular values of an update to about 1. The weak directions, in which the quantizer's noise outweighs
the gradient, then move the weights as far as the strong ones.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable
from weakref import WeakSet

from torch.optim import Optimizer

from decent_opt._patching import once
from decent_opt.config.presets import LOW_BITS, MUON_BITS
from decent_opt.monitoring.optimizer_events import Order, members_of, subscribe

_muons: WeakSet[Optimizer] = WeakSet()


def bits_for(optimizers: Iterable[Optimizer]) -> int:
    """Return the bits of a preset's whole gradients for these optimizers, which may be containers or wrappers."""
    pending = list(optimizers)
    for optimizer in pending:
        if is_muon(optimizer):
            return MUON_BITS
        pending += [member for member in members_of(optimizer) if member not in pending]
    return LOW_BITS


def is_muon(optimizer: Optimizer) -> bool:
    """Return whether an optimizer is any library's Muon. They share only the name, and a mistake costs only bytes."""
    is_named = any("muon" in base.__name__.lower() for base in type(optimizer).__mro__)
    return is_named or any(group.get("use_muon") for group in optimizer.param_groups)


@once
def follow_new_muons() -> None:
    """Pass every optimizer that is created from now on to `note_if_muon`."""
    subscribe("create", Order.METHOD, note_if_muon)


def note_if_muon(optimizer: Optimizer) -> None:
    """Remember a Muon, for `sparse`, whose first exchange precedes any step."""
    if is_muon(optimizer):
        _muons.add(optimizer)


def any_muon_exists() -> bool:
    """Return whether a Muon that was noted is still alive."""
    if _muons:
        gc.collect()  # One that is left over from an earlier trial must not make the result depend on timing.
    return bool(_muons)
