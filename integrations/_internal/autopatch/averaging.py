"""Average the replicas of an unmodified script, so that it evaluates and saves the averaged model.

A training loop does not announce that it is about to evaluate. Replicas are therefore averaged at points that all
workers reach after the same step: at barriers, and at the start and end of each pass over a distributed data loader,
where DDP requires the same number of steps on every rank.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from decent_opt.integrations._internal.autopatch.after_import import after_import
from decent_opt.state.param_groups import STEP

# The step at which the replicas of each registered optimizer or engine were last averaged.
_last_averaged_step: WeakKeyDictionary[Any, int] = WeakKeyDictionary()


def will_meet(mixing: Any) -> None:
    """Register an optimizer or engine whose replicas `meet` should average.

    Args:
        mixing: An optimizer with `consensus_`, or a DeepSpeed engine.
    """
    _last_averaged_step[mixing] = _steps(mixing)


def meet() -> None:
    """Average the replicas of each registered model that has been stepped since it was last averaged.

    All workers must call this after the same step.
    """
    for mixing, since in list(_last_averaged_step.items()):
        if (steps := _steps(mixing)) != since:
            _last_averaged_step[mixing] = steps
            mixing.consensus_()


def watch_meetings() -> None:
    """Patch distributed data loaders and `dist.barrier` to average the replicas."""
    DataLoader.__iter__ = _average_if_distributed(DataLoader.__iter__)  # type: ignore[method-assign]
    after_import("accelerate.data_loader", _watch_accelerate)
    barrier = dist.barrier

    @functools.wraps(barrier)
    def average_at_barrier(group: dist.ProcessGroup | None = None, *args: Any, **kwargs: Any) -> Any:
        if group is None or group is dist.group.WORLD:
            meet()
        return barrier(group, *args, **kwargs)

    dist.barrier = average_at_barrier


def _steps(mixing: Any) -> int:
    return int(getattr(mixing, "decent", mixing).rounds.group[STEP])


def _watch_accelerate(module: Any) -> None:
    loader = module.DataLoaderShard
    loader.__iter__ = _average_before_and_after(loader.__iter__)


def _average_if_distributed(iterate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    averaging_iter = _average_before_and_after(iterate)

    @functools.wraps(iterate)
    def __iter__(self: Any) -> Any:
        return (averaging_iter if isinstance(self.sampler, DistributedSampler) else iterate)(self)

    return __iter__


def _average_before_and_after(iterate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(iterate)
    def __iter__(self: Any) -> Iterator[Any]:
        meet()
        yield from iterate(self)
        meet()

    return __iter__
