"""Average DeepSpeed replicas, to save only their mean or to load a checkpoint with a different number of replicas.

DeepSpeed's files are always read by DeepSpeed itself. If a run has fewer replicas than the checkpoint, each replica
loads several saved ones in turn and sums their tensors.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._patching import replaced
from decent_opt.checkpoint.disk_full import DiskFullError, write_together
from decent_opt.checkpoint.disks import ranks_on_disk
from decent_opt.communication import control
from decent_opt.integrations._internal.deepspeed.engine import DecentEngine
from decent_opt.local_steps.averages.averaging import averaged_moments


@contextmanager
def average_of_all(decent: DecentEngine) -> Iterator[None]:
    """Temporarily replace each replica's model and moments with the workers' average."""
    moments = _moments(decent)
    with decent.averaged(), averaged_moments(decent.rounds.algorithm, moments):
        yield


@torch.no_grad()
def load_mean(decent: DecentEngine, saved: int, load: Callable[[int], Any]) -> Any:
    """Load the mean of the saved replicas into every replica. Collective.

    Args:
        decent: the engine wrapper to load into.
        saved: the number of replicas in the checkpoint.
        load: a function that makes DeepSpeed load the replica with a given index.

    Returns:
        The result of `load` for this replica's own index. That replica is loaded last, so its counters are kept.
    """
    transport = decent.rounds.transport
    total: list[Tensor] = []
    result = None
    # DeepSpeed's load is collective, so every rank must call it the same number of times.
    num_loads = -(-saved // transport.size)
    for turn in reversed(range(num_loads)):
        replica = transport.rank + turn * transport.size
        result = load(replica % saved)
        decent.carrier.follow_moments()
        weight = 1.0 if replica < saved else 0.0
        values = [tensor.float() * weight for tensor in _replica_tensors(decent)]
        total = [one + other for one, other in zip(total, values, strict=True)] if total else values
    for tensor, value in zip(_replica_tensors(decent), total, strict=True):
        transport.average_([value])
        tensor.copy_(value * (transport.size / saved))
    decent.masters.refresh()
    return result


def is_first_here(decent: DecentEngine, folder: Path) -> bool:
    """Return whether this rank's replica is the first among those that share `folder`. Collective.

    Machines without a shared file system each write their own copy.
    """
    engine = decent.engine
    replica = dist.get_process_group_ranks(engine.mpu.intra_node) if decent.masters.shares else [engine.global_rank]
    return min(ranks_sharing(folder)) in replica


def ranks_sharing(folder: Path) -> tuple[int, ...]:
    """Create `folder` and return the ranks whose files this rank sees in it. Collective."""
    return ranks_on_disk(folder, control())


@contextmanager
def written_by(engine: Any, writes: bool, folder: Path) -> Iterator[None]:
    """Make DeepSpeed's checkpoint writer write only if `writes` is true, and fail on all ranks or on none. Collective.

    The rest of DeepSpeed's save runs in either case, also after a failed write, because the other ranks wait for it.
    """
    writer = engine.checkpoint_engine
    failures: list[Exception] = []

    def guarded(write: Callable[..., Any], is_wanted: bool, *args: Any, **kwargs: Any) -> Any:
        try:
            return write(*args, **kwargs) if is_wanted and not failures else None
        except Exception as error:
            failures.append(error)

    def raise_failure() -> None:
        if failures:
            raise failures[0]

    with (
        replaced(writer, save=partial(guarded, writer.save, writes), makedirs=partial(guarded, writer.makedirs, True)),
        replaced(engine, _copy_recovery_script=partial(guarded, engine._copy_recovery_script, writes)),
        replaced(engine, _get_shared_params=partial(_tied_parameters, engine._get_shared_params)),
    ):
        yield
    write_together(control(), folder, raise_failure)


@contextmanager
def removed_if_full(folder: Path, tag: str) -> Iterator[None]:
    """Remove a partial checkpoint if the block raises `DiskFullError`. Collective."""
    try:
        yield
    except DiskFullError:
        if folder / tag != folder:  # With an empty tag, the folder may hold the script's other files.
            shutil.rmtree(folder / tag, ignore_errors=True)
        control().gather("has removed")  # The script may make room and save again.
        raise


def _tied_parameters(find: Callable[[], dict[str, str]]) -> dict[str, str]:
    """DeepSpeed lists them only on rank 0, so `zero_to_fp32.py` would drop them from the other hosts' copies."""
    from deepspeed import comm

    with replaced(comm, get_rank=lambda: 0):
        return find()


def _replica_tensors(decent: DecentEngine) -> list[Tensor]:
    """Return the tensors that differ between replicas: master weights, moments and floating-point buffers."""
    masters = [master.detach() for group in decent.masters.groups for master in group.values()]
    buffers = [buffer for buffer in decent.engine.module.buffers() if buffer.is_floating_point()]
    return [*masters, *_moments(decent), *buffers]


def _moments(decent: DecentEngine) -> list[Tensor]:
    state = decent.engine.basic_optimizer.state
    entries = [state.get(master, {}) for group in decent.masters.groups for master in group.values()]
    return [v for own in entries for _, v in sorted(own.items()) if torch.is_tensor(v) and v.is_floating_point()]
