"""This worker's replica of the model: the parameters that an optimizer steps, each once.

Which optimizer's rounds mix a parameter, where a model has several optimizers that share some.

An encoder that actor and critic share may be in both optimizers. One of them mixes it, and the others only step it;
otherwise it would be exchanged several times in a step. The one that was made last mixes it, until another one has
taken two steps in a row without it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from itertools import chain, count
from typing import cast
from weakref import WeakMethod, ref

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt.buckets.bucket import check_mixable
from decent_opt.communication import Transport
from decent_opt.errors import ConfigError
from decent_opt.state.ddp_ignored import ddp_ignored_tensors, is_ddp_ignored
from decent_opt.state.param_groups import KEEPERS
from decent_opt.state.weight_like import WeightLikeState, find_weight_like, fits, near

_mixers: WeakIdKeyDictionary = WeakIdKeyDictionary()
_turns = count()


def mixer_of(parameter: Tensor) -> Mixer | None:
    """The optimizer whose rounds mix this parameter; None if there is none."""
    mixer = _mixers.get(parameter)
    return None if mixer is None else mixer()


class Mixer:
    """An optimizer with rounds of its own."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer
        self._shared: dict[int, Tensor] = {}
        self._last_turn = next(_turns)
        self._read: Callable[[], Callable[[], object] | None] = lambda: None

    def claim(self) -> None:
        """From here on its rounds mix its parameters."""
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                other = mixer_of(parameter)
                if other is not None and other is not self:
                    self._shared[id(parameter)] = other._shared[id(parameter)] = parameter
                _mixers[parameter] = ref(self)

    def release(self) -> None:
        """Its rounds have ended."""
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                if mixer_of(parameter) is self:
                    del _mixers[parameter]

    def wait_with(self, wait: Callable[[], object]) -> None:
        """`wait`, a method, returns when the parameters may change."""
        self._read = WeakMethod(wait)

    def wait_for_mixers(self) -> None:
        """Call it before a step: wait for other optimizers' rounds that still read shared parameters."""
        for mixer in {mixer_of(parameter) for parameter in self._shared.values()} - {self, None}:
            if mixer is not None and (wait := mixer._read()) is not None:
                wait()

    def take_turn(self) -> None:
        """Call it after a step, the same one on all workers: decide which optimizer mixes shared parameters."""
        for parameter in self._shared.values():
            mixer = mixer_of(parameter)
            if mixer is None or mixer._last_turn < self._last_turn:
                _mixers[parameter] = ref(self)
        self._last_turn = next(_turns)

    def mixes(self, parameter: Tensor) -> bool:
        """Is it this optimizer's rounds that mix the parameter?"""
        return id(parameter) not in self._shared or mixer_of(parameter) is self


OWN_PREFIX = "decent_"  # our entries in optimizer.state[param] and in param_groups start with this

logger = logging.getLogger(__name__)

WEIGHT_LIKE_STATE: dict[str, tuple[str, ...]] = {}
"""Optimizer class -> entries of its state that are mixed like the parameters. `positions.py` finds them. If it is wrong
or cannot tell, set them before the optimizer is wrapped: `WEIGHT_LIKE_STATE["MyOptimizer"] = ("z",)`."""


class Replica(Mixer):
    """The parameters of an optimizer's groups. They are read again at every round, so that (un)freezing takes effect.

    Parameters that each worker has for itself (`left_alone.py`) are only stepped.

    Args:
        optimizer: the base optimizer.
        model: names the parameters; else the groups' `param_names` do, else their index.

    Attributes:
        place: which part of a larger model this one is, as claims.
        positions: entries of the state that are mixed with the parameters.
        recomputed: does the optimizer undo what rounds do to the parameters alone?
        on_change: called with the trainable parameters when these, or the memory of one, have changed.
        keeps: does this rank step and mix a parameter? With `shard_state` another one of its host may.
        earlier_steps: those that the optimizer had taken before this run, where it counts on an accelerator.
    """

    earlier_steps = 0.0

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module | None = None) -> None:
        super().__init__(optimizer)
        ddp_ignored_tensors(model)  # marks tensors that the model only names
        self.place = place_in_model(model)
        self._names = {id(p): name for name, p in model.named_parameters()} if model is not None else {}
        self._given: WeakIdKeyDictionary = WeakIdKeyDictionary()  # were given a gradient by hand, on this worker
        self._by_hand: WeakIdKeyDictionary = WeakIdKeyDictionary()  # on any worker, after `agree`
        self._calls = 0
        self._trainable: dict[str, Tensor] = {}
        self._looks: list[object] = []
        self._seen: list[Tensor] = []  # held, so that no other tensor gets one of their ids
        self.on_change: Callable[[dict[str, Tensor]], None] = lambda trainable: None
        self.keeps: Callable[[Tensor], bool] = lambda parameter: True
        self.stepping = getattr(optimizer, "optimizers", [optimizer])  # several of one model are joined
        self.kind = " and ".join(type(one).__name__ for one in self.stepping)
        found = [weight_like_state_of(one) for one in self.stepping]
        self.weight_like = [entry for weight_like in found if weight_like is not None for entry in weight_like.steering]
        self._following = [entry for weight_like in found if weight_like is not None for entry in weight_like.following]
        self.recomputed = any(weight_like is not None and weight_like.recomputed for weight_like in found)
        self._unsure = None in found
        self.claim()

    @property
    def device(self) -> torch.device:
        """Where the parameters are."""
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                device: torch.device = parameter.device
                return device
        raise ConfigError("optimizer: allowed is one with parameters, on every rank, got none in any group")

    def check_not_empty(self) -> None:
        """Raise `ConfigError` if there is nothing to mix."""
        if not self.parameters():
            raise ConfigError(
                f"optimizer: allowed is one of parameters that the workers have in common, got those on {self.device} "
                "that DDP leaves to each worker; step it without decent_opt"
            )

    def note_gradients(self) -> None:
        """Call it before a step: one that needs no gradient but was given one is stepped; `agree` tells the others."""
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                if not parameter.requires_grad and parameter.grad is not None:
                    self._given[parameter] = True

    def agree(self, transport: Transport, now: bool = False) -> None:
        """Mix from here on what any worker has given a gradient by hand; collective.

        All workers have to mix the same list, so they ask each other: in the calls 1, 2, 4, 8 ..., or with `now`, after
        which the count begins again.
        """
        self._calls = 0 if now else self._calls + 1
        if now or self._calls.bit_count() == 1:
            named = {name: p for name, p in self.every_parameter().items() if not is_ddp_ignored(p)}
            known = [name for name, p in named.items() if p in self._given or p in self._by_hand]
            for name in chain(*cast("list[list[str]]", transport.gather(known))):
                self._by_hand[named[name]] = True

    def is_stepped(self, parameter: Tensor) -> bool:
        """Does the optimizer step it, on any worker, and are all to have the same?"""
        return (parameter.requires_grad or parameter in self._by_hand) and not is_ddp_ignored(parameter)

    def parameters(self) -> dict[str, Tensor]:
        """Name -> parameter, also frozen ones, but not those that each worker has for itself.

        Of parameters that share their memory there is one, a trainable one if possible.
        """
        found: dict[object, tuple[str, Tensor]] = {}
        for name, parameter in self.every_parameter().items():
            if is_ddp_ignored(parameter):
                continue
            # Views of the same memory, also transposed or flat, have the same start, count and extent.
            extent = sum((size - 1) * stride for size, stride in zip(parameter.shape, parameter.stride(), strict=True))
            key = (parameter.data_ptr(), parameter.numel(), extent) if parameter.data_ptr() else id(parameter)
            if key not in found or (self.is_stepped(parameter) and not self.is_stepped(found[key][1])):
                found[key] = (name, parameter)
        return dict(found.values())

    def every_parameter(self) -> dict[str, Tensor]:
        """Name -> parameter, with all that share their memory: each has a gradient of its own."""
        named: dict[str, Tensor] = {}
        for index, group in enumerate(self.optimizer.param_groups):
            known = group.get("param_names")
            for place, parameter in enumerate(group["params"]):
                fallback = known[place] if known else f"{place} of group {index}"
                name = self._names.get(id(parameter), fallback)
                # Two modules in two groups may use the same names.
                named[name if name not in named else f"{name} of group {index}"] = parameter
        return named

    def stepped(self) -> dict[str, Tensor]:
        """Name -> parameter that this rank steps; exact averages are of these."""
        return {name: p for name, p in self.parameters().items() if self.is_stepped(p) and self.keeps(p)}

    def trainable(self) -> dict[str, Tensor]:
        """Name -> parameter that is mixed in rounds. The same dict as before if nothing has changed."""
        seen = [p for group in self.optimizer.param_groups for p in group["params"]]
        looks: list[object] = [(id(p), p.data_ptr(), p.requires_grad, p.dtype, p.shape, p.stride()) for p in seen]
        looks += [group.get(KEEPERS) for group in self.optimizer.param_groups]
        looks += [len(self._by_hand), *map(self.mixes, self._shared.values())]
        if looks != self._looks:
            self._looks, self._seen = looks, seen
            self._trainable = {name: p for name, p in self.stepped().items() if self.mixes(p)}
            self.on_change(self._trainable)
        return self._trainable

    @property
    def mixed(self) -> dict[str, Tensor]:
        """What `trainable` has returned last, without another look at each parameter."""
        return self._trainable

    def momenta(self) -> dict[str, Tensor]:
        """Name -> state tensor of the base optimizer with its parameter's shape (momentum, moments)."""
        state = self.optimizer.state
        return {
            f"{name}:{key}": value
            for name, parameter in self.stepped().items()
            for key, value in sorted(state.get(parameter, {}).items())
            if not key.startswith(OWN_PREFIX) and key != "step" and fits(value, parameter)
        }

    def shared_entries(self, transport: Transport, momenta: bool = False, following: bool = False) -> dict[str, Tensor]:
        """Name -> state tensor that is mixed with the parameters, see `positions.py`; collective if there may be any.

        Only those that all workers have: there are no entries for a parameter that has had no gradient yet.

        Args:
            momenta: all entries of a parameter's shape.
            following: also running means of the parameters.
        """
        if self._unsure:
            self._look_at_state()
        names = [*self.weight_like, *(self._following if following else [])]
        if not momenta and not names:
            return {}
        found = {n: t for n, t in self.momenta().items() if momenta or n.rpartition(":")[2] in names}
        everywhere = set.intersection(*map(set, cast("list[list[str]]", transport.gather(list(found)))))
        return {name: tensor for name, tensor in found.items() if name in everywhere}

    def _look_at_state(self) -> None:
        """For an optimizer that could not be tried out: warn if its state seems to hold positions."""
        parameters, entries = self.stepped(), dict[str, list[tuple[Tensor, Tensor]]]()
        for name, tensor in self.momenta().items():
            parameter, _, key = name.rpartition(":")
            entries.setdefault(key, []).append((tensor, parameters[parameter]))
        self._unsure = not entries
        if names := tuple(key for key, found in entries.items() if near(found)):
            logger.warning(
                "%s keeps %s in its state, close to the parameters' values. If steps go on from there, workers part "
                "unless it is mixed: before the optimizer is wrapped say decent_opt.optim.WEIGHT_LIKE_STATE[%r] = %r",
                *(self.kind, " and ".join(names), type(self.stepping[0]).__name__, names),
            )


def weight_like_state_of(optimizer: torch.optim.Optimizer) -> WeightLikeState | None:
    """What `WEIGHT_LIKE_STATE` says of its class, else what a trial shows; None if it cannot be tried."""
    told = [WEIGHT_LIKE_STATE[kind.__name__] for kind in type(optimizer).__mro__ if kind.__name__ in WEIGHT_LIKE_STATE]
    return WeightLikeState(tuple(chain(*told))) if told else find_weight_like(optimizer)


def place_in_model(model: torch.nn.Module | None) -> dict[str, str]:
    """What modules say of their place, such as `layer_idx` in transformers, as claims to compare.

    Stages of a pipeline often have equal shapes, and must not be mixed.
    """
    found: dict[str, str] = {}
    for name, module in [] if model is None else model.named_modules():
        places = {key: value for key, value in vars(module).items() if "layer" in key or "stage" in key}
        if places and not all(map(is_ddp_ignored, module.parameters())):
            found |= {f"{name}.{key} = {value}": "it" for key, value in places.items() if type(value) is int}
    return found


def describe(tensors: dict[str, Tensor]) -> dict[str, str]:
    """One line per tensor that has to be equal on all ranks: shape, dtype, memory order, requires_grad.

    Raises:
        ConfigError: a tensor that is trained cannot be averaged; the message names it.
    """
    lines = {}
    for name, tensor in tensors.items():
        if tensor.requires_grad:
            check_mixable(tensor, name)
        order = sorted(range(tensor.dim()), key=lambda d: tensor.stride(d), reverse=True)
        memory = "" if order == sorted(order) else f", memory order {order}"
        dtype = str(tensor.dtype).removeprefix("torch.")
        lines[f"parameter {name}"] = (
            f"shape {tuple(tensor.shape)}, dtype {dtype}{memory}, requires_grad {tensor.requires_grad}"
        )
    return lines
