"""Replace the replicas of an unmodified script with their average, at points that all ranks reach.

These are barriers and the ends of epochs, which DDP also requires all ranks to reach after the same step, and the saves
of plain FSDP2 scripts, which would combine the shards of different replicas. `reads.py` adds the places where a script
evaluates or saves.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

from decent_opt._compile import untraced
from decent_opt._patching import after_import, patch
from decent_opt.buckets.collectives import average_
from decent_opt.collectives.replacements import Replacements
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.merge import merge
from decent_opt.integrations._internal.launcher.rendezvous import BARRIERS, Point, Rendezvous
from decent_opt.integrations._internal.launcher.skips import (
    end_open_steps,
    has_all_ranks,
    is_default,
    reach,
    skip_tracker,
)
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.state.initial_sync import differing
from decent_opt.state.param_groups import STEP, WARMUP
from decent_opt.worker.worker import Worker

logger = logging.getLogger(__name__)

SAVES_BEFORE_WARNING = 8
MIN_STEPS_BETWEEN_SAVES = 16


def register_for_averaging(mixing: Any) -> None:
    """Register an optimizer or engine whose replicas are equal now, for `average_replicas`. This is a collective call.

    Args:
        mixing: An optimizer with `consensus_`, or a DeepSpeed engine.
    """
    script.stepped.discard(mixing)
    if mixing in script.registered:
        return
    script.registered[mixing] = None
    script.pid = os.getpid()
    script.thread = threading.current_thread()
    rounds = rounds_of(mixing)
    Replacements().after(rounds, "after_step", functools.partial(_note_step, mixing))
    if script.rendezvous is not None:
        script.rendezvous.close()
        script.rendezvous = None
        skip_tracker().follow(None)
    if any(worker.alone or worker.elastic is not None for worker in registered()):
        return
    transports = [one for worker in registered() for one in worker.connections]
    transports += [reads.lone.requests.transport for reads in script.reads if reads.lone is not None]
    script.rendezvous = Rendezvous(transports, rounds.replica.device)
    Replacements().before(rounds, "before_step", functools.partial(_count_step, rounds))


def registered() -> list[Worker]:
    """Return the workers of the registered optimizers and engines."""
    return [rounds_of(mixing) for mixing in script.registered]


def average_replicas() -> None:
    """Average the replicas of each registered model that has been stepped since it was last averaged.

    Raises:
        Disagreement: If the ranks do not call this after the same step.
    """
    if script.is_uneven:
        return
    reach(BARRIERS)
    is_reached = False
    while _stepped() and not is_reached:  # A rank may first evaluate weights that only it has swapped in.
        is_reached = script.rendezvous is None or script.rendezvous.barrier()
        _average()


def average_for_saving() -> bool:
    """Average the replicas before shards are saved, and return whether all ranks are here for further collectives."""
    rendezvous = script.rendezvous
    if not dist.is_initialized() or not script.is_own_thread:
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
        average_if_all_arrive()  # The others may be waiting at a barrier.
        return False
    if _stepped():
        _count_save()
        _average()
    return True


def average_if_all_arrive(is_swapped: bool = False) -> bool:
    """Average the replicas unless some ranks skip this point, and return whether nothing is left to do.

    Args:
        is_swapped: Whether this rank has swapped in other weights, which may differ even if no step has been taken.
    """
    if script.is_uneven:
        return False
    # Replicas are equal during the warm-up, in which the others would wait for this rank in their backward pass.
    groups = [rounds_of(mixing).group for mixing in (script.registered if is_swapped else _stepped())]
    if script.rendezvous is not None:
        if all(group[STEP] < group[WARMUP] for group in groups):
            return True
        if not script.rendezvous.all_arrive(Point.AVERAGE):
            return False
    _average()
    return True


def patch_averaging_points() -> None:
    """Patch the barriers and the saves of `torch.distributed.checkpoint` to average the replicas."""
    after_import("torch.distributed.checkpoint", _patch_checkpoint)
    for package in ("lightning.pytorch", "pytorch_lightning"):
        after_import(f"{package}.strategies.strategy", _patch_lightning)
    patch("torch.distributed", barrier=_averaging(dist.barrier), monitored_barrier=_averaging(dist.monitored_barrier))


def rounds_of(mixing: Any) -> Worker:
    """Return the worker of an optimizer or an engine."""
    rounds: Worker = getattr(mixing, "decent", mixing).rounds
    return rounds


def _averaging(barrier: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(barrier)
    def average_at_barrier(group: dist.ProcessGroup | None = None, *args: Any, **kwargs: Any) -> Any:
        # Background saves use a further group while the script trains.
        if is_default(group) or (script.is_own_thread and has_all_ranks(group)):
            average_replicas()
        return barrier(group, *args, **kwargs)

    return average_at_barrier


@untraced
def _count_step(rounds: Worker) -> None:
    if rounds not in registered()[-1:]:  # With several models, a rank cannot tell whose step it has missed.
        skip_tracker().follow(None)
    if script.rendezvous is not None and rounds not in script.open_steps:
        script.rendezvous.count_step()


def _stepped() -> list[Any]:
    """Return the optimizers and engines that have been stepped since their replicas were last averaged."""
    return [mixing for mixing in script.registered if mixing in script.stepped]


@untraced
def _note_step(mixing: Any) -> None:
    script.stepped.add(mixing)
    script.thread = threading.current_thread()


def _average() -> None:
    """Average the replicas that have been stepped or swapped. All ranks have met at a point."""
    swapped = {number: reads.is_swapped() for reads, number in script.reads.items()}
    answers = [swapped] if script.rendezvous is None else script.rendezvous.gather(swapped)
    due = _stepped()
    # Between a forward and a backward pass, autograd would reject the changed weights. It uses them instead.
    tensors = [t for reads in script.reads for t in (*reads.edits.parameters, *reads.rounds.non_optimized.buffers())]
    with torch.autograd._unsafe_preserve_version_counter(tuple(t for t in tensors if not t.is_inference())):
        for reads, number in list(script.reads.items()):
            if all(number in other for other in answers) and any(other[number] for other in answers):
                due = [mixing for mixing in due if mixing is not reads.mixing]
                if reads.average_swapped():
                    script.stepped.discard(reads.mixing)
        for mixing in due:
            script.stepped.discard(mixing)
            with rounds_of(mixing).compressed_averages():
                mixing.consensus_()


def _count_save() -> None:
    script.saves += 1
    steps = max(rounds.group[STEP] for rounds in registered())
    if script.saves == SAVES_BEFORE_WARNING and steps < script.saves * MIN_STEPS_BETWEEN_SAVES and not dist.get_rank():
        logger.warning(
            "state_dict() has averaged the replicas %d times in %d steps, and sends the whole model each time. Save "
            "less often, and update a moving average from parameters().",
            script.saves,
            steps,
        )


def _patch_lightning(module: Any) -> None:
    """Average at the end of `fit`, which neither exhausts its data loader nor reaches a barrier."""
    on_train_end = module.Strategy.on_train_end

    @functools.wraps(on_train_end)
    def average_at_end(self: object) -> None:
        average_replicas()
        on_train_end(self)

    patch(f"{module.__name__}.Strategy", on_train_end=average_at_end)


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
        shards = {name: value._local_tensor for name, value in on_mesh.items() if value.placements[0].is_replicate()}
        shared = set(shards).intersection(*transport.gather(list(shards)))  # A script may save others per rank.
        names = differing(transport, {name: shards[name] for name in sorted(shared)})
        average_(transport, [shards[name] for name in names], bytes_of_buckets(merge()))


def _named_leaves(value: object, name: str = "") -> Iterator[tuple[str, object]]:
    if not isinstance(value, Mapping | list | tuple):
        yield name, value
        return
    for key, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
        yield from _named_leaves(inner, f"{name}.{key}")
