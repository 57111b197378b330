"""Raise if an unmodified DDP script goes around local steps, which would otherwise save no traffic or never mix."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.launcher.edits import sample
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.state.checksums import checksums
from decent_opt.state.consistency import ask_everyone
from decent_opt.state.initial_sync import parameters_of
from decent_opt.worker.worker import Worker

_MAX_CHANGES = 3  # A script may load, perturb or prune its weights between two passes.


class ManualUpdates:
    """Notices weights that keep changing while no optimizer of theirs steps."""

    def __init__(self) -> None:
        self._last: Tensor | None = None
        self._changes = 0

    def check(self, model: nn.Module) -> None:
        """Compare the weights with those of the last call. This waits for the device."""
        now = sample(p for p in model.parameters() if p.numel()).float().nan_to_num().cpu()
        self._changes += self._last is not None and not torch.equal(now, self._last)
        self._last = now
        if self._changes > _MAX_CHANGES:
            raise ConfigError(
                f"A torch optimizer must update the parameters of {type(model).__name__} with local steps, got updates "
                'without its step(), such as manual ones or copies of master weights. Use algorithm="allreduce".'
            )


class OwnAllReduce:
    """Notices a script that all-reduces about as many elements as it trains, and then has equal gradients."""

    def __init__(self, rounds: Worker) -> None:
        self._rounds = rounds
        self._limit = sum(p.numel() for p in rounds.replica.trainable().values()) / 2
        self._before_step = script.all_reduced
        self._sums: dict[str, int] = {}

    def after_update(self, optimizer: Optimizer) -> None:
        """Record the gradients of an update, if `check` will need them."""
        if self._is_suspicious():
            gradients = (p.grad for p in parameters_of(optimizer) if p.grad is not None and not p.grad.is_sparse)
            self._sums = checksums({str(index): one.detach() for index, one in enumerate(gradients)})

    def check(self) -> None:
        """End a step. Collective if the script has all-reduced that much in it."""
        if self._is_suspicious():
            answers = ask_everyone(self._sums, self._rounds.transport, self._rounds.copies)
            if answers[0] and all(answer == answers[0] for answer in answers):
                raise ConfigError(
                    "The script must not all-reduce its gradients with local steps, which would then save no traffic. "
                    'Remove that all-reduce. If the script needs equal gradients, use algorithm="allreduce".'
                )
        self._before_step = script.all_reduced
        self._sums = {}

    def _is_suspicious(self) -> bool:
        return script.all_reduced - self._before_step > self._limit and not self._rounds.averages_gradients
