"""Make all ranks of a Trainer with local steps log, evaluate, save and stop at the same step.

Under DDP, all ranks end a step at the same time and with the same gradient, so their callbacks decide alike. Workers do
neither, and a rank that saved or stopped alone would wait for the others forever.

Every step starts a vote on the flags of `TrainerControl`. Only a rank with a flag waits for it, so most steps cost no
round trip. If other ranks have continued without waiting, all follow the flags at the next step in which they
communicate anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, cast

import torch

from decent_opt.communication import DistributedTransport, control

if TYPE_CHECKING:
    from transformers import Trainer, TrainerControl

_FLAGS = ("should_log", "should_evaluate", "should_save", "should_epoch_stop", "should_training_stop")
_LIBRARIES = ("transformers.", "trl.", "decent_opt.", "builtins")


def has_own_flow(trainer: Trainer) -> bool:
    """Return whether the script's code runs in the training loop, as a callback or as a subclass of the Trainer."""
    kinds = [*type(trainer).__mro__, *map(type, trainer.callback_handler.callbacks)]
    return any(not kind.__module__.startswith(_LIBRARIES) for kind in kinds)


class FlowVotes:
    """The votes of one training run. All methods are collective."""

    def __init__(self) -> None:
        self._pending: list[Callable[[], torch.Tensor]] = []

    def after_step(self, flow: TrainerControl, has_communicated: bool) -> bool:
        """Give all ranks the same flags, and return whether any is set."""
        own = _flags_of(flow)
        if has_communicated:
            own = _any_of([own, self.finish()])
        vote = torch.tensor([*own, not any(own)], dtype=torch.uint8, device="cpu")
        self._pending.append(cast(DistributedTransport, control()).start_maximum_(vote))
        if not any(own):
            return False
        has_any_continued = bool(self._pending[-1]()[-1])
        _set_flags(flow, [False] * len(_FLAGS) if has_any_continued else self.finish())
        return not has_any_continued

    def finish(self) -> list[bool]:
        """Wait for the open votes, and return the flags that have not been followed yet."""
        results = [wait().tolist()[:-1] for wait in self._pending]
        self._pending.clear()
        return _any_of([[False] * len(_FLAGS), *results])


def share_flags(flow: TrainerControl) -> None:
    """Set each flag that any rank has set, where all ranks wait for each other anyway. Collective."""
    _set_flags(flow, _any_of(control().gather(_flags_of(flow))))


def _any_of(answers: Sequence[Sequence[bool]]) -> list[bool]:
    return [any(values) for values in zip(*answers, strict=True)]


def _flags_of(flow: TrainerControl) -> list[bool]:
    return [bool(getattr(flow, name)) for name in _FLAGS]


def _set_flags(flow: TrainerControl, values: Sequence[bool]) -> None:
    for name, value in zip(_FLAGS, values, strict=True):
        setattr(flow, name, value)
