"""Several optimizers of one model that share their communication rounds.

A typical use is Muon for the matrices and AdamW for the remaining parameters:

    muon, adamw = decentralize(model, [muon, adamw])

Each optimizer updates its own parameters and saves its own state. The last one advances the step counter and runs the
round for all of them.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Any, ClassVar

import torch
from torch import Tensor

from decent_opt.config.method import SavedMethod
from decent_opt.errors import ConfigError
from decent_opt.optim.decentralized import Decentralized
from decent_opt.optim.integration import Integration

_COPIED = (
    "A copy of an optimizer that was wrapped together with others cannot communicate. Wrap the copies of all of them: "
    "decentralize(model, [first.base, second.base])."
)


def together(optimizers: Sequence[torch.optim.Optimizer], **options: Any) -> list[Decentralized]:
    """Wrap several optimizers so that they share their rounds, and return the wrappers in the same order.

    This is a collective operation. The options are those of `Decentralized`.

    Raises:
        ConfigError: If `optimizers` is empty or one of them is already wrapped.
        ConfigError, Disagreement: In the same cases as `Decentralized`.
    """
    if not optimizers:
        raise ConfigError("optimizer must be an optimizer or a list of optimizers, got an empty list")
    for optimizer in optimizers:
        if isinstance(optimizer, Decentralized):
            raise ConfigError(
                f"Each optimizer in a list must be a plain torch optimizer, got {type(optimizer).__name__}"
            )
    last = PrimaryOptimizer(optimizers, **options)
    return last.wrappers


class PrimaryOptimizer(Decentralized):
    """Wrapper of the last optimizer, which counts the steps and mixes the parameters of all optimizers."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], **options: Any) -> None:
        self._joined = CombinedOptimizer(optimizers)
        self._earlier = [SecondaryOptimizer(optimizer, self) for optimizer in optimizers[:-1]]
        super().__init__(optimizers[-1], **options)

    def resume_method(self, saved: SavedMethod) -> None:
        """Replace the method of all optimizers. See `Decentralized.resume_method`."""
        super().resume_method(saved)
        self._share_worker()

    def _share_worker(self) -> None:
        for earlier in self.wrappers[:-1]:
            earlier._config = self._config
            earlier._rounds = self._rounds
            earlier.monitor = self.monitor

    @property
    def wrappers(self) -> list[Any]:
        """All wrappers, in the given order. A copy has only itself."""
        return [*self.__dict__.get("_earlier", ()), self]

    @property
    def mixed(self) -> torch.optim.Optimizer:
        """A combined view of all optimizers, whose parameters are mixed in the communication rounds."""
        if "_joined" not in self.__dict__:
            raise ConfigError(_COPIED)
        return self._joined


class SecondaryOptimizer(Decentralized):
    """Wrapper of an optimizer that steps before the last one and shares its `Worker`."""

    counts_steps: ClassVar[bool] = False

    def __init__(self, base: torch.optim.Optimizer, last: PrimaryOptimizer) -> None:
        self.__setstate__({"base": base, "_config": None})  # The last optimizer sets it when its worker starts.
        self._last = last

    def resume_method(self, saved: SavedMethod) -> None:
        """Replace the method of all optimizers. See `Decentralized.resume_method`."""
        if self._uses_allreduce or not saved.has_rounds:  # Otherwise nothing changes, so a copy may load too.
            self._leader.resume_method(saved)

    def move_to(self, integration: Integration) -> None:
        """Move all optimizers. See `Decentralized.move_to`."""
        self._leader.move_to(integration)

    @property
    def wrappers(self) -> list[Any]:
        """All wrappers, in the given order."""
        return self._leader.wrappers

    def consensus_(self) -> None:
        """Average the parameters of all optimizers. See `Decentralized.consensus_`."""
        self._leader.consensus_()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Hold the average of the parameters of all optimizers. See `Decentralized.averaged`."""
        with self._leader.averaged():
            yield

    @property
    def _leader(self) -> PrimaryOptimizer:
        if "_last" not in self.__dict__:
            raise ConfigError(_COPIED)
        return self._last

    @property
    def mixed(self) -> torch.optim.Optimizer:
        """The combined view of all optimizers."""
        return self._leader.mixed


class CombinedOptimizer(torch.optim.Optimizer):
    """Combined view of the parameter groups and state of several optimizers. It is used by rounds and never steps."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        # Skip torch's constructor, which would create separate parameter groups and state.
        self.joined = list(optimizers)
        self.state = CombinedState(self.joined)  # type: ignore[assignment]

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The parameter groups of all optimizers, in order."""
        return [group for optimizer in self.joined for group in optimizer.param_groups]


class CombinedState(MutableMapping[Tensor, dict[str, Any]]):
    """Mapping from each parameter to its state in the optimizer that holds it.

    As in torch, indexing creates a missing entry.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._optimizers = optimizers

    def _state_holding(self, parameter: Tensor) -> dict[Tensor, dict[str, Any]]:
        for optimizer in self._optimizers:
            if parameter in optimizer.state or any(p is parameter for g in optimizer.param_groups for p in g["params"]):
                state: dict[Tensor, dict[str, Any]] = optimizer.state
                return state
        raise KeyError(parameter)

    def __getitem__(self, parameter: Tensor) -> dict[str, Any]:
        return self._state_holding(parameter)[parameter]

    def __setitem__(self, parameter: Tensor, entries: dict[str, Any]) -> None:
        self._state_holding(parameter)[parameter] = entries

    def __delitem__(self, parameter: Tensor) -> None:
        del self._state_holding(parameter)[parameter]

    def __contains__(self, parameter: object) -> bool:
        return any(parameter in optimizer.state for optimizer in self._optimizers)

    def __iter__(self) -> Iterator[Tensor]:
        return chain(*(optimizer.state for optimizer in self._optimizers))

    def __len__(self) -> int:
        return sum(len(optimizer.state) for optimizer in self._optimizers)

    def get(self, parameter: Tensor, default: Any = None) -> Any:
        """Return the parameter's state, or `default` if it has none, without creating an entry."""
        return self._state_holding(parameter)[parameter] if parameter in self else default

    def pop(self, parameter: Tensor, default: Any = None) -> Any:
        """Remove and return the parameter's state, or return `default` if it has none."""
        return self._state_holding(parameter).pop(parameter) if parameter in self else default
