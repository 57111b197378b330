"""Save a run with one part per rank, in the format of torch.distributed.checkpoint.

    checkpoint.save("runs/step-1000", model=model, optimizer=optimizer, extra={"scheduler": scheduler.state_dict()})
    extra = checkpoint.load("runs/step-1000", model=model, optimizer=optimizer)

Between rounds, the workers differ by design in their parameters, moments, public copies and residuals. Saving only on
rank 0 loses the other workers' state, and so does torch.distributed.checkpoint, which keeps one rank's copy of a plain
tensor per key. Rank r of n therefore writes a separate checkpoint, `rank-r-of-n`, inside the folder. A round in flight
is saved as part of the optimizer's state. The ranks vote after writing, so a save succeeds on all of them or on none.

With `exact=False`, the workers save their average collectively, and each writes a share of it into its part.
"""

from __future__ import annotations

import os
import shutil
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt._pinned import release_pinned_memory
from decent_opt.checkpoint.collect import SaveRequest, collect, collect_together, may_lose_peers, saving_ranks
from decent_opt.checkpoint.disk_full import write_together
from decent_opt.checkpoint.files import ALL_SAVED
from decent_opt.checkpoint.mixture import own_is_wanted
from decent_opt.checkpoint.storage import store
from decent_opt.communication import DistributedTransport, Transport, connect
from decent_opt.communication.host_copy import return_freed_memory
from decent_opt.local_steps.state.optimizer_state import HasState
from decent_opt.replica.checksums import inner_tensors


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
    """Save this rank's part of a checkpoint, and return once all ranks have. This is a collective operation.

    With `hosts=`, the ranks of a host hold one replica, so if you write your own files instead, they must all load the
    same one, except for their parts of the optimizer state with `shard_state`.

    Args:
        folder: The folder of the checkpoint. Each save needs a new one, and so does each of several optimizers, which
            must all resume from the same step.
        model: The model whose parameters and buffers are saved. A DDP or compiled model is unwrapped.
        optimizer: Any optimizer. If a round is in flight, this waits for it and saves its pending correction.
        hook: The state of `block_sparse_hook` or `compressed_hook`, or any other state that differs between ranks.
        extra: Numbers, strings, tensors, and lists and dicts of these, such as counters, a scheduler's state or RNG
            states. An `OrderedDict` or a `Counter` keeps its type, and other mappings are loaded as dicts.
        process_group: The ranks that save, or None for all.
        exact: Whether to save each worker's own state, which a bit-exact resume needs. If False, only the workers'
            average parameters and moments are saved, which takes the space of one plain checkpoint.

    Raises:
        ConfigError: On every rank, if a part already exists, or if `extra` cannot be loaded without running code.
        OSError: On every rank, if any part cannot be written. All ranks then remove theirs.
    """
    with saving_ranks(optimizer, process_group, cpu_only=exact) as transport:
        part, entries = _collect(folder, SaveRequest(model, optimizer, hook, extra), process_group, transport, exact)
        _write(part, entries, transport)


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

    Training can continue, because the copy is complete when this function returns. With `on_peer_loss="continue"`, it
    waits for the write too.

    Returns:
        A future. Call its `result()` before the next save: it returns True once all ranks have written their parts,
        and raises on every rank if any could not.
    """
    thread = ThreadPoolExecutor(1, "decent_opt checkpoint")
    with saving_ranks(optimizer, process_group, cpu_only=exact) as transport:
        part, entries = _collect(folder, SaveRequest(model, optimizer, hook, extra), process_group, transport, exact)
        copies = {name: _host_copy(tensor) for name, tensor in entries.items()}
        if isinstance(transport, DistributedTransport) and not may_lose_peers(optimizer):
            # The thread votes over a gloo group of its own. A later connection ends that, in the main thread.
            return thread.submit(_write, part, copies, connect(process_group, transport.timeout, cpu_only=True))
        future = thread.submit(_write, part, copies, transport)
        if transport.size > 1:  # Survivors and simulated ranks have no second channel for the vote.
            wait([future])
        return future


def save_together(
    folder: str | os.PathLike[str],
    model: nn.Module | None,
    optimizer: torch.optim.Optimizer | None,
    extra: Any,
    exact: bool,
) -> None:
    """Save like `save`, but write tensors that are identical across ranks only once."""
    with saving_ranks(optimizer, None, cpu_only=exact) as transport:
        part, entries = collect_together(folder, SaveRequest(model, optimizer, None, extra), None, transport, exact)
        _write(part, entries, transport)
    release_pinned_memory()  # With FSDP2, the framework has just written its own files through pinned copies.


def _collect(
    folder: str | os.PathLike[str],
    given: SaveRequest,
    process_group: dist.ProcessGroup | None,
    transport: Transport,
    exact: bool,
) -> tuple[Path, dict[str, Tensor]]:
    with own_is_wanted():
        if exact:
            return collect(folder, given, process_group, transport)
        return collect_together(folder, given, process_group, transport, exact=False)


def _host_copy(tensor: Any) -> Tensor:
    copy: Tensor = tensor.detach().to("cpu", copy=True)
    if tensor.is_cpu and inner_tensors(tensor):  # torchao's tensors ignore `copy`.
        vars(copy).update({name: _host_copy(getattr(tensor, name)) for name in tensor.__tensor_flatten__()[0]})
    return copy


def _write(part: Path, entries: dict[str, Tensor], transport: Transport) -> bool:
    """Write a part on all ranks or on none, and free `entries`. Collective."""
    try:
        write_together(transport, part, lambda: store(part, entries))
    except OSError:
        shutil.rmtree(part, ignore_errors=True)
        raise
    if len(list(part.parent.glob("rank-*"))) < transport.size:
        with suppress(OSError):  # The checkpoint loads without it.
            (part.parent / ALL_SAVED).touch()
    entries.clear()
    return_freed_memory()
    return True
