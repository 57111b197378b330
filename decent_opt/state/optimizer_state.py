"""Our entries in `optimizer.state[param]`, beside the base optimizer's own.

    decent_x_prev, decent_outer_momentum     outer momentum (outer.py)
    decent_remainder                         of a 16-bit parameter, the difference to its float32 value
    decent_correction                        of a round in flight, if the state is saved before it is applied
    decent_public_copy, decent_pull          CPD-SGDM: xhat, and z = sum_j w_kj (xhat_j - xhat_k). With a common
                                             model: C, and late_k while that is saved
    decent_drift                             with a common model, SGD and `momentum_pull`, from the first round on: u
    decent_owed, decent_second_moments       with a common model, in the first parameter's state while that is saved:
                                             the owner's residuals; the last round's messages about second moments
    decent_owner_momentum                    there too: the owner's momentum, cut as its residuals
    decent_owed_places                       there too: (place, elements) of the buckets in `decent_owed`, if they are
                                             not the owned ones: before all parts had a turn, or after freezing
    decent_idle                              there too: the buckets in which the next round pulls no first moment
    decent_gradient_norm                     of the first parameter that is clipped: the last norm (clipping.py)

They are made at the first step, together with the base's state. Torch's optimizers make theirs for a parameter if
`len(state[param]) == 0`, so ours are hidden while the base steps a parameter for the first time.

An embedding may get more rows while it trains: a program replaces the parameter by a longer one, and moves its entries,
which it makes longer as well. Ours are then removed and made again, as for a parameter that was frozen until now.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.buckets.bucket import flatten
from decent_opt.state import outer_momentum
from decent_opt.state.param_groups import without_ours
from decent_opt.state.replica import OWN_PREFIX

REMAINDER = OWN_PREFIX + "remainder"
CORRECTION = OWN_PREFIX + "correction"
COPY = OWN_PREFIX + "public_copy"
CONSENSUS_TERM = OWN_PREFIX + "pull"
PENDING_CORRECTION = CONSENSUS_TERM  # 1-bit sync stores it under the same key
DRIFT = OWN_PREFIX + "drift"
RESIDUALS = OWN_PREFIX + "owed"
VELOCITIES = OWN_PREFIX + "owner_momentum"
RESIDUAL_BUCKETS = OWN_PREFIX + "owed_places"
MOMENTS = OWN_PREFIX + "second_moments"
IDLE = OWN_PREFIX + "idle"
NORM = OWN_PREFIX + "gradient_norm"
OF_ROUNDS = frozenset(
    [REMAINDER, CORRECTION, COPY, CONSENSUS_TERM, DRIFT, outer_momentum.X_PREV, outer_momentum.VELOCITY]
)
OF_BUCKETS = frozenset([RESIDUALS, VELOCITIES, RESIDUAL_BUCKETS, MOMENTS, IDLE])
# From these earlier releases computed Adam's second moment, which is saved beside them and is all that a run needs.
RETIRED = frozenset(OWN_PREFIX + name for name in ("squares", "own_squares", "heard"))
_NOTHING = nullcontext()


class OwnState:
    """Creates our entries and hides them where the base must not see them yet; `public_copies`: CPD-SGDM's, too."""

    def __init__(self, optimizer: torch.optim.Optimizer, keys: Collection[str] = ()) -> None:
        self.optimizer = optimizer
        self._keys = keys
        self._made_for: WeakIdKeyDictionary = WeakIdKeyDictionary()  # parameter -> the shape that it had then

    def know(self, parameters: Iterable[Tensor]) -> None:
        """Note that the present entries of these parameters were made for them, or loaded."""
        for parameter in parameters:
            self._made_for[parameter] = parameter.shape

    def fit(self, trainable: dict[str, Tensor]) -> None:
        """Remove entries that were made for another parameter, or for one of another shape, dtype or memory order."""
        for parameter in trainable.values():
            entries = self.optimizer.state.get(parameter, {})
            for key in RETIRED:
                entries.pop(key, None)
            ours = OF_ROUNDS & entries.keys()
            known = self._made_for.get(parameter) == parameter.shape
            if ours and not (known and all(_fits(entries[key], key, parameter) for key in ours)):
                for key in ours:
                    del entries[key]
                if not entries:
                    del self.optimizer.state[parameter]
                continue
            if COPY in ours and parameter.dtype.itemsize == 2 and REMAINDER not in ours:
                entries[REMAINDER] = like(parameter, torch.float32)  # the parameter had more bits until now
            if COPY in ours and CONSENSUS_TERM in self._keys and CONSENSUS_TERM not in ours:
                entries[CONSENSUS_TERM] = like(parameter, entries[COPY].dtype)  # there was a common model until now
        self.know(trainable.values())

    def create(self, parameters: Iterable[Tensor], with_outer_momentum: bool) -> None:
        """Make the entries that are missing: x_prev = x, v = 0, remainder = 0; xhat = x, z = 0."""
        state = self.optimizer.state
        for parameter in parameters:
            if parameter.dtype.itemsize == 2 and REMAINDER not in state.get(parameter, {}):
                state[parameter][REMAINDER] = like(parameter, torch.float32)
            if with_outer_momentum and outer_momentum.X_PREV not in state.get(parameter, {}):
                outer_momentum.create(state[parameter], parameter)
            if COPY in self._keys and COPY not in state.get(parameter, {}):
                wide = torch.promote_types(parameter.dtype, torch.float32)
                state[parameter][COPY] = like(parameter, wide).copy_(parameter.detach())
                if CONSENSUS_TERM in self._keys:
                    state[parameter][CONSENSUS_TERM] = like(parameter, wide)
                if (remainder := state[parameter].get(REMAINDER)) is not None:
                    state[parameter][COPY].add_(remainder)

    def hidden(self) -> AbstractContextManager[None]:
        """Hide our entries, while the base steps, of parameters for which it has none of its own."""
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
        """The remainder of each tensor; None for 32-bit parameters and for what is no parameter."""
        # `get` with a default never makes an entry, unlike `state[tensor]`.
        return [self.optimizer.state.get(tensor, {}).get(REMAINDER) for tensor in tensors]

    def put_corrections(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Make an entry for the correction of each parameter."""
        for parameter in parameters:
            wide = torch.promote_types(parameter.dtype, torch.float32)
            self.optimizer.state[parameter][CORRECTION] = like(parameter, wide)
        return [self.optimizer.state[p][CORRECTION] for p in parameters]

    def take_corrections(self) -> dict[Tensor, Tensor]:
        """Parameter -> correction, of all that are stored; they are removed."""
        state = self.optimizer.state
        found = {p: entries.pop(CORRECTION) for p, entries in state.items() if CORRECTION in entries}
        for parameter in found:
            if not state[parameter]:
                del state[parameter]
        return found


def like(parameter: Tensor, dtype: torch.dtype) -> Tensor:
    """Zeros of the parameter's shape, in the memory order of its bucket."""
    if flatten(parameter)[1]:
        return torch.zeros(parameter.shape, dtype=dtype, device=parameter.device)
    return torch.zeros_like(parameter, dtype=dtype)


def _fits(entry: Tensor, key: str, parameter: Tensor) -> bool:
    """Does it have the shape, dtype, device and memory order that `like` gives it?"""
    if key == REMAINDER and parameter.dtype.itemsize != 2:
        return False
    wide = torch.promote_types(parameter.dtype, torch.float32)
    if (entry.shape, entry.dtype, entry.device) != (parameter.shape, wide, parameter.device):
        return False
    order = sorted(_order(parameter)) if flatten(parameter)[1] else _order(parameter)
    return key in (outer_momentum.X_PREV, outer_momentum.VELOCITY) or (_order(entry) == order and not flatten(entry)[1])


def _order(tensor: Tensor) -> list[int]:
    """The dimensions in memory order, from the outermost on, without those of size 1."""
    dims = [d for d in range(tensor.dim()) if tensor.shape[d] > 1]
    return sorted(dims, key=tensor.stride, reverse=True)


def for_base(state_dict: dict[str, Any]) -> dict[str, Any]:
    """What the base may load: Adam reads `step` of every parameter that has entries, also of one without a gradient."""
    return {**state_dict, "state": {index: own for index, own in state_dict["state"].items() if not _is_bare(own)}}


def apart_from_base(base: torch.optim.Optimizer) -> tuple[torch.optim.Optimizer, dict[Tensor, dict[str, Any]]]:
    """The same for copying and pickling: a base that torch can restore, and the entries to add afterwards."""
    bare = {p: entries for p, entries in base.state.items() if _is_bare(entries)}
    if not bare or isinstance(base, torch.optim.SGD):  # which reads none, and without momentum has ours alone
        return base, {}
    other = object.__new__(type(base))
    rest = defaultdict(dict, {p: entries for p, entries in base.state.items() if p not in bare})
    other.__dict__.update(base.__dict__, state=rest)
    return other, bare


def restore_own_entries(optimizer: torch.optim.Optimizer, state_dict: dict[str, Any]) -> None:
    """Call it after `load_state_dict`, where torch has cast our entries to the parameter's dtype; they are wider.

    Ours and the base's get the parameter's memory order back, such as channels_last, which a checkpoint does not keep.
    """
    saved = (index for group in state_dict["param_groups"] for index in group["params"])
    live = (parameter for group in optimizer.param_groups for parameter in group["params"])
    for index, parameter in zip(saved, live, strict=True):
        for key, value in state_dict["state"].get(index, {}).items():
            entries = optimizer.state[parameter]
            if str(key).startswith(OWN_PREFIX) and isinstance(value, Tensor):
                entries[key] = value.detach().to(parameter.device, copy=True)
            entry: Any = entries.get(key)
            dense = type(entry) is Tensor and not entry.is_sparse and entry.device == parameter.device
            if dense and entry.shape == parameter.shape and not parameter.is_contiguous():
                entries[key] = like(parameter, entry.dtype).copy_(entry)


def without_own_entries(state_dict: dict[str, Any]) -> dict[str, Any]:
    """A copy of a state dict in which nothing of ours is left."""
    state = {
        index: {k: v for k, v in entries.items() if not str(k).startswith(OWN_PREFIX)}
        for index, entries in state_dict["state"].items()
    }
    groups = [without_ours(group) for group in state_dict["param_groups"]]
    return {**state_dict, "state": {i: e for i, e in state.items() if e}, "param_groups": groups}


def _is_bare(entries: dict[str, Any]) -> bool:
    return bool(entries) and all(str(key).startswith(OWN_PREFIX) for key in entries)
