"""Save a run with one part per rank, in the format of torch.distributed.checkpoint.

    checkpoint.save("runs/step-1000", model=model, optimizer=optimizer, extra={"scheduler": scheduler.state_dict()})
    extra = checkpoint.load("runs/step-1000", model=model, optimizer=optimizer)

Between rounds, the workers differ by design in their parameters, moments, public copies and residuals. Saving only on
rank 0 loses the other workers' state, and so does torch.distributed.checkpoint, which keeps one rank's copy of a plain
tensor per key. Rank r of n therefore writes a separate checkpoint, `rank-r-of-n`, inside the folder. Except within a
host with `hosts=`, no rank waits for another, so one may save alone, and `async_save` can write in a thread. A round in
flight is saved as part of the optimizer's state.

With `exact=False`, the workers save their average collectively, and each writes a share of it into its part.
"""

from __future__ import annotations

import errno
import os
import shutil
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.checkpoint.api import CheckpointException

from decent_opt.buckets.host_copy import release_pinned_memory, return_freed_memory
from decent_opt.checkpoint.collect import SaveRequest, collect, collect_together, saving_ranks
from decent_opt.checkpoint.disk_full import DiskFullError, is_full, write_together
from decent_opt.checkpoint.mixture import own_is_wanted
from decent_opt.checkpoint.storage import store
from decent_opt.state.optimizer_state import HasState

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
    """Save this rank's part of a checkpoint. Every rank must call this, in any order and at any time.

    With `hosts=`, the ranks of a host must call this together. They hold one replica, so if you write your own files
    instead, they must all load the same one, except for their parts of the optimizer state with `shard_state`.

    Args:
        folder: The folder of the checkpoint. Each save needs a new one.
        model: The model whose parameters and buffers are saved. A DDP or compiled model is unwrapped.
        optimizer: Any optimizer. If a round is in flight, this waits for it and saves its pending correction.
        hook: The state of `block_sparse_hook` or `compressed_hook`, or any other state that differs between ranks.
        extra: Numbers, strings, tensors, and lists and dicts of these, such as counters, a scheduler's state or RNG
            states. An `OrderedDict` or a `Counter` keeps its type, and other mappings are loaded as dicts.
        process_group: The ranks that save, or None for all.
        exact: Whether to save each worker's own state, from which it resumes bit-exactly. If False, only the workers'
            average parameters and moments are saved, which takes the space of one plain checkpoint and makes the call
            collective.

    Raises:
        ConfigError: If this rank's part already exists, or if `extra` cannot be loaded without running code.
        OSError: If the part cannot be written. With `exact=False`, all ranks raise an error.
    """
    part, entries = _collect(folder, SaveRequest(model, optimizer, hook, extra), process_group, exact)
    if exact:
        _write(part, entries)
    else:
        _write_together(part, entries, optimizer, process_group)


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
    """Save like `save`, but copy the state to host memory and write it in a background thread.

    Training can continue, because the copy is complete when this function returns.

    Returns:
        A future. Call its `result()` before the next save: it returns True, or raises the error of a failed write.
    """
    part, entries = _collect(folder, SaveRequest(model, optimizer, hook, extra), process_group, exact)
    copies = {name: tensor.detach().to("cpu", copy=True) for name, tensor in entries.items()}
    return _threads.submit(_write, part, copies)


def save_together(
    folder: str | os.PathLike[str],
    model: nn.Module | None,
    optimizer: torch.optim.Optimizer | None,
    extra: Any,
    exact: bool,
) -> None:
    """Save collectively, writing tensors that are identical across ranks once. A failure raises on all ranks."""
    part, entries = collect_together(folder, SaveRequest(model, optimizer, None, extra), None, exact)
    _write_together(part, entries, optimizer, None)
    release_pinned_memory()  # With FSDP2, the framework has just written its own files through pinned copies.


def _collect(
    folder: str | os.PathLike[str], given: SaveRequest, process_group: dist.ProcessGroup | None, exact: bool
) -> tuple[Path, dict[str, Tensor]]:
    with own_is_wanted():
        if exact:
            return collect(folder, given, process_group)
        return collect_together(folder, given, process_group, exact=False)


def _write_together(
    part: Path,
    entries: dict[str, Tensor],
    optimizer: torch.optim.Optimizer | None,
    process_group: dist.ProcessGroup | None,
) -> None:
    with saving_ranks(optimizer, process_group, cpu_only=True) as transport:
        try:
            write_together(transport, part, lambda: _write(part, entries))
        except DiskFullError:
            shutil.rmtree(part, ignore_errors=True)  # It needs the tensors that the failed rank was to write.
            raise


def _write(part: Path, entries: dict[str, Tensor]) -> bool:
    """Write a part. If the disk is full, remove what was written. This frees `entries`."""
    try:
        store(part, entries)
    except (Exception, CheckpointException) as error:  # The latter does not derive from Exception.
        if is_full(error, part):
            shutil.rmtree(part, ignore_errors=True)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(part)) from error
        if isinstance(error, CheckpointException):
            raise OSError(f"{part} was not saved: {next(iter(error.failures.values()))[0]}") from error
        raise
    entries.clear()
    return_freed_memory()
    return True
