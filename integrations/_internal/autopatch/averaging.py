"""When the workers of an unchanged script take their average, so that what it evaluates and saves is that of all.

A loop does not say that it is about to evaluate. But some places are reached by all workers after the same step: where
a pass over data begins or ends that is dealt out among them, since DDP demands as many steps of each, and a barrier.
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

_equal_since: WeakKeyDictionary[Any, int] = WeakKeyDictionary()  # after how many steps the workers took their average


def will_meet(mixing: Any) -> None:
    """From here on the workers take the average of what it trains.

    Args:
        mixing: an optimizer with `consensus_`, or DeepSpeed's engine.
    """
    _equal_since[mixing] = _steps(mixing)


def meet() -> None:
    """Take the average, unless nobody has stepped since the last time; all workers call it after the same step."""
    for mixing, since in list(_equal_since.items()):
        if (steps := _steps(mixing)) != since:
            _equal_since[mixing] = steps
            mixing.consensus_()


def _steps(mixing: Any) -> int:
    return int(getattr(mixing, "decent", mixing).rounds.group[STEP])


def watch_meetings() -> None:
    """Have the workers meet at each of these places."""
    DataLoader.__iter__ = _dealt_out(DataLoader.__iter__)  # type: ignore[method-assign]
    after_import("accelerate.data_loader", _watch_accelerate)
    barrier = dist.barrier

    @functools.wraps(barrier)
    def meet_at_barrier(group: dist.ProcessGroup | None = None, *args: Any, **kwargs: Any) -> Any:
        if group is None or group is dist.group.WORLD:
            meet()
        return barrier(group, *args, **kwargs)

    dist.barrier = meet_at_barrier


def _watch_accelerate(module: Any) -> None:
    loader = module.DataLoaderShard
    loader.__iter__ = _meeting_around(loader.__iter__)


def _dealt_out(iterate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    around = _meeting_around(iterate)

    @functools.wraps(iterate)
    def __iter__(self: Any) -> Any:
        return (around if isinstance(self.sampler, DistributedSampler) else iterate)(self)

    return __iter__


def _meeting_around(iterate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(iterate)
    def __iter__(self: Any) -> Iterator[Any]:
        meet()
        yield from iterate(self)
        meet()

    return __iter__
