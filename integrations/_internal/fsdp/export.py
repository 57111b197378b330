"""Export the whole weights of an FSDP2 or FSDP1 model through the all-gather of its forward pass.

That all-gather goes through the cache while decent-opt is active, and is the framework's own otherwise. So nothing here
depends on an attachment. `full_tensor()` and `summon_full_params` would send all master weights instead.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decent_opt.config import short_repr
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.export_units import Place, Unit, is_wrapper, units_of, whole
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters

_WRAPPED = ("_fsdp_wrapped_module", "_checkpoint_wrapped_module")  # State dicts omit these parts of a name.


class _Entry(NamedTuple):
    """One name of a parameter or buffer.

    Attributes:
        unit: The unit that gathers it, or None if FSDP does not manage it.
        key: Its index in that unit, or else the tensor's ID.
    """

    name: str
    place: Place
    unit: Unit | None
    key: int
    is_buffer: bool = False

    @property
    def weight(self) -> tuple[Unit | None, int]:
        """What the names of a tied weight have in common."""
        return self.unit, self.key


def export_weights(model: nn.Module, keep_float32: Sequence[str] = ()) -> Iterator[tuple[str, Tensor]]:
    """Yield the names and whole weights of an FSDP2 or FSDP1 model, in the dtype of its all-gather. Collective.

        for name, weight in export_weights(model, keep_float32=["*.mlp.gate.weight"]):
            inference_model.get_parameter(name).data.copy_(weight)

    The values are those that a forward pass sees, so only their changes cross the network while decent-opt compresses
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
    return _gather(entries, _kept(entries, keep_float32, "keep_float32"))


def export_for_framework(
    model: nn.Module, keep_float32: Sequence[str], only_parameters: bool = False
) -> Iterator[tuple[str, Tensor]]:
    """Run `export_weights` for the option `cached_export`.

    Args:
        only_parameters: Whether to yield the names of `named_parameters()`, which omits buffers and repeated weights.
    """
    entries = _entries(model)
    kept = _kept(entries, keep_float32, "cached_export")
    if only_parameters:
        first: dict[object, _Entry] = {}
        for entry in entries:
            first.setdefault(entry.weight, entry)
        entries = [entry for entry in first.values() if not entry.is_buffer]
    return _gather(entries, kept)


def export_stored_weights(model: nn.Module) -> Iterator[tuple[str, Tensor]] | None:
    """Return an export with exactly the values of an FSDP2 model's state dict, or None if all weights are cast."""
    entries = _entries(model)
    groups = fsdp_groups(model)
    cast = {
        id(p.sharded_param)
        for p in fsdp_parameters(groups)
        if p.mp_policy.param_dtype not in (None, p.sharded_param.dtype)
    }
    for group in groups:
        group.reshard()
    kept = {entry.weight for entry in entries if entry.unit is None or id(getattr(*entry.place)) in cast}
    if has_state_dict_hooks(model) or all(entry.weight in kept for entry in entries):
        return None
    return _gather(entries, kept)


def rounding_dtypes(model: nn.Module) -> set[torch.dtype]:
    """Return the dtypes to which an export rounds any of the model's weights."""
    return {dtype for unit in units_of(model) for dtype in unit.rounding_dtypes()}


def has_state_dict_hooks(model: nn.Module) -> bool:
    """Return whether any module makes its state dict differ from its parameters and buffers."""
    methods = ("state_dict", "_save_to_state_dict", "get_extra_state")
    return any(
        module._state_dict_hooks or any(getattr(type(module), name) is not getattr(nn.Module, name) for name in methods)
        for module in model.modules()
        if not is_wrapper(module)
    )


def _entries(model: nn.Module) -> list[_Entry]:
    """List the model's names in the order of its modules. This does not communicate."""
    units = units_of(model) if isinstance(model, nn.Module) else []
    if not units:
        raise ConfigError(
            f"model must be sharded by fully_shard or FullyShardedDataParallel, got {type(model).__name__}."
        )
    managed: dict[nn.Module, dict[str, tuple[Unit, int]]] = {}
    for unit in units:
        for (module, name), index in unit.places().items():
            managed.setdefault(module, {})[name] = unit, index
    entries = []
    for path, module in model.named_modules(remove_duplicate=False):
        if is_wrapper(module):
            continue
        prefix = "".join(f"{part}." for part in path.split(".") if part and part not in _WRAPPED)
        sharded = managed.get(module, {})
        entries += [_Entry(prefix + name, (module, name), *source) for name, source in sharded.items()]
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            if name not in sharded and name != "_flat_param":
                entries.append(_Entry(prefix + name, (module, name), None, id(parameter)))
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            if name not in module._non_persistent_buffers_set:
                entries.append(_Entry(prefix + name, (module, name), None, id(buffer), is_buffer=True))
    return entries


def _kept(entries: list[_Entry], patterns: Any, field: str) -> set[tuple[Unit | None, int]]:
    """Return the weights that match a pattern. A misspelled one would silently round a weight, so it raises."""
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
    return kept


def _gather(entries: list[_Entry], kept: set[tuple[Unit | None, int]]) -> Iterator[tuple[str, Tensor]]:
    """Gather each unit when its first name is due, and drop each weight after its last."""
    device = next(entry.unit.device for entry in entries if entry.unit is not None)
    last_use = {entry.weight: entry for entry in entries}
    gathered: dict[tuple[Unit | None, int], Tensor] = {}
    for entry in entries:
        # FSDP keeps the buffers of its first all-gather, which training could not use if they were inference tensors.
        with torch.inference_mode(False), torch.no_grad():
            if entry.unit is None:
                # A buffer may still be on its way to the CPU, and only a copy on the same stream waits for it.
                gathered[entry.weight] = whole(getattr(*entry.place).to(device))
            elif entry.weight not in gathered:
                masters = sorted(key for unit, key in kept if unit is entry.unit)
                gathered |= {(entry.unit, key): weight for key, weight in enumerate(entry.unit.gather(masters))}
        yield entry.name, gathered.pop(entry.weight) if last_use[entry.weight] is entry else gathered[entry.weight]
