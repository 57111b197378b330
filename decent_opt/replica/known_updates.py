"""The optimizers whose update is known: what their learning rate means, and how they decay the weights.

An optimizer's keys do not tell that, so the table lists classes. Only these get scaled steps
(`local_steps/step_scale.py`), and only their rates can be compared with the weights (`config/shares.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from inspect import isfunction
from typing import Any

from torch.optim import Optimizer

from decent_opt.replica.ddp_ignored import is_ddp_ignored

type Group = dict[str, Any]

_ADAM_RMS = 0.2  # the usual RMS of Adam's update at a rate of 1


@dataclass(frozen=True)
class Update:
    """How an optimizer turns gradients into a step.

    Attributes:
        decouples_decay: Returns whether a group's weights shrink by `lr * weight_decay`, unlike with an L2 penalty.
        size: Returns the rate at which Adam's steps are as long as a group's at a rate of 1, given the weights' RMS.
        momentum: If it normalizes a mean of its momentum and the gradient, returns the former's key and its weight.
        normalizes: Whether the length of a step hardly depends on that of the gradient, unlike SGD's.
        compiles_decay: Whether it compiles its step again for each number that `weight_decay` takes.
        is_scalable: Whether `scale_steps` can sample what it normalizes.
    """

    decouples_decay: Callable[[Any, Group], bool] = lambda optimizer, group: False
    size: Callable[[Group, float], float] = lambda group, rms: 1.0
    momentum: Callable[[Group], tuple[str, float]] | None = None
    normalizes: bool = True
    compiles_decay: bool = False
    is_scalable: bool = True


def known_updates(optimizers: Iterable[Optimizer]) -> tuple[dict[Optimizer, Update], list[Optimizer]]:
    """Return the updates of these optimizers or of the ones that they wrap, and the optimizers that remain unknown."""
    updates: dict[Optimizer, Update] = {}
    unknown = []
    for optimizer in map(stepping_optimizer, optimizers):
        members = [optimizer] if known_class(optimizer) else list(_wrapped_by(optimizer))
        known = {one: _update_of(base) for one in members if (base := known_class(one))}
        updates |= known
        if not known or not _parameter_ids([optimizer]) <= _parameter_ids(known):
            unknown.append(optimizer)
    return updates, unknown


def peak_step(optimizers: Collection[Optimizer], rms: float) -> float:
    """Return the rate at which Adam's steps are as long as the longest of theirs, or infinity if that is unknown.

    A peak that a scheduler has declared counts from the start. `rms` is the size of the weights.
    """
    if why_step_is_unknown(optimizers):
        return math.inf
    steps = [
        float(group[name]) * update.size(group, rms)
        for optimizer, update in known_updates(optimizers)[0].items()
        for group in _shared_groups(optimizer)
        for name in ("lr", "initial_lr", "max_lr")
        if group.get(name) is not None
    ]
    return max(steps, default=0.0)


def why_step_is_unknown(optimizers: Collection[Optimizer]) -> str | None:
    """Return why the learning rates do not tell how far these optimizers move the weights, or None if they do."""
    updates, unknown = known_updates(optimizers)
    for optimizer in filter(_shared_groups, [*unknown, *updates]):
        name = type(optimizer).__name__
        if optimizer in unknown:
            return f"the update rule of {name} is unknown"
        if not updates[optimizer].normalizes:
            return f"the step of {name} depends on the size of the gradients"
        if not all(map(uses_rate, _shared_groups(optimizer))):
            return f"{name} sets its own learning rate"
    return None


def stepping_optimizer(optimizer: Any) -> Any:
    """Return the optimizer that performs the step.

    With DeepSpeed, this differs from the optimizer whose parameter groups the worker uses.
    """
    return getattr(optimizer, "stands_for", optimizer)


def known_class(optimizer: Optimizer) -> type[Optimizer] | None:
    """Return the optimizer's class, or the base class, whose `step` is in the table."""
    kind: type = type(optimizer)
    return _known_base(kind)


def uses_rate(group: Group) -> bool:
    """Return whether the update depends on the group's rate. Adafactor with relative steps at most reports it there."""
    return group.get("lr") is not None and not group.get("relative_step")


def _shared_groups(optimizer: Optimizer) -> list[Group]:
    """Leave out the groups that each rank trains alone. An empty one counts, since ZeRO-3 fills it only in a step."""
    return [one for one in optimizer.param_groups if not (one["params"] and all(map(is_ddp_ignored, one["params"])))]


def _muon_size(group: Group, rms: float) -> float:
    """An orthogonal matrix has an RMS of 1 / sqrt(max(rows, columns)), which `adjust_lr_fn` multiplies."""
    if group["adjust_lr_fn"] == "match_rms_adamw":
        return 1.0
    sizes = []
    for parameter in group["params"]:
        rows, columns = getattr(parameter, "whole", parameter).shape[:2]  # Under FSDP2, it steps shards.
        ratio = rows / columns if group["adjust_lr_fn"] == "spectral_unclamped" else max(1, rows / columns)
        sizes.append(math.sqrt(ratio / max(rows, columns)) / _ADAM_RMS)
    return max(sizes, default=1.0)


def _muon_momentum(group: Group) -> tuple[str, float]:
    return "momentum_buffer", group["momentum"] ** (2 if group["nesterov"] else 1)


_SGD = Update(normalizes=False)
_WITH_L2_PENALTY = Update()
_ADAMW = Update(lambda optimizer, group: True)
_ADAM = Update(lambda optimizer, group: group["decoupled_weight_decay"])
_FUSED_ADAM = Update(lambda optimizer, group: optimizer.adam_w_mode)
_LION = replace(_ADAMW, momentum=lambda group: ("exp_avg", float(group["betas"][0])))
_TORCHAO = Update(lambda optimizer, group: optimizer.is_adamw, compiles_decay=True)
_BITSANDBYTES = {
    **dict.fromkeys(("Adam", "AdamW", "PagedAdam", "PagedAdamW"), _ADAMW),
    **dict.fromkeys(("Adagrad", "RMSprop"), _WITH_L2_PENALTY),
    **dict.fromkeys(("Lion", "PagedLion"), replace(_ADAMW, is_scalable=False)),  # Its momentum may have 8 bits.
    "SGD": _SGD,
}
_UPDATES: dict[str, dict[str, Update]] = {
    "torch": {
        **dict.fromkeys(("Adam", "AdamW", "NAdam", "RAdam"), _ADAM),
        **dict.fromkeys(("Adagrad", "Adamax", "SparseAdam"), _WITH_L2_PENALTY),
        "Adafactor": replace(_ADAMW, size=lambda group, rms: rms),
        "Muon": replace(_ADAMW, size=_muon_size, momentum=_muon_momentum),
        "RMSprop": Update(size=lambda group, rms: 1 / (1 - group["momentum"])),
        "SGD": _SGD,
    },
    "transformers": {"Adafactor": replace(_ADAMW, size=lambda group, rms: rms if group["scale_parameter"] else 1.0)},
    "deepspeed": {
        **dict.fromkeys(("FusedAdam", "DeepSpeedCPUAdam"), _FUSED_ADAM),
        **dict.fromkeys(("FusedLion", "DeepSpeedCPULion"), _LION),
    },
    "apex": {"FusedAdam": _FUSED_ADAM, "FusedSGD": _SGD},
    "transformer_engine": {"FusedAdam": _FUSED_ADAM, "FusedSGD": _SGD},
    "lion_pytorch": {"Lion": _LION},
    "bitsandbytes": {name + bits: update for name, update in _BITSANDBYTES.items() for bits in ("", "8bit", "32bit")},
    "torchao": {
        "_AdamW": _TORCHAO,
        **{name + bits: _TORCHAO for name in ("Adam", "AdamW") for bits in ("4bit", "8bit", "Fp8")},
    },
}


def _update_of(base: type) -> Update:
    return _UPDATES[base.__module__.partition(".")[0]][base.__name__]


@cache
def _known_base(kind: type) -> type[Optimizer] | None:
    overridden: set[str] = set()
    for base in kind.__mro__:
        if base.__name__ in _UPDATES.get(base.__module__.partition(".")[0], ()):
            # Its `step` may compute the update in another method, such as `update_step` in bitsandbytes.
            return None if overridden & set(dir(base)) - {*dir(Optimizer), "_init_group"} else base
        overridden.update(name for name, value in vars(base).items() if isfunction(value))
    return None


def _wrapped_by(optimizer: Optimizer) -> Iterator[Optimizer]:
    """Yield the optimizers that a wrapper or a container holds for its own parameters."""
    for value in vars(optimizer).values():
        for one in value if isinstance(value, list | tuple) else [value]:
            if isinstance(one, Optimizer) and _parameter_ids([one]) <= _parameter_ids([optimizer]):
                yield one


def _parameter_ids(optimizers: Iterable[Optimizer]) -> set[int]:
    return {id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
