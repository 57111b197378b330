"""Turn the states of workers that took local steps into the one state of a method with identical replicas.

Weights and moments become their means, and counters are the first worker's. Our own entries, such as public copies,
are dropped. `checkpoint/resized.py` explains why the mean of the moments belongs to the mean of the weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy, deepcopy
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decent_opt.communication import Transport
from decent_opt.local_steps.state.optimizer_state import without_own_entries
from decent_opt.local_steps.state.param_groups import STEP
from decent_opt.replica.bucket import MIXABLE
from decent_opt.replica.collectives import average_
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.replica.initial_sync import broadcast_differing_, differing, parameters_of

_COUNTER = "step"  # torch stores it as a floating-point tensor


def has_state_of_local_steps(optimizer: Optimizer) -> bool:
    """Return whether an optimizer takes local steps, or has loaded the state of one that did."""
    return any(STEP in group for group in optimizer.param_groups[:1])


def remove_own_entries(optimizer: Optimizer) -> None:
    """Remove our entries from an optimizer's state and groups."""
    plain = without_own_entries({"state": optimizer.state, "param_groups": optimizer.param_groups})
    optimizer.state.clear()
    optimizer.state.update(plain["state"])
    for group, kept in zip(optimizer.param_groups, plain["param_groups"], strict=True):
        group.clear()
        group.update(kept)


@torch.no_grad()
def average_replicas_(optimizer: Optimizer, transport: Transport, bucket_bytes: int) -> None:
    """Make an optimizer's parameters and state identical on all ranks, which may have loaded their own. Collective."""
    parameters = [p for p in parameters_of(optimizer) if not is_ddp_ignored(p)]
    _fill_missing_state(optimizer, parameters, transport)
    averaged = {f"parameter {index}": p.detach() for index, p in enumerate(parameters) if _is_mixable(p)}
    copied: dict[str, Tensor] = {}
    for index, parameter in enumerate(parameters):
        entries = optimizer.state.get(parameter, {})
        is_quantized = _is_quantized(entries)
        for key, value in entries.items():
            if type(value) is Tensor and not value.is_sparse:
                target = copied if is_quantized or key == _COUNTER else averaged
                target[f"{key} of parameter {index}"] = value
    average_(transport, [averaged[name] for name in differing(transport, averaged)], bucket_bytes)
    broadcast_differing_(transport, copied, bucket_bytes)


def mean_of(states: Sequence[Any]) -> Any:
    """Return the mean of the replicas' nested states. It shares no memory with them."""
    first = states[0]
    if isinstance(first, dict):
        if _COUNTER in first and _is_quantized(first):
            return deepcopy(first)
        mean = copy(first)  # A module's state dict has attributes.
        for key in dict.fromkeys(key for state in states for key in state):
            values = [state[key] for state in states if key in state]  # A worker may never have used a parameter.
            mean[key] = deepcopy(values[0]) if key == _COUNTER else mean_of(values)
        return mean
    if type(first) in (list, tuple):
        return type(first)(mean_of(items) for items in zip(*states, strict=True))
    if not isinstance(first, Tensor):
        return deepcopy(first)
    if not _is_mixable(first) or all(torch.equal(first, other) for other in states[1:]):
        return first.detach().clone()  # `deepcopy` would copy the whole buffer of which it may be a view.
    total = first.detach().to(torch.promote_types(first.dtype, torch.float32), copy=True)
    for other in states[1:]:
        total += other.detach()
    return total.div_(len(states)).to(first.dtype)


def _fill_missing_state(optimizer: Optimizer, parameters: Sequence[Tensor], transport: Transport) -> None:
    """Copy the state of parameters that only some workers have used from the first of those."""
    by_rank = transport.gather([bool(optimizer.state.get(p)) for p in parameters])
    for parameter, has_state in zip(parameters, zip(*by_rank, strict=True), strict=True):
        if all(has_state) or not any(has_state):
            continue
        source = has_state.index(True)
        own = optimizer.state[parameter] if transport.rank == source else {}
        tensors = {key: value for key, value in own.items() if isinstance(value, Tensor)}
        on_cpu = {key: tensor.cpu() for key, tensor in tensors.items()}
        moved = {key for key, tensor in tensors.items() if not tensor.is_cpu}
        entries, moved = transport.gather((own | on_cpu, moved))[source]
        if not has_state[transport.rank]:
            optimizer.state[parameter] = entries | {key: entries[key].to(parameter.device) for key in moved}


def _is_mixable(value: Any) -> bool:
    return type(value) in (Tensor, torch.nn.Parameter) and value.dtype in MIXABLE and not value.is_sparse


def _is_quantized(entries: Mapping[Any, Any]) -> bool:
    """Return whether a parameter's state has codes, which fit only their own worker's scales."""
    return any(isinstance(v, Tensor) and not _is_mixable(v) for key, v in entries.items() if key != _COUNTER)
