"""Which entries of an optimizer's state are positions, that is, points like the parameters, and not moments.

Moments begin at 0; a position begins at the parameter's values. This file tries the optimizer out, on a small copy. It
moves one such entry in the middle of a run, and looks at what is different at the end:

    steering     the parameters: Schedule-Free's z, Lookahead's slow weights, float32 masters. Rounds that mixed the
                 parameters alone would be undone, or would let the workers drift apart.
    following    the entry, but not the parameters: a running mean of the weights.
    neither      nothing: SAM's way back within a step.

An entry that no step changes is where training began, as Prodigy's p0, and is left as it is.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from inspect import signature
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, NamedTuple

import torch
from torch import Tensor

_STEPS = 24  # Lookahead goes back after 5 to 10
_KNOWN = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)  # they have none, and need no trial
_NEAR = 0.2  # of the parameter's norm
_PLAIN = (int, float, complex, str, bytes, type(None), type, torch.dtype, torch.device, torch.Size, BuiltinFunctionType)


class WeightLikeState(NamedTuple):
    """Names of entries in the state.

    Attributes:
        steering: mixed whenever the parameters are.
        following: part of the result, and averaged with it.
        recomputed: does a step compute the parameters from something else than their present values? Then what a round
            did to them is lost: from the sum of all gradients (FTRL, MADGRAD), or from copies outside of the state.
    """

    steering: tuple[str, ...] = ()
    following: tuple[str, ...] = ()
    recomputed: bool = False


def find_weight_like(optimizer: torch.optim.Optimizer) -> WeightLikeState | None:
    """Try the optimizer out; None if that cannot be done, for example because it holds more than its parameters."""
    if type(optimizer) in _KNOWN:
        return WeightLikeState()
    devices = {p.device for group in optimizer.param_groups for p in group["params"] if p.device.type == "cuda"}
    for begun in (False, True):  # a step may need the state that the constructor has made, as Lookahead's does
        try:
            with torch.random.fork_rng(devices=devices), torch.no_grad():
                return _find(optimizer, begun)
        except Exception:  # anything: unknown code, on parameters that it was not made for
            continue
    return None


def _find(optimizer: torch.optim.Optimizer, begun: bool) -> WeightLikeState:
    plain, steering, following = _Trial(optimizer, begun), list[str](), list[str]()
    positions = list(filter(plain.moves, plain.positions))
    if positions:
        # A moment of few elements may be parallel to the parameter by chance, but not to its negative as well.
        mirrored = _Trial(optimizer, begun, side=-1).positions
        positions = [key for key in positions if key in mirrored]
    for key in positions:
        other = _Trial(optimizer, begun, moved=key)
        if other.differs(plain):
            steering.append(key)
        elif other.differs(plain, key):
            following.append(key)
    return WeightLikeState(tuple(steering), tuple(following), recomputed=not steering and not plain.keeps_changes())


class _Trial:
    """Some steps of a small copy, always with the same gradients.

    Args:
        moved: an entry to which 1 is added half-way.
        side: 1 or -1, a factor for the parameters' initial values.

    Attributes:
        positions: entries that began at the parameters' values.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, begun: bool, moved: str | None = None, side: int = 1) -> None:
        self._draw, self._side = torch.Generator().manual_seed(0), side
        self._copy = copy = SmallCopy(self._small, begun).of(optimizer)
        self._parameters = [p for group in copy.param_groups for p in group["params"]]
        # Not torch.manual_seed, which would also seed devices that `fork_rng` does not restore.
        torch.random.default_generator.manual_seed(0)
        for device in {p.device for p in self._parameters if p.is_cuda}:
            torch.cuda.default_generators[device.index].manual_seed(0)
        self._begins = dict[str, list[Tensor]]()
        self.positions: list[str] = []
        getattr(copy, "train", lambda: None)()  # Schedule-Free's optimizers refuse to step before it
        self._look()
        for step in range(_STEPS):
            self._step()
            self._look()
            for entry, _ in self._entries(moved) if moved is not None and step == _STEPS // 2 else ():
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

    def _look(self) -> None:
        for key in sorted(self._keys() - self._begins.keys()):
            entries = self._entries(key)
            self._begins[key] = [entry.clone() for entry, _ in entries]
            if _parallel(entries):
                self.positions.append(key)

    def moves(self, key: str) -> bool:
        """Has it changed since it appeared?"""
        return not _equal([entry for entry, _ in self._entries(key)], self._begins[key])

    def differs(self, other: _Trial, key: str | None = None) -> bool:
        """Has it ended with other parameters than the other trial, or with another entry?"""
        if key is None:
            return not _equal(self._parameters, other._parameters)
        return not _equal([e for e, _ in self._entries(key)], [e for e, _ in other._entries(key)])

    def keeps_changes(self) -> bool:
        """Do steps go on from the parameters' present values, as a round has left them?"""
        before, moves = [p.clone() for p in self._parameters], [self._random(p) for p in self._parameters]
        for parameter, move in zip(self._parameters, moves, strict=True):
            parameter.add_(move)
        for _ in range(_STEPS // 2):
            self._step()
        pairs = [(p - b, move) for p, b, move in zip(self._parameters, before, moves, strict=True)]
        return sum(_dot(now, move) for now, move in pairs) > 0.5 * sum(_dot(move, move) for _, move in pairs)

    def _keys(self) -> set[str]:
        return {
            str(key) for p in self._parameters for key, value in self._copy.state.get(p, {}).items() if fits(value, p)
        }

    def _entries(self, key: str) -> list[tuple[Tensor, Tensor]]:
        found = ((self._copy.state.get(p, {}).get(key), p) for p in self._parameters)
        return [(value, p) for value, p in found if fits(value, p)]

    def _small(self, parameter: Tensor) -> torch.nn.Parameter:
        """A small parameter of as many dimensions, with values far from 0, where moments begin."""
        like = parameter.new_empty([min(size, 4) for size in parameter.shape])
        values = self._random(like)
        return torch.nn.Parameter(self._side * (values + 3 * values.sgn()))

    def _random(self, like: Tensor) -> Tensor:
        return torch.randn(like.shape, generator=self._draw).to(like)


def _parallel(entries: list[tuple[Tensor, Tensor]]) -> bool:
    """Is the entry parallel to the parameter? It may be shorter, as a running mean that began at 0."""
    lengths = sum(_dot(e, e) for e, _ in entries) * sum(_dot(p, p) for _, p in entries)
    return sum(_dot(e, p) for e, p in entries) > 0.95 * lengths**0.5


def _dot(one: Tensor, other: Tensor) -> float:
    wide = torch.promote_types(one.dtype, torch.float32)
    return float((one.to(wide) * other.to(wide).conj()).sum().real)


def _equal(ones: list[Tensor], others: list[Tensor]) -> bool:
    return all(torch.equal(one, other) for one, other in zip(ones, others, strict=True))


class SmallCopy:
    """Copies an optimizer, with few and small parameters. The copy shares nothing with it that could change.

    Args:
        small: makes a small parameter from one of the optimizer's. One stands for all of its kind.
        begun: does the copy have a state like the optimizer's?

    Raises:
        TypeError: the optimizer holds something whose copy might do more than compute.
    """

    def __init__(self, small: Callable[[Tensor], Tensor], begun: bool) -> None:
        self._small, self._begun = small, begun
        self._known: dict[int, tuple[Any, Any]] = {}  # id -> (original, held so that the id stays its own, copy)

    def of(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Copy this optimizer, and those that it holds."""
        kind = type(optimizer)
        if hasattr(kind, "__del__"):
            raise TypeError("what it holds outside is released with the copy")
        copy: torch.optim.Optimizer = object.__new__(kind)
        groups, state = optimizer.param_groups, optimizer.state
        self._know(optimizer, copy)
        if id(groups) not in self._known:
            self._know(groups, self._groups(groups))
        if id(state) not in self._known:
            self._know(state, defaultdict(dict, self._entries(state) if self._begun else {}))
        # Without torch's hooks, and without the `step` that a scheduler has set on the instance: it steps the original.
        own = {k: v for k, v in vars(optimizer).items() if not k.startswith("_optimizer_") and k != "step"}
        rest = {name: self._copied(value) for name, value in own.items()}
        copy.__setstate__({"defaults": dict(optimizer.defaults), **rest})
        return copy

    def _know(self, original: Any, copy: Any) -> None:
        self._known[id(original)] = original, copy

    def _groups(self, groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
        seen, copies = set(), []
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
                    self._know(one, its_copy)
                self._know(group["params"], small)
                copy = {name: self._copied(value) for name, value in options.items()} | {"params": small}
                if "lr" in copy:  # a schedule may begin at 0
                    copy["lr"] = copy["lr"] * 0 + 0.01
                self._know(group, copy)
                copies.append(copy)
        return copies

    def _entries(self, state: dict[Tensor, dict[str, Any]]) -> dict[Tensor, dict[str, Any]]:
        pairs = defaultdict[str, list[tuple[Tensor, Tensor]]](list)
        for parameter, entries in state.items():
            for key, value in entries.items():
                if fits(value, parameter):
                    pairs[key].append((value, parameter))
        places = {key for key, of_key in pairs.items() if near(of_key)}
        found = {}
        for parameter in state:
            if id(parameter) in self._known:
                small = self._copied(parameter)
                found[small] = {
                    key: small.clone() * (key in places) if key in pairs else self._copied(value)
                    for key, value in state[parameter].items()
                }
        return found

    def _copied(self, value: Any) -> Any:
        if id(value) in self._known:
            return self._known[id(value)][1]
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
        raise TypeError(f"{type(value).__name__} may do more than compute")


def fits(value: Any, parameter: Tensor) -> bool:
    """Is this entry of the state a floating-point tensor of the parameter's shape?"""
    numbers = isinstance(value, Tensor) and (value.is_floating_point() or value.is_complex())
    return numbers and value.shape == parameter.shape


@torch.no_grad()
def near(entries: Iterable[tuple[Tensor, Tensor]]) -> bool:
    """Is an entry close to the parameter's values? Given as (entry, parameter) for all parameters that have it."""
    apart = [(float((e - p).norm()), float(p.norm())) for e, p in entries]
    return sum(a for a, _ in apart) < _NEAR * sum(size for _, size in apart)
