"""The keys that decent_opt stores in `optimizer.state[param]`, next to the base optimizer's own.

These keys are part of the checkpoint format and never change. `param_groups.py` lists the keys in the parameter groups.

Per-parameter tensors (`OF_ROUNDS`) have the parameter's shape and at least float32 precision:

    Key                    Present                 Contents
    ---------------------  ----------------------  ---------------------------------------------------------------------
    decent_remainder       16-bit parameters       The parameter's float32 value minus its 16-bit value.
    decent_x_prev          outer momentum          x_prev, the parameter after the last round (`outer_momentum.py`).
    decent_outer_momentum  outer momentum          v, the outer momentum buffer.
    decent_correction      overlapped PD-SGDM      The pending correction of the round in flight, if the state is saved
                                                   before that round is applied.
    decent_public_copy     CPD-SGDM                xhat, this worker's public copy.
    decent_pull            CPD-SGDM                The consensus term z = sum_j w_kj (xhat_j - xhat_k).

`LocalAdamW` adds decent_own_square, decent_own_level, decent_mean_level and decent_floor, which `optim/local_adamw.py`
defines. `_upgrades.py` lists the keys that only earlier releases wrote.

`OwnState` creates per-parameter entries at the first step, together with the base optimizer's state. PyTorch optimizers
initialize a parameter's state only if `len(state[param]) == 0`, so decent_opt's entries are hidden while the base
optimizer steps a parameter for the first time.

An embedding may gain rows during training: the script replaces the parameter with a larger one, then moves and enlarges
its state entries. decent_opt's entries are then removed and recreated, as for a newly unfrozen parameter.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.local_steps.state import outer_momentum
from decent_opt.local_steps.state.param_groups import without_ours
from decent_opt.local_steps.state.replica import OWN_PREFIX
from decent_opt.replica.bucket import flatten

REMAINDER = OWN_PREFIX + "remainder"
CORRECTION = OWN_PREFIX + "correction"
COPY = OWN_PREFIX + "public_copy"
CONSENSUS_TERM = OWN_PREFIX + "pull"
BLOCKS = OWN_PREFIX + "blocks"  # beside "state" and "param_groups": `BlockAllReduce.state_dict()`
OF_ROUNDS = frozenset([REMAINDER, CORRECTION, COPY, CONSENSUS_TERM, outer_momentum.X_PREV, outer_momentum.VELOCITY])
_NOTHING = nullcontext()
_handed_over: WeakIdKeyDictionary = WeakIdKeyDictionary()


class HasState(Protocol):
    """An object with `state_dict` and `load_state_dict`, such as a scheduler, a sampler or a DDP hook's state."""

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state_dict: dict[str, Any], /) -> object: ...


class OwnState:
    """Creates decent_opt's per-parameter state entries and hides them while the base optimizer must not see them.

    Args:
        keys: the entries that the algorithm keeps for each parameter: none, or `COPY` and `CONSENSUS_TERM`.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, keys: Collection[str] = ()) -> None:
        self.optimizer = optimizer
        self._keys = keys
        self._made_for: WeakIdKeyDictionary = WeakIdKeyDictionary()  # parameter -> its shape at that time

    def know(self, parameters: Iterable[Tensor]) -> None:
        """Record that the current entries of these parameters were created or loaded for them."""
        for parameter in parameters:
            self._made_for[parameter] = parameter.shape

    def fit(self, trainable: dict[str, Tensor]) -> None:
        """Remove entries that were created for another parameter, or for another shape, dtype or memory order."""
        for parameter in trainable.values():
            entries = self.optimizer.state.get(parameter, {})
            ours = OF_ROUNDS & entries.keys()
            known = self._made_for.get(parameter) == parameter.shape
            if ours and not (known and all(_fits(entries[key], key, parameter) for key in ours)):
                for key in ours:
                    del entries[key]
                if not entries:
                    del self.optimizer.state[parameter]
                continue
            if COPY in ours and parameter.dtype.itemsize == 2 and REMAINDER not in ours:
                entries[REMAINDER] = like(parameter, torch.float32)  # the parameter had a wider dtype until now
        self.know(trainable.values())

    def create(self, parameters: Iterable[Tensor], with_outer_momentum: bool) -> None:
        """Create the missing entries, with x_prev = x, v = 0, remainder = 0, xhat = x and z = 0."""
        state = self.optimizer.state
        for parameter in parameters:
            if parameter.dtype.itemsize == 2 and REMAINDER not in state.get(parameter, {}):
                state[parameter][REMAINDER] = like(parameter, torch.float32)
            if with_outer_momentum and outer_momentum.X_PREV not in state.get(parameter, {}):
                outer_momentum.create(state[parameter], parameter)
            if COPY in self._keys and COPY not in state.get(parameter, {}):
                wide = torch.promote_types(parameter.dtype, torch.float32)
                state[parameter][COPY] = like(parameter, wide).copy_(parameter.detach())
                state[parameter][CONSENSUS_TERM] = like(parameter, wide)
                if (remainder := state[parameter].get(REMAINDER)) is not None:
                    state[parameter][COPY].add_(remainder)

    def hidden(self) -> AbstractContextManager[None]:
        """Return a context that hides decent_opt's entries for parameters that have no base optimizer state yet."""
        bare = [p for p, entries in self.optimizer.state.items() if _is_bare(entries)]
        return self._hide(bare) if bare else _NOTHING

    @contextmanager
    def _hide(self, bare: list[Tensor]) -> Iterator[None]:
        hidden = {parameter: self.optimizer.state.pop(parameter) for parameter in bare}
        try:
            yield
        finally:
            for parameter, entries in hidden.items():
                self.optimizer.state[parameter].update(entries)

    def remainders(self, tensors: Sequence[Tensor]) -> list[Tensor | None]:
        """Return each tensor's remainder, or None for a tensor that is not a 16-bit parameter."""
        # Unlike `state[tensor]`, `get` never creates an entry.
        return [self.optimizer.state.get(tensor, {}).get(REMAINDER) for tensor in tensors]

    def put_corrections(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Create a zeroed entry for each parameter's pending correction and return the entries."""
        for parameter in parameters:
            compute_dtype = torch.promote_types(parameter.dtype, torch.float32)
            self.optimizer.state[parameter][CORRECTION] = like(parameter, compute_dtype)
        return [self.optimizer.state[p][CORRECTION] for p in parameters]

    def take_corrections(self) -> dict[Tensor, Tensor]:
        """Remove all stored pending corrections from the state and return them by parameter."""
        state = self.optimizer.state
        found = {p: entries.pop(CORRECTION) for p, entries in state.items() if CORRECTION in entries}
        for parameter in found:
            if not state[parameter]:
                del state[parameter]
        return found


def like(parameter: Tensor, dtype: torch.dtype) -> Tensor:
    """Return zeros with the parameter's shape, in the memory order that its bucket uses."""
    if flatten(parameter)[1]:
        return torch.zeros(parameter.shape, dtype=dtype, device=parameter.device)
    return torch.zeros_like(parameter, dtype=dtype)


def for_base(state_dict: dict[str, Any]) -> dict[str, Any]:
    """Return a state dict that the base optimizer can load, without the tensors that `restore_own_entries` adds.

    torch would cast them to the parameter's dtype, with a warning. Parameters that have only decent_opt's entries are
    omitted, because Adam reads `step` for every parameter that has any state, even one that has never had a gradient.
    """
    state = {
        index: {key: value for key, value in entries.items() if not _is_own_tensor(key, value)}
        for index, entries in state_dict["state"].items()
        if not _is_bare(entries)
    }
    return {**state_dict, "state": state}


def _is_own_tensor(key: object, value: object) -> bool:
    return str(key).startswith(OWN_PREFIX) and isinstance(value, Tensor)


def apart_from_base(base: torch.optim.Optimizer) -> tuple[torch.optim.Optimizer, dict[Tensor, dict[str, Any]]]:
    """Split an optimizer for copying or pickling into one that PyTorch can restore and the entries to add afterward.

    The entries that are split off are those that `for_base` omits from a state dict.
    """
    bare = {p: entries for p, entries in base.state.items() if _is_bare(entries)}
    # SGD reads no state on restore, and without momentum it has only decent_opt's entries.
    if not bare or isinstance(base, torch.optim.SGD):
        return base, {}
    other = object.__new__(type(base))
    rest = defaultdict(dict, {p: entries for p, entries in base.state.items() if p not in bare})
    other.__dict__.update(base.__dict__, state=rest)
    return other, bare


def hand_over(tensor: Tensor) -> Tensor:
    """Mark a tensor that nobody else uses, so that `restore_own_entries` need not copy it, and return it."""
    _handed_over[tensor] = True
    return tensor


def restore_own_entries(optimizer: torch.optim.Optimizer, state_dict: dict[str, Any]) -> None:
    """Add decent_opt's tensors, in their saved dtype, after the base optimizer has loaded `for_base(state_dict)`.

    This also gives all entries, including the base optimizer's, the parameter's memory order (such as channels_last),
    which a checkpoint does not preserve.
    """
    saved = (index for group in state_dict["param_groups"] for index in group["params"])
    live = (parameter for group in optimizer.param_groups for parameter in group["params"])
    for index, parameter in zip(saved, live, strict=True):
        for key, value in state_dict["state"].get(index, {}).items():
            entries = optimizer.state[parameter]
            if _is_own_tensor(key, value):
                entries[key] = value.detach().to(parameter.device, copy=not _handed_over.pop(value, False))
            entry: Any = entries.get(key)
            dense = type(entry) is Tensor and not entry.is_sparse and entry.device == parameter.device
            if dense and entry.shape == parameter.shape and not parameter.is_contiguous():
                entries[key] = like(parameter, entry.dtype).copy_(entry)


def without_own_entries(state_dict: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a state dict without decent_opt's entries."""
    state = {
        index: {k: v for k, v in entries.items() if not str(k).startswith(OWN_PREFIX)}
        for index, entries in state_dict["state"].items()
    }
    groups = [without_ours(group) for group in state_dict["param_groups"]]
    others = {key: value for key, value in state_dict.items() if key != BLOCKS}
    return {**others, "state": {i: e for i, e in state.items() if e}, "param_groups": groups}


def _fits(entry: Tensor, key: str, parameter: Tensor) -> bool:
    """Return whether a state entry has the shape, dtype, device and memory order that `like` would give it."""
    if key == REMAINDER and parameter.dtype.itemsize != 2:
        return False
    compute_dtype = torch.promote_types(parameter.dtype, torch.float32)
    if (entry.shape, entry.dtype, entry.device) != (parameter.shape, compute_dtype, parameter.device):
        return False
    order = sorted(_memory_order(parameter)) if flatten(parameter)[1] else _memory_order(parameter)
    if key in (outer_momentum.X_PREV, outer_momentum.VELOCITY):
        return True
    return _memory_order(entry) == order and not flatten(entry)[1]


def _memory_order(tensor: Tensor) -> list[int]:
    """Return a tensor's dimensions in memory order, outermost first, omitting those of size 1."""
    dims = [d for d in range(tensor.dim()) if tensor.shape[d] > 1]
    return sorted(dims, key=tensor.stride, reverse=True)


def _is_bare(entries: dict[str, Any]) -> bool:
    """Return whether a parameter's state is non-empty and holds only decent_opt's entries."""
    return bool(entries) and all(str(key).startswith(OWN_PREFIX) for key in entries)
