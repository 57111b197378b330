"""Which optimizer's rounds mix a parameter, where a model has several optimizers that share some.

An encoder that actor and critic share may be in both optimizers. One of them mixes it, and the others only step it;
otherwise it would be exchanged several times in a step. The one that was made last mixes it, until another one has
taken two steps in a row without it.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from weakref import WeakMethod, ref

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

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
