"""`--compare`: measure the step time with and without decent-opt, inside the user's own run.

    1. wait until the warm-up and the strict steps are over
    2. time some optimizer steps
    3. pause all attachments, which is harmless because the framework's own collectives are exact
    4. let those connect, and time as many steps
    5. print both times, and resume unless the plain steps were at least as fast

A step lasts from its first forward pass with gradients until its last optimizer has stepped, which leaves out
evaluation and saving. Optimizers that take turns, as in a GAN, share a step. Its time is that of the fastest rank: the
others have also waited for that rank's other work.
"""

from __future__ import annotations

import atexit
import time
from statistics import median
from weakref import WeakSet, ref

import torch
from torch import nn

from decent_opt._compile import untraced
from decent_opt._patching import on_revert
from decent_opt._private_api import COMPARISON
from decent_opt.algorithms.sharded.fast_path import STRICT_STEPS
from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.config.switches import Switch
from decent_opt.integrations._internal.attachment import Attachment
from decent_opt.integrations._internal.launcher.messages import print_rank0
from decent_opt.monitoring.measurement import UNTIMED_STEPS
from decent_opt.monitoring.metrics_file import write_event

TIMED_STEPS = 5  # of each kind
_SETTLING_STEPS = 2  # after a change: the step in which it happens, and one that connects and allocates
PLAIN_STEPS = _SETTLING_STEPS + TIMED_STEPS


class Comparison:
    """The one comparison of a process. It keeps no model alive, and all ranks count the same steps."""

    def __init__(self) -> None:
        self._attachments: list[ref[Attachment]] = []
        self._device = torch.device("cpu")
        self._step = 0  # the number of optimizer steps since gradients first crossed the network
        self._warm_up_steps = UNTIMED_STEPS
        self._began = time.perf_counter()
        self._ended = self._began
        self._has_forward: bool | None = None  # since the latest step; None if the engine has never reported one
        self._optimizers: WeakSet[object] = WeakSet()  # those that have stepped in this step
        self._seconds: dict[int, float] = {}  # by step
        self._paused: list[ref[Attachment]] = []
        self._is_plain = False
        self._is_done = False

    def add(self, attachment: Attachment) -> None:
        """Include a new model. Collective."""
        if self._is_done:
            if self._is_plain and attachment.modules:  # The verdict holds for later trials too.
                attachment.pause(check=False)
            return
        if (obstacle := self._why_unsafe_to_pause(attachment)) is not None:
            self._give_up(obstacle)
            return
        self._attachments.append(ref(attachment))
        self._device = attachment.device
        hooks = attachment.observer_hooks
        attachment.adapter.follow_steps(self._end_step, hooks)
        for module in attachment.modules:
            hooks.on_undo(module.register_forward_pre_hook(_before_forward, prepend=True).remove)
        if self._is_plain:
            attachment.pause(check=False)
            self._paused.append(ref(attachment))

    def report_if_unfinished(self) -> None:
        """Say at the end of the process that there was no result."""
        if self._is_done:
            return
        if self._step == 0:
            print_rank0("--compare measured nothing, because it saw no optimizer step with compressed gradients.")
        else:
            print_rank0(
                f"--compare needs {self._plain_steps.stop} optimizer steps whose gradients decent-opt exchanges, "
                f"got {self._step}."
            )

    def _why_unsafe_to_pause(self, attachment: Attachment) -> str | None:
        if not attachment.modules:  # One optimizer's gradients are still in flight when the other has stepped.
            return "it has several Horovod optimizers" if self._attachments else None
        if attachment.allreduce.size == attachment.ranks:  # as in DDP, which one rank may attach before the others
            return None
        # A shard group inside one host counts no steps, so its tensor-parallel or pipeline peers would wait for it.
        is_compressed = attachment.has_collectives
        if all(attachment.adapter.max_over_ranks([is_compressed, not is_compressed])):
            return "only some of its ranks have data-parallel peers on other hosts"
        return None

    def _give_up(self, obstacle: str) -> None:
        print_rank0(f"--compare cannot measure this run, because {obstacle}.")
        self._finish(resume=True)

    # -- the schedule --------------------------------------------------------------------------------------------

    @property
    def _compressed_steps(self) -> range:
        return range(self._warm_up_steps + 1, self._warm_up_steps + 1 + TIMED_STEPS)

    @property
    def _plain_steps(self) -> range:
        first = self._compressed_steps.stop + _SETTLING_STEPS
        return range(first, first + TIMED_STEPS)

    def begin_forward(self) -> None:
        """Begin a step, unless one has begun."""
        if torch.is_grad_enabled() and not (self._has_forward or self._is_done):
            self._has_forward = True
            self._began = self._now()

    def _end_step(self, optimizer: object) -> None:
        """Follow the step of one optimizer. A new step begins when one steps again after a forward pass."""
        if self._is_done or (trained := self._trained_model()) is None:
            return
        is_new = self._has_forward is not False and (self._step == 0 or optimizer in self._optimizers)
        if is_new:
            self._step += 1
            self._optimizers.clear()
        self._optimizers.add(optimizer)
        began = self._began if self._has_forward else self._ended
        self._ended = self._now()
        self._seconds[self._step] = self._seconds.get(self._step, 0.0) + self._ended - began
        if self._has_forward:
            self._has_forward = False
        if (obstacle := trained.adapter.why_steps_may_differ()) is not None:
            self._give_up(obstacle)
        elif is_new and self._step == 1:
            self._start(trained)
        elif is_new and self._step == self._compressed_steps.stop:
            self._pause(trained)
        elif is_new and self._step == self._plain_steps.stop:
            self._conclude(trained)

    def _start(self, trained: Attachment) -> None:
        if any(attachment.sharded.active for attachment in _alive(self._attachments)):
            self._warm_up_steps = STRICT_STEPS + _SETTLING_STEPS
        print_rank0(
            f"--compare: steps {self._compressed_steps.stop + 1} to {self._plain_steps.stop} will use "
            f"{_baseline(trained)}, and may be slow"
        )

    def _pause(self, trained: Attachment) -> None:
        self._is_plain = True
        trained.pause()
        self._paused.append(ref(trained))
        # Some ranks may have collected a model already, so the others must be paused without communicating.
        for attachment in _alive(self._attachments):
            if attachment.is_active and attachment.ranks <= trained.ranks and not attachment.sharded.is_holding:
                attachment.pause(check=False)
                self._paused.append(ref(attachment))

    def _conclude(self, trained: Attachment) -> None:
        own = [self._seconds[step] for step in (*self._compressed_steps, *self._plain_steps)]
        fastest = [-seconds for seconds in trained.adapter.max_over_ranks([-seconds for seconds in own])]
        compressed = fastest[:TIMED_STEPS]
        plain = fastest[TIMED_STEPS:]
        stays_plain = median(plain) <= median(compressed)
        self._finish(resume=not stays_plain)
        _report(compressed, plain, stays_plain, _baseline(trained))

    def _finish(self, resume: bool) -> None:
        self._is_done = True
        self._is_plain = not resume
        for attachment in _alive(self._paused):
            if resume:
                attachment.resume(check=False)
            else:
                attachment.sharded.clear()
        for attachment in _alive(self._attachments):
            attachment.observer_hooks.undo()

    def _trained_model(self) -> Attachment | None:
        """Return the latest model that has exchanged gradients."""
        return next((one for one in reversed(_alive(self._attachments)) if one.monitor.records), None)

    def _now(self) -> float:
        if self._step >= self._warm_up_steps:
            synchronize(self._device)
        return time.perf_counter()


_comparisons: list[Comparison] = []  # at most one


def compare_if_asked(attachment: Attachment) -> None:
    """Include a new attachment in this process's comparison, if there is to be one."""
    if not Switch.COMPARE.is_on:
        return
    COMPARISON.check(*attachment.modules)
    if not _comparisons:
        _comparisons.append(Comparison())
        atexit.register(_comparisons[0].report_if_unfinished)
        on_revert(lambda: atexit.unregister(_comparisons.pop().report_if_unfinished))
    _comparisons[0].add(attachment)


@untraced
def _before_forward(module: nn.Module, args: object) -> None:
    """A plain function, so that the model can still be copied and pickled."""
    for comparison in _comparisons:
        comparison.begin_forward()


def _alive(attachments: list[ref[Attachment]]) -> list[Attachment]:
    return [one for one in (reference() for reference in attachments) if one is not None and not one.is_closed]


def _baseline(attachment: Attachment) -> str:
    return f"plain {attachment.adapter.info.name}"


def _report(compressed: list[float], plain: list[float], stays_plain: bool, baseline: str) -> None:
    speedup = median(plain) / median(compressed)
    results = {"compressed_seconds": compressed, "plain_seconds": plain, "speedup": speedup, "stays_plain": stays_plain}
    write_event("compare", results)
    overlaps = min(plain) <= max(compressed) and min(compressed) <= max(plain)
    caveat = ", which is within the spread" if overlaps else ""
    winner = baseline if stays_plain else "decent-opt"
    print_rank0(f"--compare: with decent-opt, {_describe(compressed)}")
    print_rank0(f"--compare: with {baseline}, {_describe(plain)}")
    print_rank0(f"--compare: decent-opt is {speedup:.2f} times as fast{caveat}; continuing with {winner}")


def _describe(seconds: list[float]) -> str:
    return f"{median(seconds):.3g} s per step (median of {len(seconds)}, from {min(seconds):.3g} to {max(seconds):.3g})"
