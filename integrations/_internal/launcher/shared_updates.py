"""Stop an unmodified script whose ranks divide an update among them, which needs equal gradients.

With local steps, each weight would learn from one worker's data only. Such a script gives itself away in its first
steps: the workers' weights change, and are identical although no round or average has made them so.
"""

from __future__ import annotations

import zlib
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decent_opt._compile import untraced
from decent_opt.collectives.replacements import Replacements
from decent_opt.communication import control
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.launcher.edits import sample
from decent_opt.integrations._internal.launcher.rendezvous import count_script_collectives
from decent_opt.state.ddp_ignored import is_ddp_ignored
from decent_opt.state.initial_sync import parameters_of
from decent_opt.worker.worker import Worker

STEPS = 4  # The first may have a learning rate of 0, and a load may follow another.
_SHARE = 0.1  # of the weights; a script may well compute a small codebook from all ranks' data
_REFUSAL = (
    'algorithm must be "allreduce" for a script whose ranks divide the update among them, as a sharded optimizer does, '
    "got local steps, in which each rank has its own gradient. Otherwise, let each rank update the whole model."
)


class _Step(NamedTuple):
    """Digests (workers, parameters) of one step's samples.

    Attributes:
        left: The weights as the last round or average has left them.
        before: The weights before the update.
        gradients: Their gradients.
        after: The weights after the update, and before its round.
    """

    left: Tensor
    before: Tensor
    gradients: Tensor
    after: Tensor


class SharedUpdates:
    """Samples the first local steps of a worker, whose hooks keep this object alive, and compares them once."""

    def __init__(self, rounds: Worker) -> None:
        self._rounds = rounds
        self._parameters = [p for p in rounds.replica.stepped().values() if p.numel()]
        self._steps: list[list[Tensor]] = []
        self._before: Tensor | None = None
        self._collectives = 0
        self._has_communicated = False
        if self._parameters and rounds.elastic is None and not rounds.alone:
            self._note_left()
            self._hooks = Replacements()
            self._hooks.after(rounds, "before_step", self._before_update)
            self._hooks.before(rounds, "after_step", self._after_update)
            self._hooks.after(rounds, "after_step", self._note_left)
            self._hooks.after(rounds, "consensus_", self._note_left)

    @untraced
    def _note_left(self) -> None:
        self._left = sample(self._parameters)

    @untraced
    def _before_update(self) -> None:
        if self._before is None:  # Otherwise another of the model's optimizers has begun this step.
            self._before = sample(self._parameters)
            self._collectives = count_script_collectives()

    @untraced
    def _after_update(self) -> None:
        before, self._before = self._before, None
        if before is None or self._rounds.averages_gradients:
            return
        self._has_communicated |= count_script_collectives() != self._collectives
        gradients = (p.new_zeros(1) if p.grad is None or p.grad.is_sparse else p.grad for p in self._parameters)
        self._steps.append([self._left, before, sample(gradients), sample(self._parameters)])
        if len(self._steps) == STEPS:
            self._hooks.suspend()
            self._compare()

    def _compare(self) -> None:
        digests = [[[zlib.crc32(row) for row in one.cpu().float().numpy()] for one in step] for step in self._steps]
        answers = self._rounds.transport.gather((digests, self._has_communicated))
        of_workers, have_communicated = zip(*answers, strict=True)
        steps = [_Step(*step) for step in torch.tensor(of_workers).permute(1, 2, 0, 3)]
        times = torch.zeros(len(self._parameters))
        for last, step in zip([steps[0], *steps], steps, strict=False):
            is_inside = _are_equal(step.after) & ~_are_equal(step.gradients) & (step.after != step.before).all(0)
            is_between = _are_equal(step.before) & ~_are_equal(step.left) & (step.before != last.before).all(0)
            times += (is_inside & all(have_communicated)) | is_between
        sizes = torch.tensor([p.numel() for p in self._parameters])
        is_shared = bool(sizes[times > 1].sum() > _SHARE * sizes.sum())
        if any(any(host.gather(is_shared)) for host in self._rounds.transports[1:]) or is_shared:
            raise ConfigError(_REFUSAL)


def check_same_parameters(model: nn.Module, optimizers: list[Optimizer]) -> None:
    """Raise `ConfigError` on every rank if their optimizers update different parts of a model. Collective."""
    held = set(parameters_of(*optimizers))
    is_held = bytes(p in held for p in model.parameters() if not is_ddp_ignored(p))
    if len(set(control().gather(zlib.crc32(is_held)))) > 1:
        raise ConfigError(_REFUSAL)


def _are_equal(of_workers: Tensor) -> Tensor:
    return (of_workers == of_workers[0]).all(0)
