"""Average the replicas of an unmodified script, so that it evaluates and saves the averaged model.

A training loop does not announce that it is about to evaluate. Replicas are therefore averaged at two kinds of points:

* Barriers and the end of an epoch, which DDP also requires all ranks to reach after the same step.
* The start of a pass over a distributed data loader, `model.eval()` and `model.state_dict()`, but only if all ranks get
  there (`rendezvous.py`). A rank that is alone continues with its own replica.

Saves of plain FSDP2 scripts always average, because they would combine the shards of different replicas.
"""

from __future__ import annotations

import functools
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

from decent_opt._compile import untraced
from decent_opt._patching import after_import, patch
from decent_opt.buckets.collectives import average_
from decent_opt.collectives.replacements import Replacements
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.merge import merge
from decent_opt.integrations._internal.launcher.rendezvous import BARRIERS, Point, Rendezvous
from decent_opt.integrations._internal.launcher.skips import end_open_steps, reach, skip_tracker
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.state.initial_sync import differing
from decent_opt.state.param_groups import STEP, WARMUP
from decent_opt.worker.worker import Worker

logger = logging.getLogger(__name__)

# A script that calls `eval()` or `state_dict()` after fewer steps uses it for training, for example to update a moving
# average. Averaging that often would send more than the rounds do.
MIN_STEPS_BETWEEN_READS = 16
SAVES_BEFORE_WARNING = 8


class _Reads:
    """Decide whether a call that reads a model is an evaluation or a save of the weights that are being trained.

    It is not if the script has swapped in other weights, such as a moving average, and will swap them out again. A few
    elements are copied after each step to notice that, because writes through `.data` leave no other trace.
    """

    def __init__(self, rounds: Worker, methods: tuple[str, ...]) -> None:
        trained = [p for p in rounds.replica.trainable().values() if p.numel()]
        self._sampled = trained[:1] + trained[-2:]
        self._after_step = self._sample()
        self._steps = 0
        self._called_at = dict.fromkeys(methods, 0)

    @untraced
    def count_step(self) -> None:
        """Record a step that has ended."""
        self._steps += 1
        self.take_sample()

    def take_sample(self) -> None:
        """Record that the present weights are the trained ones."""
        self._after_step = self._sample()

    def wants_average(self, method: str) -> bool:
        """Record a call of one of the model's methods, and return whether it should see the workers' average."""
        if method not in self._called_at:
            return False
        steps_between = self._steps - self._called_at[method]
        self._called_at[method] = self._steps
        return steps_between >= MIN_STEPS_BETWEEN_READS and not self.is_swapped()

    def is_swapped(self) -> bool:
        """Return whether the weights have changed since the last step, other than by a move or a cast."""
        return not all(torch.equal(new, old.to(new)) for new, old in zip(self._sample(), self._after_step, strict=True))

    def _sample(self) -> list[Tensor]:
        return [p.detach().as_strided((min(p.numel(), 64),), (1,)).clone() for p in self._sampled]


def register_for_averaging(mixing: Any) -> None:
    """Register an optimizer or engine whose replicas `average_replicas` should average. This is a collective call.

    Args:
        mixing: An optimizer with `consensus_`, or a DeepSpeed engine.
    """
    rounds = _rounds(mixing)
    is_new = mixing not in script.averaged_at
    script.averaged_at[mixing] = rounds.group[STEP]
    _keep_until_averaged()
    if not is_new:
        return
    for method in ("after_step", "enter_loaded"):  # These change the step count.
        Replacements().after(rounds, method, _keep_until_averaged)
    if script.rendezvous is not None:
        script.rendezvous.close()
        script.rendezvous = None
        skip_tracker().follow(None)
    if any(worker.alone or worker.elastic is not None for worker in registered()):
        return
    transports = [one for worker in registered() for one in worker.hosts.connections or worker.transports]
    script.rendezvous = Rendezvous(transports, rounds.replica.device)
    Replacements().before(rounds, "before_step", functools.partial(_count_step, rounds))


def average_before(model: nn.Module, rounds: Worker, *methods: str) -> None:
    """Average the replicas when all ranks call one of these methods of a model: "eval" or "state_dict"."""
    if script.rendezvous is None:
        return
    reads = _Reads(rounds, methods)
    script.reads[model] = reads
    Replacements().after(rounds, "after_step", reads.count_step)
    Replacements().after(rounds, "consensus_", reads.take_sample)


def registered() -> list[Worker]:
    """Return the workers of the registered optimizers and engines."""
    return [_rounds(mixing) for mixing in script.averaged_at]


def average_replicas() -> None:
    """Average the replicas of each registered model that has been stepped since it was last averaged.

    Raises:
        Disagreement: If the ranks do not call this after the same step.
    """
    reach(BARRIERS)
    if _stepped() and script.rendezvous is not None:
        script.rendezvous.barrier()
    _average()


def average_for_saving() -> bool:
    """Average the replicas before shards are saved, and return whether all ranks are here for further collectives.

    If the script has swapped in other weights, the method must not restart from them, so the caller averages those.
    """
    rendezvous = script.rendezvous
    if not dist.is_initialized() or threading.current_thread() is not threading.main_thread():
        return False
    end_open_steps()
    if rendezvous is None:
        _average()
        return True
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    if any(name.startswith("torch.distributed.checkpoint.") for name in callers):
        # These functions are collective. `all_arrive` could be misled by the collectives of an asynchronous save.
        reach(BARRIERS)
        rendezvous.barrier()
    elif not rendezvous.all_arrive(Point.SAVE):
        _meet_if_all_arrive()  # The others may be waiting at a barrier.
        return False
    for rounds in registered():
        rounds.wait_until_read()
    is_swapped = any(reads.is_swapped() for reads in script.reads.values())
    if _stepped() and not rendezvous.start_sum_(torch.tensor([float(is_swapped)], dtype=torch.float64))():
        _count_save()
        _average()
    return True


def patch_averaging_points() -> None:
    """Patch distributed data loaders, `dist.barrier` and the methods that read a model to average the replicas."""
    patch("torch.utils.data.DataLoader", __iter__=_average_if_distributed(DataLoader.__iter__))
    after_import("accelerate.data_loader", _patch_accelerate)
    after_import("torch.distributed.checkpoint", _patch_checkpoint)
    barrier = dist.barrier
    train = nn.Module.train
    state_dict = nn.Module.state_dict

    @functools.wraps(barrier)
    def average_at_barrier(group: dist.ProcessGroup | None = None, *args: Any, **kwargs: Any) -> Any:
        if group is None or group is dist.group.WORLD:
            average_replicas()
        return barrier(group, *args, **kwargs)

    @functools.wraps(train)
    def average_at_eval(self: nn.Module, mode: bool = True) -> Any:
        if not mode:
            _before_read(self, "eval")
        return train(self, mode)

    @functools.wraps(state_dict)
    def average_at_state_dict(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        _before_read(self, "state_dict")
        return state_dict(self, *args, **kwargs)

    patch("torch.distributed", barrier=average_at_barrier)
    patch("torch.nn.Module", train=average_at_eval, state_dict=average_at_state_dict)


def _rounds(mixing: Any) -> Worker:
    rounds: Worker = getattr(mixing, "decent", mixing).rounds
    return rounds


@untraced
def _count_step(rounds: Worker) -> None:
    if rounds not in registered()[-1:]:  # With several models, a rank cannot tell whose step it has missed.
        skip_tracker().follow(None)
    if script.rendezvous is not None and rounds not in script.open_steps:
        script.rendezvous.count_step()


def _stepped() -> list[Any]:
    """Return the optimizers and engines that have been stepped since their replicas were last averaged."""
    return [mixing for mixing, step in script.averaged_at.items() if _rounds(mixing).group[STEP] != step]


@untraced
def _keep_until_averaged() -> None:
    """Keep exactly those optimizers and engines alive whose average is due.

    Ranks collect garbage at different times, so otherwise only some of them might start that collective.
    """
    script.kept = set(_stepped())


def _average() -> None:
    for mixing in _stepped():
        script.averaged_at[mixing] = _rounds(mixing).group[STEP]
        with _rounds(mixing).compressed_averages():
            mixing.consensus_()
        script.kept.discard(mixing)


def _meet_if_all_arrive() -> None:
    """Average the replicas, unless some ranks skip this point."""
    end_open_steps()
    if script.rendezvous is None:
        _average()
        return
    groups = [_rounds(mixing).group for mixing in _stepped()]
    # Replicas are equal during the warm-up, in which the other ranks would wait for this one in their backward pass.
    if all(group[STEP] < group[WARMUP] for group in groups):
        return
    if script.rendezvous.all_arrive(Point.AVERAGE):
        _average()
    elif not script.has_used_own_replica:
        script.has_used_own_replica = True
        logger.warning(
            "Rank %d evaluates or saves without the other ranks, so it uses its own replica instead of their average. "
            "To use the average, call a barrier on all ranks first.",
            script.rendezvous.rank,
        )


def _before_read(model: nn.Module, method: str) -> None:
    if (reads := script.reads.get(model)) is None:
        return
    end_open_steps()
    if reads.wants_average(method):
        # Between a forward and a backward pass, autograd would reject the changed weights. It uses them instead.
        tensors = tuple(t for t in (*model.parameters(), *model.buffers()) if not t.is_inference())
        with torch.autograd._unsafe_preserve_version_counter(tensors):
            _meet_if_all_arrive()


def _count_save() -> None:
    script.saves += 1
    steps = max(rounds.group[STEP] for rounds in registered())
    if script.saves == SAVES_BEFORE_WARNING and steps < script.saves * MIN_STEPS_BETWEEN_READS and not dist.get_rank():
        logger.warning(
            "state_dict() has averaged the replicas %d times in %d steps, and sends the whole model each time. Save "
            "less often, and update a moving average from parameters().",
            script.saves,
            steps,
        )


def _patch_checkpoint(module: Any) -> None:
    """Average in `save` itself, whose DTensors may come from `named_parameters` or from an earlier `state_dict`."""

    def averaging(save: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(save)
        def average_and_save(state_dict: Any, *args: Any, **kwargs: Any) -> Any:
            # `async_save` calls `save` again on its thread, where nothing is averaged.
            if script.replica_transports and average_for_saving():
                _average_shards(dict(_named_leaves(state_dict)))
            return save(state_dict, *args, **kwargs)

        return average_and_save

    functions = {"save": averaging(module.save), "async_save": averaging(module.async_save)}
    patch("torch.distributed.checkpoint", **functions)
    patch("torch.distributed.checkpoint.state_dict_saver", **functions)


@torch.no_grad()
def _average_shards(named: dict[str, Any]) -> None:
    """Average the DTensors that still differ between replicas, such as weights that the script has edited."""
    for mesh, transport in script.replica_transports.items():
        on_mesh = {name: value for name, value in named.items() if getattr(value, "device_mesh", None) == mesh}
        shards = {name: value.to_local() for name, value in on_mesh.items() if value.placements[0].is_replicate()}
        shared = set(shards).intersection(*transport.gather(list(shards)))  # A script may save others per rank.
        names = differing(transport, {name: shards[name] for name in sorted(shared)})
        average_(transport, [shards[name] for name in names], bytes_of_buckets(merge()))


def _named_leaves(value: object, name: str = "") -> Iterator[tuple[str, object]]:
    if not isinstance(value, Mapping | list | tuple):
        yield name, value
        return
    for key, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
        yield from _named_leaves(inner, f"{name}.{key}")


def _patch_accelerate(module: Any) -> None:
    patch("accelerate.data_loader.DataLoaderShard", __iter__=_average_before_and_after(module.DataLoaderShard.__iter__))


def _average_if_distributed(iterate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    averaging_iter = _average_before_and_after(iterate)

    @functools.wraps(iterate)
    def __iter__(self: Any) -> Any:
        return (averaging_iter if isinstance(self.sampler, DistributedSampler) else iterate)(self)

    return __iter__


def _average_before_and_after(iterate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(iterate)
    def __iter__(self: Any) -> Iterator[Any]:
        _meet_if_all_arrive()
        before = {id(rounds): rounds.group[STEP] for rounds in registered()}
        batches = 0
        for batch in iterate(self):
            batches += 1
            yield batch
        # An epoch has a batch for each step. A loader that one rank samples from now and then has fewer.
        if any(0 < rounds.group[STEP] - before.get(id(rounds), 0) <= batches for rounds in registered()):
            average_replicas()
        else:
            _meet_if_all_arrive()

    return __iter__
