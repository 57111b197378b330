"""Several optimizers of one model with one round for all: Muon for the matrices, say, and AdamW for the rest.

    muon, adamw = decentralize(model, [muon, adamw])

Each steps its own parameters and saves its own state. The last one's step counts, and runs the round.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Any, ClassVar

import torch
from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.optim.decentralized import Decentralized


def together(optimizers: Sequence[torch.optim.Optimizer], **options: Any) -> list[Decentralized]:
    """Wrap them all, in their order; collective. Options are those of `Decentralized`.

    Raises:
        ConfigError: there is none, or one of them is decentralised already.
        ConfigError, Disagreement: as `Decentralized`.
    """
    if not optimizers:
        raise ConfigError("optimizer: allowed is one or a list of them, got an empty list")
    for optimizer in optimizers:
        if isinstance(optimizer, Decentralized):
            raise ConfigError(f"optimizer: allowed in a list are plain torch ones, got {type(optimizer).__name__}")
    last = Last(optimizers, **options)
    last.earlier = [Earlier(optimizer, last) for optimizer in optimizers[:-1]]
    return [*last.earlier, last]


class Last(Decentralized):
    """The one whose step counts; its rounds mix the parameters of all."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], **options: Any) -> None:
        self._joined = Joined(optimizers)
        self.earlier: list[Earlier] = []
        super().__init__(optimizers[-1], **options)

    @contextmanager
    def join(self) -> Iterator[None]:
        """As `Decentralized.join`, once for all of them."""

        def skip() -> None:
            for optimizer in (*self.earlier, self):
                optimizer.skip_step()

        with self.rounds.data.until_all_are_done(skip):
            yield

    @property
    def mixed(self) -> torch.optim.Optimizer:
        """All of them as one."""
        if "_joined" not in self.__dict__:
            raise ConfigError(
                "optimizer: a copy of one that was wrapped with others has no rounds; wrap the copies of all of them, "
                "decentralize(model, [first.base, second.base])"
            )
        return self._joined


class Earlier(Decentralized):
    """One that steps before the last."""

    counts_steps: ClassVar[bool] = False

    def __init__(self, base: torch.optim.Optimizer, last: Last) -> None:
        self.__setstate__({"base": base, "_config": last._config})
        self.monitor, self._rounds, self._last = last.monitor, last.rounds, last

    @contextmanager
    def join(self) -> Iterator[None]:
        """The last one's."""
        with self._last.join():
            yield

    mixed = Last.mixed


class Joined(torch.optim.Optimizer):
    """Groups and state of several optimizers as one, for rounds; it steps nothing."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        # Not torch's constructor: it would make groups and state of its own.
        self.optimizers = list(optimizers)
        self.state = JoinedState(self.optimizers)  # type: ignore[assignment]

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """Those of the first optimizer, then those of the next."""
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]


class JoinedState(MutableMapping[Tensor, dict[str, Any]]):
    """Parameter -> its entries in the state of the optimizer that has it; made when asked for, as torch does."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._optimizers = optimizers

    def _of(self, parameter: Tensor) -> dict[Tensor, dict[str, Any]]:
        for optimizer in self._optimizers:
            if parameter in optimizer.state or any(p is parameter for g in optimizer.param_groups for p in g["params"]):
                state: dict[Tensor, dict[str, Any]] = optimizer.state
                return state
        raise KeyError(parameter)

    def __getitem__(self, parameter: Tensor) -> dict[str, Any]:
        return self._of(parameter)[parameter]

    def __setitem__(self, parameter: Tensor, entries: dict[str, Any]) -> None:
        self._of(parameter)[parameter] = entries

    def __delitem__(self, parameter: Tensor) -> None:
        del self._of(parameter)[parameter]

    def __contains__(self, parameter: object) -> bool:
        return any(parameter in optimizer.state for optimizer in self._optimizers)

    def __iter__(self) -> Iterator[Tensor]:
        return chain(*(optimizer.state for optimizer in self._optimizers))

    def __len__(self) -> int:
        return sum(len(optimizer.state) for optimizer in self._optimizers)

    def get(self, parameter: Tensor, default: Any = None) -> Any:
        """Its entries, if there are any; asking makes none."""
        return self._of(parameter)[parameter] if parameter in self else default

    def pop(self, parameter: Tensor, default: Any = None) -> Any:
        """The same, and take them out."""
        return self._of(parameter).pop(parameter) if parameter in self else default
