"""Let an unmodified script evaluate and save the workers' average, wherever and on whichever ranks it does so.

A *read* is `eval()`, `state_dict()` or a copy of a model, serializing one of its parameters, or the start of a pass
over a distributed data loader. What follows depends on where the other ranks are (`rendezvous.py`):

* All ranks read, or wait at a barrier: the replicas are replaced by their average. If the script has swapped in other
  weights (`edits.py`), the method does not restart from those, because they may be swapped out again.
* Some ranks do not read: this one sees the average until its next training pass (`lone_average.py`).

Only the script's own threads can read. A background thread or a forked child cannot change a model that may be training
meanwhile, so it gets a warning.

A script that calls a method every few steps uses it for training, for example to update a moving average. Averaging
there would send more than the rounds do, so such calls are not reads. Serializing a parameter always is.
"""

from __future__ import annotations

import atexit
import functools
import logging
import os
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from itertools import compress, pairwise
from multiprocessing.process import BaseProcess
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, UntypedStorage, nn
from torch.utils.data import DataLoader, DistributedSampler

from decent_opt._compile import untraced
from decent_opt._patching import after_import, patch, patch_everywhere
from decent_opt.buckets.collectives import average_
from decent_opt.checkpoint.mixture import is_own_wanted, own_is_wanted, stop_watching
from decent_opt.collectives.replacements import Replacements
from decent_opt.communication import DistributedTransport
from decent_opt.integrations._internal.launcher.averaging import (
    average_if_all_arrive,
    average_replicas,
    register_for_averaging,
    registered,
    rounds_of,
)
from decent_opt.integrations._internal.launcher.edits import Edits, Samples, find_private, sample
from decent_opt.integrations._internal.launcher.lone_average import LoneAverage
from decent_opt.integrations._internal.launcher.masks import Masks
from decent_opt.integrations._internal.launcher.rendezvous import PASSES
from decent_opt.integrations._internal.launcher.shared_updates import SharedUpdates
from decent_opt.integrations._internal.launcher.skips import count_pass, end_open_steps, is_default, settle
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.state.initial_sync import differing, parameters_of
from decent_opt.state.param_groups import STEP
from decent_opt.worker.averaging import restored

logger = logging.getLogger(__name__)

# A call is a habit if it is the third in a row after at most this many steps, counting the start as the first.
_HABIT_STEPS = {"eval": 4, "state_dict": 16, "copy": 16, "load": 16, "callback": 4, "pass": 4}


class Reads:
    """What reads need to know about the weights of one worker, whose hooks keep this object alive.

    Attributes:
        lone: None for a sharded model, which no rank can read alone.
    """

    def __init__(self, mixing: Any, is_sharded: bool) -> None:
        self.mixing = mixing
        self.rounds = rounds = rounds_of(mixing)
        self.edits = Edits(self._trained_parameters)
        masks = Masks(rounds, self.edits)
        self.lone = None if is_sharded else LoneAverage(rounds, self.edits, masks)
        self._last_read: Tensor | None = None
        self._updates_at_once = False
        Replacements().before(rounds, "close", self.close)
        self._follow_steps()

    def samples(self) -> Samples:
        """Return the samples of the last step."""
        self.rounds.follow_moves()
        return self.edits.samples(sample(self.edits.parameters).cpu())

    def is_swapped(self) -> bool:
        """Return whether the script has swapped in other weights. This ends the showing of a lone average."""
        if self.lone is not None:
            self.lone.hide()
        return bool(self.samples().are_swapped().any())

    @torch.no_grad()
    def average_swapped(self) -> bool:
        """Average the weights that plain DDP would have equal, and return whether there are any. Collective."""
        is_private = find_private(self.rounds.transport.gather(list(self.samples())))
        if any(script.rendezvous.gather(bool(is_private.any() and is_private.all()))):
            return False
        self._average_except(is_private)
        return True

    def is_read(self) -> bool:
        """Return whether the weights are still those of the last read."""
        return self._last_read is not None and torch.equal(self._last_read, self.samples().edited.nan_to_num())

    def is_own_replica(self) -> bool:
        """Return whether a step has followed the last read. This uses no device, so a forked child may ask."""
        return self.mixing in script.stepped and self._last_read is None

    def index_of(self, storage: UntypedStorage) -> int | None:
        """Return the index of the parameter that a storage holds, if any."""
        return next((i for i, p in enumerate(self.edits.parameters) if p.untyped_storage() is storage), None)

    def has_unread(self, storage: UntypedStorage) -> bool:
        """Return whether a storage holds weights that no read has left there. A save asks this for each tensor."""
        index = self.index_of(storage)
        if index is None or self._last_read is None:
            return index is not None
        return not torch.equal(self._last_read[index], sample([self.edits.parameters[index]])[0].cpu().float())

    def end_read(self) -> None:
        """Remember the weights that a read has left."""
        self._last_read = self.samples().edited.nan_to_num()

    def close(self) -> None:
        """Stop following the model."""
        script.reads.pop(self, None)
        if self.lone is not None:
            self.lone.close()

    def _trained_parameters(self) -> Iterable[Tensor]:
        optimizer = self.rounds.optimizer
        return (p for p in parameters_of(optimizer) if p.requires_grad or p in optimizer.state)

    def _follow_steps(self) -> None:
        Replacements().before(self.rounds, "before_step", self._before_step)
        Replacements().after(self.rounds, "after_step", self._after_step)
        Replacements().wrap(self.rounds, "consensus_", self._average)
        SharedUpdates(self.rounds)

    def _average_except(self, is_private: Tensor) -> None:
        with restored(list(compress(self.edits.parameters, is_private))), self.rounds.compressed_averages(False):
            self.mixing.consensus_()

    @untraced
    def _before_step(self) -> None:
        if self.rounds in script.open_steps:  # Another of the model's optimizers has begun this step.
            return
        self.rounds.follow_moves()
        if self.lone is not None and self.edits.are_usual and self._updates_at_once:
            # After the update, this rank could not give a reader its weights as the script would leave them.
            self.rounds.receive_early()
        with nullcontext() if self.lone is None else self.lone.lock:
            if self.lone is not None:
                self.lone.before_update()
            self.edits.begin_update()
        self._last_read = None

    @untraced
    def _after_step(self) -> None:
        self.edits.end_update()
        self._updates_at_once = script.rendezvous is not None and not script.rendezvous.counts[PASSES]
        if self.lone is not None:
            self.lone.after_update()

    def _average(self, consensus_: Callable[[], None]) -> None:
        if self.lone is not None:
            with self.rounds.as_trained():
                self.lone.adopt()
        consensus_()
        self.edits.end_average()


class TrainerReads(Reads):
    """Serves the callbacks of a Trainer, which averages the replicas for its own evaluations and saves."""

    def __init__(self, mixing: Any, is_sharded: bool) -> None:
        super().__init__(mixing, is_sharded)
        self._habits: dict[str, deque[int]] = {}
        Replacements().before(self.rounds, "averaged", self.begin_pass)

    def begin_pass(self) -> None:
        """Return to this worker's own weights, and let other ranks have them."""
        if self.lone is not None:
            self.lone.hide()
            self.lone.settle()

    def show_average(self) -> bool:
        """Put the average into the model for a call of `state_dict`, and return False if that is not possible."""
        return self.lone is not None and not _is_habit(self._habits, "callback", self.edits.steps) and self.lone.show()

    def _average(self, consensus_: Callable[[], None]) -> None:
        self.begin_pass()  # The ranks have not met, so some may still get a lone average that others cannot adopt.
        consensus_()
        self.edits.end_average()


class EngineReads(Reads):
    """Serves a DeepSpeed engine with a whole model on each rank, which it overwrites from its master weights."""

    def is_swapped(self) -> bool:
        """Return whether the script has edited the model at all, since the master weights lack such edits."""
        super().is_swapped()
        return all(p.numel() for p in self.edits.parameters) and bool(self.samples().edit_sizes().any())

    def _trained_parameters(self) -> Iterable[Tensor]:
        return (p for p in self.mixing.module.parameters() if p.requires_grad)

    def _follow_steps(self) -> None:
        Replacements().wrap(self.mixing, "step", self._step)
        Replacements().wrap(self.mixing, "consensus_", self._average)
        self.mixing.register_forward_pre_hook(count_pass)

    def _step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self.mixing.is_gradient_accumulation_boundary():
            return step(*args, **kwargs)
        self._before_step()
        result = step(*args, **kwargs)
        self._after_step()
        return result

    def _average_except(self, is_private: Tensor) -> None:
        shared = {str(index): p.data for index, p in enumerate(compress(self.edits.parameters, ~is_private))}
        transport = self.rounds.transport
        average_(transport, [shared[name] for name in differing(transport, shared)], self.rounds.bucket_bytes)
        self.edits.end_average()


def follow_engine(engine: Any) -> None:
    """Register a DeepSpeed engine for averaging, and show the average to reads of its model. Collective."""
    register_for_averaging(engine)
    if not engine.zero_optimization_partition_weights():  # ZeRO-3 is read while gathered, and cannot be averaged then.
        follow_reads(engine.module, engine, kind=EngineReads)


def follow_reads(model: nn.Module, mixing: Any, is_sharded: bool = False, kind: type[Reads] = Reads) -> None:
    """Show the average to reads of a model, whose optimizer has just been registered. This is a collective call."""
    stop_watching(model)
    if script.rendezvous is None:
        return
    script.reads[kind(mixing, is_sharded)] = next(script.numbers)
    atexit.unregister(_end_script)
    atexit.register(_end_script)  # This runs before the rendezvous ends.
    # The parts of a sharded model may be read in the middle of its forward pass, where it cannot be averaged.
    for module in [model] if is_sharded else model.modules():
        if module is model or any(parameter.requires_grad for parameter in module.parameters()):
            script.habits[module] = {}


@untraced
def read(alone: bool = True) -> None:
    """Put the average into the models. Without `alone`, do so only if all ranks take part."""
    if not _may_read():
        return
    end_open_steps()
    settle()
    followed = list(script.reads)
    if len(followed) == len(registered()) and all(reads.is_read() for reads in followed):
        return
    swapped = [reads for reads in followed if reads.is_swapped()]
    is_cut_off = _has_lost_peer()  # A script may save as it fails, and the store may have been on that peer's host.
    if is_cut_off or not average_if_all_arrive(bool(swapped)):
        if not alone:
            return
        unequal = [reads for reads in followed if reads in swapped or reads.mixing in script.stepped]
        _read_alone([] if is_cut_off else unequal)
    for reads in followed:
        reads.end_read()


def _may_read() -> bool:
    return script.is_own_thread and os.getpid() == script.pid and _wants_average()


def _wants_average() -> bool:
    return dist.is_initialized() and not is_own_wanted()


def _has_lost_peer() -> bool:
    transports = (one for worker in registered() if worker.elastic is None for one in worker.connections)
    return any(isinstance(one, DistributedTransport) and one.has_lost_peer for one in transports)


def _read_alone(unequal: list[Reads]) -> None:
    shown = {reads.mixing for reads in unequal if reads.lone is not None and reads.lone.show()}
    if not script.stepped <= shown:
        _warn_of_own_replica(
            "the other ranks can neither join it nor send their weights", "call a barrier on all ranks first"
        )


def _read_in_background(followed: Iterable[Reads]) -> None:
    if any(reads.is_own_replica() for reads in followed):
        _warn_of_own_replica(
            "it does so in a background thread or process", "pass that a copy of state_dict() from the training loop"
        )


def _warn_of_own_replica(reason: str, advice: str) -> None:
    if not script.has_used_own_replica:
        script.has_used_own_replica = True
        message = "Rank %d evaluates or saves its own replica, because %s. To use the average, %s."
        logger.warning(message, dist.get_rank(), reason, advice)


# -- patches ---------------------------------------------------------------------------------------------------------


def patch_reads() -> None:
    """Patch the functions with which a script evaluates or saves a model."""
    train = nn.Module.train
    evaluate = _reading(train, "eval")

    @functools.wraps(train)
    def train_or_evaluate(self: nn.Module, mode: bool = True) -> Any:
        return (train if mode else evaluate)(self, mode)

    state_dict = _reading(nn.Module.state_dict, "state_dict")
    get_state = _reading(nn.Module.__getstate__, "copy")
    # A slower rank may still read the weights that a load overwrites.
    load = _reading(nn.Module.load_state_dict, "load", alone=False)
    patch(
        "torch.nn.Module", train=train_or_evaluate, state_dict=state_dict, __getstate__=get_state, load_state_dict=load
    )
    # `torch.save`, pickle and safetensors call these for each tensor, before they read any.
    patch("torch.serialization", location_tag=_serializing(torch.serialization.location_tag, lambda storage: storage))
    after_import("safetensors.torch", _patch_safetensors)
    patch("torch.utils.data.DataLoader", __iter__=_reading_if_distributed(DataLoader.__iter__))
    after_import("accelerate.data_loader", _patch_accelerate)
    destroy = dist.destroy_process_group

    @functools.wraps(destroy)
    def read_and_destroy(group: dist.ProcessGroup | None = None) -> Any:
        if script.rendezvous is not None and is_default(group):
            if script.stepped and script.reads and _is_ending_normally():  # The script may save afterward.
                read(alone=dist.get_rank() == 0)
            _end_script()
        return destroy(group)

    patch_everywhere("torch.distributed", "destroy_process_group", read_and_destroy)
    sys_exit = sys.exit

    @functools.wraps(sys_exit)
    def note_and_exit(status: Any = None) -> None:
        if status and _may_read():  # `atexit` cannot see it, and `mp.spawn` ends like this after any exception.
            script.failed_at = _steps()
        sys_exit(status)

    patch("sys", exit=note_and_exit)
    run_process = BaseProcess._bootstrap  # type: ignore[attr-defined]

    @functools.wraps(run_process)
    def run_and_note(*args: Any, **kwargs: Any) -> Any:
        if status := run_process(*args, **kwargs):  # A forked process then runs the exit handlers without `sys.exit`.
            script.failed_at = _steps()
        return status

    patch("multiprocessing.process.BaseProcess", _bootstrap=run_and_note)


def _end_script() -> None:
    """Keep answering requests for the average while another rank may still evaluate or save."""
    if script.rendezvous is not None and script.stepped and script.reads and _is_ending_normally():
        settle()
        script.rendezvous.wait_for_end()
    for reads in list(script.reads):
        reads.close()


def _is_ending_normally() -> bool:
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    return script.failed_at != _steps() and (error is None or (isinstance(error, SystemExit) and not error.code))


def _reading(method: Callable[..., Any], kind: str, alone: bool = True) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or self not in script.habits or not _wants_average():
            return method(self, *args, **kwargs)
        if not _may_read():
            _read_in_background(list(script.reads) if alone else [])
        elif not _is_habit(script.habits[self], kind, _steps()) and (alone or script.stepped):
            read(alone)
        with own_is_wanted():  # The method calls itself for the submodules.
            return method(self, *args, **kwargs)

    return call


def _steps() -> int:
    return sum(reads.edits.steps for reads in script.reads)


def _is_habit(habits: dict[str, deque[int]], kind: str, step: int) -> bool:
    """Record a call, and return whether the script has been making it every few steps."""
    calls = habits.setdefault(kind, deque([0], maxlen=3))
    if step != calls[-1]:
        calls.append(step)
    return len(calls) == 3 and all(0 < later - earlier <= _HABIT_STEPS[kind] for earlier, later in pairwise(calls))


def _serializing(function: Callable[[Any], Any], storage_of: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(function)
    def call(item: Any) -> Any:
        followed = [reads for reads in list(script.reads) if reads.lone]
        if _may_read():
            if any(reads.has_unread(storage_of(item)) for reads in followed):
                read()
        elif _wants_average():
            _read_in_background(reads for reads in followed if reads.index_of(storage_of(item)) is not None)
        return function(item)

    return call


def _patch_safetensors(module: Any) -> None:
    patch("safetensors.torch", storage_ptr=_serializing(module.storage_ptr, Tensor.untyped_storage))


def _patch_accelerate(module: Any) -> None:
    iterate = module.DataLoaderShard.__iter__

    @functools.wraps(iterate)
    def __iter__(self: Any) -> Iterator[Any]:
        return _read_around(self, iterate(self))

    patch("accelerate.data_loader.DataLoaderShard", __iter__=__iter__)


def _reading_if_distributed(iterate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(iterate)
    def __iter__(self: Any) -> Any:
        return _Pass(self, iterate(self)) if isinstance(self.sampler, DistributedSampler) else iterate(self)

    return __iter__


class _Pass:
    """Stands for the iterator of a data loader, whose length and attributes a script may use."""

    def __init__(self, loader: Any, iterator: Any) -> None:
        self._iterator = iterator
        self._batches = _read_around(loader, iterator)

    def __iter__(self) -> _Pass:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return len(self._iterator)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_iterator"), name)


def _read_around(loader: Any, iterator: Iterator[Any]) -> Iterator[Any]:
    if _may_read() and not _is_habit(vars(loader).setdefault("_decent_opt_habits", {}), "pass", _steps()):
        read()
    before = {id(rounds): rounds.group[STEP] for rounds in registered()}
    batches = 0
    for batch in iterator:
        batches += 1
        yield batch
    if not _may_read():  # A thread that fetches ahead gets here in the middle of any step.
        return
    # An epoch has a batch for each step. A loader that one rank samples from now and then has fewer.
    if any(0 < rounds.group[STEP] - before.get(id(rounds), 0) <= batches for rounds in registered()):
        average_replicas()
    else:
        read(alone=False)
