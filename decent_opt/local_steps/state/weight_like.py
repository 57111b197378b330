"""Detection of weight-like state: optimizer state that holds points in parameter space instead of moments.

Moments start at 0, whereas weight-like state starts at the parameter's values. This module probes a small copy of the
optimizer. It perturbs one weight-like entry in the middle of a run and classifies it by what differs at the end:

    steering     The parameters differ. Examples are Schedule-Free's z, Lookahead's slow weights and float32 master
                 weights. A round that mixed only the parameters would be undone, or would let the workers drift apart.
    following    The entry differs, but the parameters do not. An example is a running average of the weights. An
                 entry that equals the parameters after a step counts too: ASGD starts averaging only at step `t0`.
    neither      Nothing differs. An example is the copy from which SAM restores the weights within a step.

An entry that no step changes, such as Prodigy's p0, records where training started and is left untouched.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt._signatures import signature

_STEPS = 24  # steps per trial; Lookahead resets to its slow weights every 5 to 10 steps
_KNOWN = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)  # these have no weight-like state and need no probe
_NEAR = 0.2  # an entry within this fraction of the parameters' norm counts as close to them
_MIN_COSINE = 0.95  # above this cosine similarity, an entry counts as parallel to the parameters
_MIN_RETAINED = 0.5  # steps preserve a change to the parameters if more than this fraction of it remains
_MAX_DIM_SIZE = 4  # keeps the parameters of a trial small
_INITIAL_OFFSET = 3  # keeps a trial's initial parameters far from 0, where moments start
_TRIAL_LR = 0.01  # replaces the optimizer's learning rate, since a schedule may start at 0
_PLAIN = (int, float, complex, str, bytes, type(None), type, torch.dtype, torch.device, torch.Size, BuiltinFunctionType)


class WeightLikeState(NamedTuple):
    """The keys of an optimizer's weight-like state.

    Attributes:
        steering: The keys that are mixed whenever the parameters are.
        following: The keys that are part of the training result and are averaged with it.
        recomputed: Whether a step computes the parameters from something other than their current values, such as the
            sum of all gradients (FTRL, MADGRAD) or copies kept outside the state. If so, a round's update is lost.
    """

    steering: tuple[str, ...] = ()
    following: tuple[str, ...] = ()
    recomputed: bool = False


def find_weight_like(optimizer: torch.optim.Optimizer) -> WeightLikeState | None:
    """Probe an optimizer for weight-like state.

    Returns:
        The result, or None if the optimizer cannot be probed, for example because it holds more than its parameters.
    """
    if type(optimizer) in _KNOWN:
        return WeightLikeState()
    devices = {p.device for group in optimizer.param_groups for p in group["params"] if p.device.type == "cuda"}
    for begun in (False, True):  # a step may need state that the constructor created, as in Lookahead
        try:
            with torch.random.fork_rng(devices=devices), torch.no_grad():
                return _find(optimizer, begun)
        except Exception:  # unknown code may raise anything on parameters that it was not designed for
            continue
    return None


class SmallCopy:
    """Copies an optimizer with a few small parameters. The copy shares no mutable objects with the original.

    Args:
        small: A function that makes a small parameter from one of the optimizer's. One small parameter represents all
            parameters of its kind.
        begun: Whether the copy gets state modeled on the original's, instead of an empty state.

    Raises:
        TypeError: If the optimizer holds an object whose copy might have side effects.
    """

    def __init__(self, small: Callable[[Tensor], Tensor], begun: bool) -> None:
        self._small = small
        self._begun = begun
        # Maps id(original) to (original, copy). The original is kept alive so that its id is not reused.
        self._memo: dict[int, tuple[Any, Any]] = {}

    def of(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Copy an optimizer and any optimizers that it wraps."""
        kind = type(optimizer)
        if hasattr(kind, "__del__"):
            raise TypeError("deleting a copy would release the optimizer's external resources")
        copy: torch.optim.Optimizer = object.__new__(kind)
        groups = optimizer.param_groups
        state = optimizer.state
        self._remember(optimizer, copy)
        if id(groups) not in self._memo:
            self._remember(groups, self._groups(groups))
        if id(state) not in self._memo:
            self._remember(state, defaultdict(dict, self._entries(state) if self._begun else {}))
        # Omit PyTorch's hooks, and the `step` that a scheduler sets on the instance, which would step the original.
        own = {k: v for k, v in vars(optimizer).items() if not k.startswith("_optimizer_") and k != "step"}
        rest = {name: self._copied(value) for name, value in own.items()}
        # `__setstate__` makes the whole class run hooks, which fails in a wrapper that has skipped torch's constructor.
        restore = copy.__setstate__ if hasattr(optimizer, "_optimizer_step_pre_hooks") else vars(copy).update
        restore({"defaults": dict(optimizer.defaults), **rest})
        return copy

    def _remember(self, original: Any, copy: Any) -> None:
        self._memo[id(original)] = original, copy

    def _groups(self, groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
        seen = set()
        copies = []
        for group in groups:
            options = {name: value for name, value in group.items() if name != "params"}
            chosen = []
            for parameter in group["params"]:
                switches = [(name, value) for name, value in options.items() if isinstance(value, bool | str)]
                if (kind := (parameter.dim(), parameter.dtype, parameter.device, *switches)) not in seen:
                    seen.add(kind)
                    chosen.append(parameter)
            if chosen:
                small = [self._small(parameter) for parameter in chosen]
                for one, its_copy in zip(chosen, small, strict=True):
                    self._remember(one, its_copy)
                self._remember(group["params"], small)
                copy = {name: self._copied(value) for name, value in options.items()}
                copy["params"] = small
                if "lr" in copy:
                    copy["lr"] = copy["lr"] * 0 + _TRIAL_LR  # a tensor stays a tensor
                self._remember(group, copy)
                copies.append(copy)
        return copies

    def _entries(self, state: dict[Tensor, dict[str, Any]]) -> dict[Tensor, dict[str, Any]]:
        pairs = defaultdict[str, list[tuple[Tensor, Tensor]]](list)
        for parameter, entries in state.items():
            for key, value in entries.items():
                if fits(value, parameter):
                    pairs[key].append((value, parameter))
        weight_like_keys = {key for key, of_key in pairs.items() if near(of_key)}
        found = {}
        for parameter in state:
            if id(parameter) in self._memo:
                small = self._copied(parameter)
                found[small] = {
                    key: small.clone() * (key in weight_like_keys) if key in pairs else self._copied(value)
                    for key, value in state[parameter].items()
                }
        return found

    def _copied(self, value: Any) -> Any:
        if id(value) in self._memo:
            return self._memo[id(value)][1]
        if isinstance(value, _PLAIN) or (isinstance(value, FunctionType) and value.__closure__ is None):
            return value
        if isinstance(value, torch.optim.Optimizer):
            return self.of(value)
        if isinstance(value, MethodType):
            return MethodType(value.__func__, self._copied(value.__self__))
        if isinstance(value, Tensor) and value.numel() == 1 and not value.requires_grad:
            return value.clone()
        if isinstance(value, defaultdict) and not value:
            return defaultdict(value.default_factory)
        if type(value) is dict:
            return {self._copied(key): self._copied(one) for key, one in value.items()}
        if type(value) in (list, tuple, set):
            return type(value)(map(self._copied, value))
        raise TypeError(f"{type(value).__name__} may have side effects")


def fits(value: Any, parameter: Tensor) -> bool:
    """Return whether a state entry is a floating-point or complex tensor with the parameter's shape."""
    numbers = isinstance(value, Tensor) and (value.is_floating_point() or value.is_complex())
    return numbers and value.shape == parameter.shape


@torch.no_grad()
def near(entries: Iterable[tuple[Tensor, Tensor]]) -> bool:
    """Return whether a state entry is close to the parameters' values.

    Args:
        entries: One (entry, parameter) pair for each parameter that has the entry.
    """
    norms = [(float((e - p).norm()), float(p.norm())) for e, p in entries]
    return sum(a for a, _ in norms) < _NEAR * sum(size for _, size in norms)


def _find(optimizer: torch.optim.Optimizer, begun: bool) -> WeightLikeState:
    plain = _Trial(optimizer, begun)
    steering = list[str]()
    following = list[str]()
    candidates = list(filter(plain.moves, plain.candidates))
    if candidates:
        # A moment with few elements may be parallel to the parameter by chance, but not also to its negative.
        mirrored = _Trial(optimizer, begun, side=-1).candidates
        candidates = [key for key in candidates if key in mirrored]
    for key in candidates:
        other = _Trial(optimizer, begun, moved=key)
        if other.differs(plain):
            steering.append(key)
        elif other.differs(plain, key) or plain.equals_parameters(key):
            following.append(key)
    return WeightLikeState(tuple(steering), tuple(following), recomputed=not steering and not plain.keeps_changes())


class _Trial:
    """A short run of a small copy of an optimizer, with the same gradients in every trial.

    Args:
        optimizer: The optimizer to copy.
        begun: Whether the copy starts with state modeled on the original's.
        moved: The key of an entry to perturb by adding 1 halfway through the run.
        side: The factor for the parameters' initial values, 1 or -1.

    Attributes:
        candidates: The keys of the entries that started at the parameters' values.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, begun: bool, moved: str | None = None, side: int = 1) -> None:
        self._generator = torch.Generator().manual_seed(0)
        self._side = side
        copy = SmallCopy(self._small, begun).of(optimizer)
        self._copy = copy
        self._parameters = [p for group in copy.param_groups for p in group["params"]]
        # Avoid torch.manual_seed, which would also seed devices that `fork_rng` does not restore.
        torch.random.default_generator.manual_seed(0)
        for device in {p.device for p in self._parameters if p.is_cuda}:
            torch.cuda.default_generators[device.index].manual_seed(0)
        self._initial_values = dict[str, list[Tensor]]()
        self.candidates: list[str] = []
        getattr(copy, "train", lambda: None)()  # Schedule-Free optimizers refuse to step before `train()`
        self._record_new_entries()
        for step in range(_STEPS):
            self._step()
            self._record_new_entries()
            if moved is not None and step == _STEPS // 2:
                for entry, _ in self._entries(moved):
                    entry.add_(1.0)

    def _step(self) -> None:
        gradients = [self._random(p) for p in self._parameters]

        def closure() -> Tensor:
            for parameter, gradient in zip(self._parameters, gradients, strict=True):
                parameter.grad = gradient.clone()
            return torch.zeros(())

        closure()
        step: Any = type(self._copy).step
        step(self._copy, *([closure] if len(signature(step).parameters) > 1 else []))

    def _record_new_entries(self) -> None:
        """Record the initial values of new state entries, and which of them are parallel to the parameters."""
        for key in sorted(self._keys() - self._initial_values.keys()):
            entries = self._entries(key)
            self._initial_values[key] = [entry.clone() for entry, _ in entries]
            if _parallel(entries):
                self.candidates.append(key)

    def moves(self, key: str) -> bool:
        """Return whether a state entry has changed since it first appeared."""
        return not _equal([entry for entry, _ in self._entries(key)], self._initial_values[key])

    def equals_parameters(self, key: str) -> bool:
        """Return whether a state entry is a copy of the updated parameters."""
        return all(torch.allclose(entry, parameter) for entry, parameter in self._entries(key))

    def differs(self, other: _Trial, key: str | None = None) -> bool:
        """Return whether two trials ended with different parameters or, if `key` is given, different entries."""
        if key is None:
            return not _equal(self._parameters, other._parameters)
        return not _equal([e for e, _ in self._entries(key)], [e for e, _ in other._entries(key)])

    def keeps_changes(self) -> bool:
        """Return whether steps continue from the parameters' current values, so that a round's update persists."""
        before = [p.clone() for p in self._parameters]
        moves = [self._random(p) for p in self._parameters]
        for parameter, move in zip(self._parameters, moves, strict=True):
            parameter.add_(move)
        for _ in range(_STEPS // 2):
            self._step()
        pairs = [(p - b, move) for p, b, move in zip(self._parameters, before, moves, strict=True)]
        return sum(_dot(now, move) for now, move in pairs) > _MIN_RETAINED * sum(_dot(move, move) for _, move in pairs)

    def _keys(self) -> set[str]:
        return {
            str(key) for p in self._parameters for key, value in self._copy.state.get(p, {}).items() if fits(value, p)
        }

    def _entries(self, key: str) -> list[tuple[Tensor, Tensor]]:
        found = ((self._copy.state.get(p, {}).get(key), p) for p in self._parameters)
        return [(value, p) for value, p in found if fits(value, p)]

    def _small(self, parameter: Tensor) -> torch.nn.Parameter:
        """Return a small parameter with the same number of dimensions and values far from 0, where moments start."""
        like = parameter.new_empty([min(size, _MAX_DIM_SIZE) for size in parameter.shape])
        values = self._random(like)
        return torch.nn.Parameter(self._side * (values + _INITIAL_OFFSET * values.sgn()))

    def _random(self, like: Tensor) -> Tensor:
        return torch.randn(like.shape, generator=self._generator).to(like)


def _parallel(entries: list[tuple[Tensor, Tensor]]) -> bool:
    """Return whether a state entry is parallel to the parameters.

    Its norm may be smaller, as that of a running average that started at 0 is.
    """
    lengths = sum(_dot(e, e) for e, _ in entries) * sum(_dot(p, p) for _, p in entries)
    return sum(_dot(e, p) for e, p in entries) > _MIN_COSINE * lengths**0.5


def _dot(one: Tensor, other: Tensor) -> float:
    compute_dtype = torch.promote_types(one.dtype, torch.float32)
    return float((one.to(compute_dtype) * other.to(compute_dtype).conj()).sum().real)


def _equal(ones: list[Tensor], others: list[Tensor]) -> bool:
    return all(torch.equal(one, other) for one, other in zip(ones, others, strict=True))
