"""This worker's replica of the model: the parameters that an optimizer steps, without duplicates.

A model may have several optimizers that share parameters, such as an encoder that both an actor and a critic use. Only
one of them, the parameter's mixer, exchanges it in its rounds, and the others only step it. Otherwise the parameter
would be exchanged several times per step. The most recently created optimizer is the mixer until another one takes two
consecutive steps without the mixer taking one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, count
from weakref import ref

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from decent_opt._warnings import warn_for_job
from decent_opt.communication import Transport
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.param_groups import KEEPERS
from decent_opt.local_steps.state.weight_like import WeightLikeState, find_weight_like, fits, near
from decent_opt.replica.ddp_ignored import ddp_ignored_tensors, is_ddp_ignored
from decent_opt.replica.fingerprint import place_in_model
from decent_opt.replica.weight_size import Weight

logger = logging.getLogger(__name__)

OWN_PREFIX = "decent_"  # the prefix of decent_opt's keys in optimizer.state[param] and param_groups

WEIGHT_LIKE_STATE: dict[str, tuple[str, ...]] = {}
"""Maps an optimizer's class name to the keys of its state that are mixed like parameters.

By default, `weight_like.py` detects these keys. If the detection is wrong or inconclusive, set them before
wrapping the optimizer: `WEIGHT_LIKE_STATE["MyOptimizer"] = ("z",)`.
"""


_mixers: WeakIdKeyDictionary = WeakIdKeyDictionary()
_turns = count()


def mixer_of(parameter: Tensor) -> Mixer | None:
    """Return the mixer whose rounds exchange a parameter, or None if there is none."""
    mixer = _mixers.get(parameter)
    return None if mixer is None else mixer()


class Mixer:
    """Coordinates an optimizer's rounds with those of other optimizers that share some of its parameters."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer
        self._shared: dict[int, Tensor] = {}
        self._last_turn = next(_turns)

    def claim(self) -> None:
        """Become the mixer of all of the optimizer's parameters."""
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                other = mixer_of(parameter)
                if other is not None and other is not self:
                    self._shared[id(parameter)] = parameter
                    other._shared[id(parameter)] = parameter
                _mixers[parameter] = ref(self)

    def release(self) -> None:
        """Stop being the mixer of the optimizer's parameters, after its rounds have ended."""
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                if mixer_of(parameter) is self:
                    del _mixers[parameter]

    def take_turn(self) -> None:
        """Update which optimizer mixes the shared parameters. Call it after a step, the same one on all workers."""
        for parameter in self._shared.values():
            mixer = mixer_of(parameter)
            if mixer is None or mixer._last_turn < self._last_turn:
                _mixers[parameter] = ref(self)
        self._last_turn = next(_turns)

    def mixes(self, parameter: Tensor) -> bool:
        """Return whether this optimizer's rounds exchange a parameter."""
        return id(parameter) not in self._shared or mixer_of(parameter) is self


class Replica(Mixer):
    """The parameters in an optimizer's groups, reread at every round so that freezing and unfreezing take effect.

    Worker-local parameters (see `replica/ddp_ignored.py`) are stepped but never mixed.

    Args:
        optimizer: The base optimizer.
        model: The source of parameter names. The fallbacks are the groups' `param_names`, then the parameter's index.

    Attributes:
        place: A fingerprint of this model's position within a larger model, from `place_in_model`.
        stepping: The optimizers that take the steps: the base optimizer, or the ones that it joins.
        kind: The class names of these optimizers, for messages.
        weight_like: The keys of the optimizer state that are mixed together with the parameters.
        recomputed: Whether the optimizer's step undoes changes that a round makes to the parameters alone.
        may_keep_weights: Whether the method can mix weight-like state.
        on_change: A callback that receives the trainable parameters when they, or the memory of one, have changed.
        keeps: A predicate for whether this rank steps and mixes a parameter. With `shard_state`, another rank of the
            host may do so instead.
        weights: Returns the weights on this rank, including frozen ones.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module | None = None) -> None:
        super().__init__(optimizer)
        ddp_ignored_tensors(model)  # marks the tensors that the model lists only by name
        self.place = place_in_model(model)
        self._names = {id(p): name for name, p in model.named_parameters()} if model is not None else {}
        # The parameters that were assigned a gradient manually: on this worker, and on any worker as of `agree`.
        self._manual_grad_local: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self._manual_grad_any: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self._had_requires_grad: dict[int, bool] = {}  # by id, at the last update by one of several optimizers
        self._calls = 0
        self._trainable: dict[str, Tensor] = {}
        self._signature: list[object] = []
        self._seen: list[Tensor] = []  # kept alive so that their ids are not reused
        self.on_change: Callable[[dict[str, Tensor]], None] = lambda trainable: None
        self.keeps: Callable[[Tensor], bool] = lambda parameter: True
        self.weights: Callable[[], Iterable[Weight]] = partial(_weights, optimizer, model)
        self.stepping = getattr(optimizer, "joined", [optimizer])  # a model may have several joined optimizers
        self.kind = " and ".join(type(one).__name__ for one in self.stepping)
        found = [weight_like_state_of(one) for one in self.stepping]
        self.weight_like = [entry for weight_like in found if weight_like is not None for entry in weight_like.steering]
        self._following = [entry for weight_like in found if weight_like is not None for entry in weight_like.following]
        self.recomputed = any(weight_like is not None and weight_like.recomputed for weight_like in found)
        self._probe_failed = None in found
        self.may_keep_weights = True
        self.claim()

    @property
    def device(self) -> torch.device:
        """The device of the first parameter."""
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                device: torch.device = parameter.device
                return device
        raise ConfigError("optimizer must have parameters on every rank, got none in any group")

    def check_not_empty(self) -> None:
        """Raise `ConfigError` if there are no parameters to mix."""
        if not self.parameters():
            raise ConfigError(
                "optimizer must have parameters that are replicated across workers, got only parameters on "
                f"{self.device} that DDP ignores. Use this optimizer without decent_opt."
            )

    def note_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Record which parameters one of several optimizers trains. Scripts freeze them during the others' updates."""
        if len(self.stepping) > 1:
            for group in optimizer.param_groups:
                self._had_requires_grad.update((id(p), p.requires_grad) for p in group["params"])

    def note_gradients(self) -> None:
        """Record the parameters that do not require a gradient but were assigned one manually.

        Call it before a step. The optimizer steps such parameters, and `agree` reports them to the other workers.
        """
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                if not parameter.requires_grad and parameter.grad is not None:
                    self._manual_grad_local[parameter] = True

    def agree(self, transport: Transport, now: bool = False) -> None:
        """Start mixing every parameter that was assigned a gradient manually on any worker. This is a collective call.

        All workers must mix the same parameters, so they exchange the names in calls 1, 2, 4, 8, ... With `now`, they
        exchange them immediately and the count restarts.
        """
        self._calls = 0 if now else self._calls + 1
        if now or self._calls.bit_count() == 1:
            named = {name: p for name, p in self.every_parameter().items() if not is_ddp_ignored(p)}
            known = [name for name, p in named.items() if p in self._manual_grad_local or p in self._manual_grad_any]
            for name in chain(*transport.gather(known)):
                self._manual_grad_any[named[name]] = True

    def is_stepped(self, parameter: Tensor) -> bool:
        """Return whether the optimizer steps a parameter on any worker and the parameter is not worker-local."""
        return (self._requires_grad(parameter) or parameter in self._manual_grad_any) and not is_ddp_ignored(parameter)

    def _requires_grad(self, parameter: Tensor) -> bool:
        return parameter.requires_grad or self._had_requires_grad.get(id(parameter), False)

    def parameters(self) -> dict[str, Tensor]:
        """Return the parameters by name, including frozen ones but excluding worker-local ones.

        Of several parameters that share memory, only one is returned, preferably a trainable one.
        """
        found: dict[object, tuple[str, Tensor]] = {}
        for name, parameter in self.every_parameter().items():
            if is_ddp_ignored(parameter):
                continue
            # Views of the same memory, even transposed or flattened, have the same address, numel and extent.
            extent = sum((size - 1) * stride for size, stride in zip(parameter.shape, parameter.stride(), strict=True))
            key = (parameter.data_ptr(), parameter.numel(), extent) if parameter.data_ptr() else id(parameter)
            if key not in found or (self.is_stepped(parameter) and not self.is_stepped(found[key][1])):
                found[key] = (name, parameter)
        return dict(found.values())

    def every_parameter(self) -> dict[str, Tensor]:
        """Return all parameters by name, including those that share memory, since each has its own gradient."""
        named: dict[str, Tensor] = {}
        for index, group in enumerate(self.optimizer.param_groups):
            param_names = group.get("param_names")
            for position, parameter in enumerate(group["params"]):
                fallback = param_names[position] if param_names else f"{position} of group {index}"
                name = self._names.get(id(parameter), fallback)
                # Modules in different groups may use the same parameter names.
                named[name if name not in named else f"{name} of group {index}"] = parameter
        return named

    def stepped(self) -> dict[str, Tensor]:
        """Return the parameters that this rank steps, by name. Exact averages cover these parameters."""
        return {name: p for name, p in self.parameters().items() if self.is_stepped(p) and self.keeps(p)}

    def trainable(self) -> dict[str, Tensor]:
        """Return the parameters that rounds mix, by name. The same dict object is returned until something changes."""
        seen = [p for group in self.optimizer.param_groups for p in group["params"]]
        signature: list[object] = [
            (id(p), p.data_ptr(), self._requires_grad(p), p.dtype, p.shape, p.stride()) for p in seen
        ]
        signature += [group.get(KEEPERS) for group in self.optimizer.param_groups]
        signature += [len(self._manual_grad_any), *map(self.mixes, self._shared.values())]
        if signature != self._signature:
            self._signature = signature
            self._seen = seen
            self._trainable = {name: p for name, p in self.stepped().items() if self.mixes(p)}
            self.on_change(self._trainable)
        return self._trainable

    @property
    def mixed(self) -> dict[str, Tensor]:
        """The last result of `trainable`, without checking the parameters for changes."""
        return self._trainable

    def momenta(self) -> dict[str, Tensor]:
        """Return the base optimizer's parameter-shaped state tensors (momentum, moments), keyed by "name:key"."""
        state = self.optimizer.state
        return {
            f"{name}:{key}": value
            for name, parameter in self.stepped().items()
            for key, value in sorted(state.get(parameter, {}).items())
            if not key.startswith(OWN_PREFIX) and key != "step" and fits(value, parameter)
        }

    def shared_entries(self, transport: Transport, momenta: bool = False, following: bool = False) -> dict[str, Tensor]:
        """Return the state tensors that are mixed together with the parameters (see `weight_like.py`), by name.

        This is a collective call if there can be any such tensors. It returns only those that all workers have, since a
        parameter has no state until its first gradient.

        Args:
            transport: The transport to the other workers.
            momenta: Whether to include all parameter-shaped entries.
            following: Whether to include running averages of the parameters.
        """
        if self._probe_failed:
            self._check_unprobed_state()
        names = [*self.weight_like, *(self._following if following else [])]
        if not momenta and not names:
            return {}
        found = {n: t for n, t in self.momenta().items() if momenta or n.rpartition(":")[2] in names}
        everywhere = set.intersection(*map(set, transport.gather(list(found))))
        return {name: tensor for name, tensor in found.items() if name in everywhere}

    def _check_unprobed_state(self) -> None:
        """Warn, or raise if that would not help, if an optimizer that could not be probed appears to hold weights."""
        parameters = self.stepped()
        entries = dict[str, list[tuple[Tensor, Tensor]]]()
        for name, tensor in self.momenta().items():
            parameter, _, key = name.rpartition(":")
            entries.setdefault(key, []).append((tensor, parameters[parameter]))
        self._probe_failed = not entries
        if names := tuple(key for key, found in entries.items() if near(found)):
            if not self.may_keep_weights:
                raise ConfigError(
                    f'algorithm must be "allreduce" with {self.kind}, which keeps values close to the parameters in '
                    f"{' and '.join(names)}. If its steps do not continue from those, set "
                    f"decent_opt.optim.WEIGHT_LIKE_STATE[{type(self.stepping[0]).__name__!r}] = () instead."
                )
            warn_for_job(
                logger,
                "%s keeps %s in its state, with values close to the parameters. If its steps continue from those "
                "values, the replicas diverge unless they are averaged too. Before wrapping the optimizer, set "
                "decent_opt.optim.WEIGHT_LIKE_STATE[%r] = %r",
                *(self.kind, " and ".join(names), type(self.stepping[0]).__name__, names),
            )


def _weights(optimizer: torch.optim.Optimizer, model: torch.nn.Module | None) -> list[Weight]:
    stepped = [p for group in optimizer.param_groups for p in group["params"]]
    # Under FSDP2, the optimizer steps shards of the model's parameters.
    parts = {getattr(p, "whole", p): p for p in [*(() if model is None else model.parameters()), *stepped]}
    return [Weight.of(p, part.requires_grad, None if part is p else part) for p, part in parts.items()]


def weight_like_state_of(optimizer: torch.optim.Optimizer) -> WeightLikeState | None:
    """Return an optimizer's weight-like state from `WEIGHT_LIKE_STATE` or by probing, or None if probing fails."""
    registered = [
        WEIGHT_LIKE_STATE[kind.__name__] for kind in type(optimizer).__mro__ if kind.__name__ in WEIGHT_LIKE_STATE
    ]
    return WeightLikeState(tuple(chain(*registered))) if registered else find_weight_like(optimizer)
