"""Save a run: every rank its own part, in torch.distributed.checkpoint's format.

    checkpoint.save("runs/step-1000", model=model, optimizer=optimizer, extra={"scheduler": scheduler.state_dict()})
    extra = checkpoint.load("runs/step-1000", model=model, optimizer=optimizer)

Between rounds the workers differ on purpose: in parameters, moments, public copies, residuals. One file of rank 0
loses all others, and torch.distributed.checkpoint itself keeps one rank's copy of a plain tensor that is stored under
one key. So rank r of n writes `rank-r-of-n` inside the folder, a checkpoint for itself. No rank waits for another one:
one may save alone, and `async_save` writes in a thread. A round in flight is part of the optimizer's state.

With `exact=False` the workers save their average together. Each writes a share of it into its part.
"""

from __future__ import annotations

import os
import shutil
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.checkpoint.api import CheckpointException

from decent_opt.checkpoint.collect import Given, HasState, collect, collect_together
from decent_opt.checkpoint.disk_full import is_full, say_not_saved
from decent_opt.checkpoint.files import latest, saved_ranks, write
from decent_opt.checkpoint.loading import load
from decent_opt.checkpoint.mixture import own_is_wanted

__all__ = ["async_save", "latest", "load", "save", "save_together", "saved_ranks"]

_threads = ThreadPoolExecutor(max_workers=1, thread_name_prefix="decent_opt checkpoint")


def save(
    folder: str | os.PathLike[str],
    *,
    model: nn.Module | None = None,
    optimizer: torch.optim.Optimizer | None = None,
    hook: HasState | None = None,
    extra: Any = None,
    process_group: dist.ProcessGroup | None = None,
    exact: bool = True,
) -> None:
    """Write this rank's part; every rank calls it, in any order and at any time.

    Where the disk is full a warning says so, and training goes on; earlier checkpoints stay as they are.

    Args:
        folder: of this save alone.
        model: its parameters and buffers; a DDP or compiled model is unwrapped.
        optimizer: any; a round of ours that is in flight is waited for, and its correction is saved.
        hook: the state of `block_sparse_hook` or `compressed_hook`, or of anything else that differs by rank.
        extra: numbers, strings, tensors, and lists and dicts of these: counters, a scheduler's state, random states.
        process_group: the workers, where they are not the whole world.
        exact: save each worker's own state, from which it goes on to the bit. False: the workers' average alone, of
            parameters and moments, which takes the room of one plain checkpoint; collective.

    Raises:
        ConfigError: this rank's part is there already; or `extra` has what cannot be loaded without running code.
    """
    _write(*_collect(folder, Given(model, optimizer, hook, extra), process_group, exact))


def async_save(
    folder: str | os.PathLike[str],
    *,
    model: nn.Module | None = None,
    optimizer: torch.optim.Optimizer | None = None,
    hook: HasState | None = None,
    extra: Any = None,
    process_group: dist.ProcessGroup | None = None,
    exact: bool = True,
) -> Future[bool]:
    """`save`, which copies everything to host memory at once and writes in a thread; call `result()` before the next.

    Training may go on: what is written is what was there when this was called. The result is False if the disk is full.
    """
    part, entries = _collect(folder, Given(model, optimizer, hook, extra), process_group, exact)
    copies = {name: tensor.detach().to("cpu", copy=True) for name, tensor in entries.items()}
    return _threads.submit(_write, part, copies)


def save_together(
    folder: str | os.PathLike[str],
    model: nn.Module | None,
    optimizer: torch.optim.Optimizer | None,
    extra: Any,
    exact: bool,
) -> bool:
    """`save` for frameworks whose ranks save at once: what several hold alike is written once. Was there room?"""
    return _write(*collect_together(folder, Given(model, optimizer, None, extra), None, exact))


def _collect(
    folder: str | os.PathLike[str], given: Given, process_group: dist.ProcessGroup | None, exact: bool
) -> tuple[Path, dict[str, Tensor]]:
    with own_is_wanted():
        if exact:
            return collect(folder, given, process_group)
        return collect_together(folder, given, process_group, exact=False)


def _write(part: Path, entries: dict[str, Tensor]) -> bool:
    """Write a part; False, and a warning, if the disk is full."""
    try:
        write(part, entries)
    except (Exception, CheckpointException) as error:  # the latter is none of the former
        if not is_full(error, part):
            raise
        shutil.rmtree(part, ignore_errors=True)
        say_not_saved(part)
        return False
    return True
