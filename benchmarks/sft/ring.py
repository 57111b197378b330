"""Count what a rank's collectives would send to other hosts on rings, as with NCCL. gloo's reduce-scatter sends more.

Each of n ranks sends (n - 1) / n of the full tensor to its successor, and twice that in an all-reduce.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

# For each collective, the position of the argument with the full tensor, and the number of passes around the ring.
COLLECTIVES = {
    "all_gather": (0, 1),
    "all_gather_into_tensor": (0, 1),
    "all_gather_single": (0, 1),
    "all_reduce": (0, 2),
    "reduce_scatter": (1, 1),
    "reduce_scatter_single": (1, 1),
    "reduce_scatter_tensor": (1, 1),
}


class RingTraffic:
    """Wraps the collectives of `torch.distributed`, and sums this rank's bytes in `nbytes`."""

    def __init__(self) -> None:
        self.nbytes = 0.0
        for name, (position, passes) in COLLECTIVES.items():
            if hasattr(dist, name):  # The names depend on torch's version.
                setattr(dist, name, self._counting(getattr(dist, name), position, passes))

    def _counting(self, collective: Callable[..., Any], position: int, passes: int) -> Callable[..., Any]:
        signature = inspect.signature(collective)

        @functools.wraps(collective)
        def counted(*args: Any, **kwargs: Any) -> Any:
            arguments = signature.bind(*args, **kwargs).arguments
            full = list(arguments.values())[position]
            tensors = full if isinstance(full, list) else [full]
            self.nbytes += passes * _remote_share(arguments.get("group")) * sum(tensor.nbytes for tensor in tensors)
            return collective(*args, **kwargs)

        return counted


def _remote_share(group: dist.ProcessGroup | None) -> float:
    """Return the share of a full tensor that leaves this rank's host through this rank in one pass."""
    group = group or dist.group.WORLD
    ranks = dist.get_process_group_ranks(group)
    successor = ranks[(dist.get_rank(group) + 1) % len(ranks)]
    per_host = int(os.environ["LOCAL_WORLD_SIZE"])
    if successor // per_host == dist.get_rank() // per_host:
        return 0.0
    return (len(ranks) - 1) / len(ranks)
