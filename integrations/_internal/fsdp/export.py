"""Export the whole weights of an FSDP2 or FSDP1 model, through the cache while decent-opt is active.

With FSDP2, the model or its state dict supplies the names and values. FSDP2's own records only say where the cache may
have the same bytes, so an outdated record costs bandwidth, but cannot change the result.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decent_opt.config import short_repr
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.export_units import Unit, is_wrapper, units_of, whole
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters

_WRAPPED = ("_fsdp_wrapped_module", "_checkpoint_wrapped_module")  # State dicts omit these parts of a name.


class _Entry(NamedTuple):
    """One name of a parameter or buffer.

    Attributes:
        value: Its tensor, or None if it is part of a flat parameter.
        unit, slot: Where FSDP gathers the parameter of this name, if it does.
    """

    name: str
    value: Any
    unit: Unit | None = None
    slot: int = 0
    is_buffer: bool = False

    @property
    def weight(self) -> Hashable:
        """What the names of a tied weight have in common."""
        return (self.unit, self.slot) if self.value is None else id(self.value)


def export_weights(model: nn.Module, keep_float32: Sequence[str] = ()) -> Iterator[tuple[str, Tensor]]:
    """Yield the names and whole weights of an FSDP2 or FSDP1 model, in the dtype of its all-gather. Collective.

        for name, weight in export_weights(model, keep_float32=["*.mlp.gate.weight"]):
            inference_model.get_parameter(name).data.copy_(weight)

    The values are cast as in a forward pass, so only their changes cross the network while decent-opt compresses
    the model. Without decent-opt, or while it is paused, the result is the same. Call this between passes, and consume
    all of it on every rank. It gathers one FSDP unit at a time, and the tensors stay valid.

    Args:
        model: The root of the sharded model. As in `state_dict()`, tied weights appear under each of their names, and
            persistent buffers are included. Unlike there, the model's own state dict hooks do not run.
        keep_float32: Name patterns of the weights that keep the dtype in which they are stored, because the receiver
            does not round them. They cross the network uncompressed.

    Raises:
        ConfigError: If the model is not sharded, or if a pattern matches no name.
    """
    entries = _entries(model)
    return _gather(model, entries, _kept(entries, keep_float32, "keep_float32"))


def export_for_framework(
    model: nn.Module, keep_float32: Sequence[str], only_parameters: bool = False
) -> Iterator[tuple[str, Tensor]]:
    """Run `export_weights` for the option `cached_export`.

    Args:
        only_parameters: Whether to yield the names of `named_parameters()`, which omits buffers and repeated weights.
            Otherwise, the export is the state dict, which with FSDP1 must not be customized.
    """
    entries = _entries(model)
    kept = _kept(entries, keep_float32, "cached_export")
    if only_parameters:
        first: dict[object, _Entry] = {}
        for entry in entries:
            first.setdefault(entry.weight, entry)
        entries = [entry for entry in first.values() if not entry.is_buffer]
    elif groups := fsdp_groups(model):
        items = export_state(model, model.state_dict(), kept)
        device = groups[0].device  # The buffers may be offloaded.
        return ((name, value.to(device) if isinstance(value, Tensor) else value) for name, value in items)
    return _gather(model, entries, kept)


def export_state(model: nn.Module, state: Mapping[str, Any], kept: Container[str]) -> Iterator[tuple[str, Any]]:
    """Yield the items of an FSDP2 model's state dict with whole tensors. Those in `kept` are not cast. Collective."""
    # torch's distributed state dicts omit the wrapper of `torch.compile`.
    slots = {entry.name.replace("_orig_mod.", ""): (entry.unit, entry.slot) for entry in _entries(model)}
    sharded = {name: value.detach() for name, value in state.items() if isinstance(value, DTensor)}
    entries = [_Entry(name, value, *slots.get(name.replace("_orig_mod.", ""), ())) for name, value in sharded.items()]
    weights = _gather(model, entries, kept)
    for name, value in state.items():
        yield next(weights) if name in sharded else (name, value)


def casts_all_weights(model: nn.Module) -> bool:
    """Return whether FSDP2 gathers none of the model's weights in the dtype in which it is stored."""
    parameters = fsdp_parameters(fsdp_groups(model))
    return all(p.mp_policy.param_dtype not in (None, p.sharded_param.dtype) for p in parameters)


def rounding_dtypes(model: nn.Module) -> set[torch.dtype]:
    """Return the dtypes to which an export rounds any of the model's weights."""
    return {dtype for unit in units_of(model) for dtype in unit.rounding_dtypes()}


def has_custom_state_dict(model: nn.Module) -> bool:
    """Return whether any code but torch's takes part in `state_dict()`, which FSDP1 cannot run without gathering."""
    for module in model.modules():
        hooks = [*module._state_dict_pre_hooks.values(), *module._state_dict_hooks.values()]
        if not all(getattr(hook, "__module__", "").startswith("torch.distributed.") for hook in hooks):
            return True
        for name in ("state_dict", "_save_to_state_dict", "get_extra_state"):
            if getattr(getattr(module, name), "__func__", None) is not getattr(nn.Module, name):
                return True
    return False


def _entries(model: nn.Module) -> list[_Entry]:
    """List the model's names in the order of its modules. This does not communicate."""
    units = units_of(model) if isinstance(model, nn.Module) else []
    if not units:
        raise ConfigError(
            f"model must be sharded by fully_shard or FullyShardedDataParallel, got {type(model).__name__}."
        )
    free_gathered(model)  # as in `state_dict()`, because an evaluation leaves the root gathered
    managed: dict[nn.Module, dict[str, tuple[Unit, int]]] = {}
    for unit in units:
        for (module, name), index in unit.places().items():
            managed.setdefault(module, {})[name] = unit, index
    entries = []
    for path, module in model.named_modules(remove_duplicate=False):
        if is_wrapper(module):
            continue
        prefix = "".join(f"{part}." for part in path.split(".") if part and part not in _WRAPPED)
        slots = managed.get(module, {})
        flattened = [name for name, (unit, _) in slots.items() if unit.is_flat]
        entries += [_Entry(prefix + name, None, *slots[name]) for name in flattened]
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            if name not in flattened and name != "_flat_param":
                entries.append(_Entry(prefix + name, parameter, *slots.get(name, ())))
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            if name not in module._non_persistent_buffers_set:
                entries.append(_Entry(prefix + name, buffer, is_buffer=True))
    return entries


def _kept(entries: list[_Entry], patterns: Any, field: str) -> set[str]:
    """Return all names of the weights that match a pattern. A misspelled one would round a weight, so it raises."""
    if isinstance(patterns, str) or not isinstance(patterns, Sequence) or not all(isinstance(p, str) for p in patterns):
        raise ConfigError(f"{field} must be a list of name patterns, got {short_repr(patterns)}.")
    kept = set()
    for pattern in patterns:
        matches = {entry.weight for entry in entries if fnmatchcase(entry.name, pattern)}
        if not matches:
            raise ConfigError(
                f"{field} must have only patterns that match a name of the model, such as {entries[-1].name!r}, got "
                f"{pattern!r}."
            )
        kept |= matches
    return {entry.name for entry in entries if entry.weight in kept}


def _gather(model: nn.Module, entries: list[_Entry], kept: Container[str]) -> Iterator[tuple[str, Tensor]]:
    """Gather each unit when its first name is due, and drop each weight after its last."""
    device = units_of(model)[0].device
    last_use = {entry.weight: entry for entry in entries}
    gathered: dict[Hashable, Tensor] = {}
    for position, entry in enumerate(entries):
        # The buffers of the first all-gather are kept, and training could not use them if they were inference tensors.
        with torch.inference_mode(False), torch.no_grad():
            if entry.unit is None:
                # A buffer may still be on its way to the CPU, and only a copy on the same stream waits for it.
                gathered[entry.weight] = whole(entry.value.to(device))
            elif entry.weight not in gathered:
                # If the names of a tied parameter have different tensors, the later ones wait for another all-gather.
                waiting = [other for other in entries[position:] if other.unit is entry.unit]
                due = {other.slot: other for other in reversed(waiting) if other.weight not in gathered}
                values = {slot: other.value for slot, other in due.items()}
                masters = [slot for slot, other in due.items() if other.name in kept]
                gathered |= {due[slot].weight: weight for slot, weight in entry.unit.gather(values, masters).items()}
        yield entry.name, gathered.pop(entry.weight) if last_use[entry.weight] is entry else gathered[entry.weight]
