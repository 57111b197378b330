"""Select a worker's transport from its environment, once at construction."""

from __future__ import annotations

import os
import threading

import torch.distributed as dist

from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.loopback import LoopbackTransport
from decent_opt.communication.transport import Transport
from decent_opt.errors import ConfigError

_thread = threading.local()


def set_thread_transport(transport: LoopbackTransport | None) -> None:
    """Make `connect` use this transport in the current thread. `testing.run_ranks` calls this."""
    _thread.transport = transport


def check_group(process_group: object) -> None:
    """Raise `ConfigError` unless the argument is a process group or None."""
    if process_group is None or isinstance(process_group, dist.ProcessGroup):
        return
    if process_group != dist.GroupMember.NON_GROUP_MEMBER:  # the transport has a specific error for this
        raise ConfigError(f"process_group must be None or a torch.distributed process group, got {process_group!r}")


def connect(
    process_group: dist.ProcessGroup | None = None, timeout: object = None, *, cpu_only: bool = False
) -> Transport:
    """Return the transport of this worker. This is a collective operation if torch.distributed is initialized.

    The first available of these is used: the current thread's loopback, torch.distributed, and a world of one rank.

    A timeout that is not a positive number is replaced by the default of 300 s. The validation of the options rejects
    it afterward, when the error can reach all ranks.

    Pass `cpu_only` if the transport carries only objects and CPU tensors, which saves an NCCL communicator.

    Raises:
        ConfigError: If the launcher started several processes, but torch.distributed is not initialized. Each process
            would otherwise silently train its own model, which is a common mistake with launchers.
    """
    check_group(process_group)
    seconds = float(timeout) if isinstance(timeout, (int, float)) and 0 < timeout < 1e9 else 300.0
    transport: LoopbackTransport | None = getattr(_thread, "transport", None)
    if transport is not None:
        return transport.of_its_own(seconds)
    if dist.is_available() and dist.is_initialized():
        return DistributedTransport(process_group, seconds, cpu_only=cpu_only)
    launched = os.environ.get("WORLD_SIZE", "1")
    if launched not in ("", "1"):
        raise ConfigError(
            f"The launcher started {launched} processes (WORLD_SIZE), but torch.distributed is not initialized. Call "
            "torch.distributed.init_process_group() before you construct the optimizer."
        )
    launched = os.environ.get("HOROVOD_SIZE", "1")
    if launched not in ("", "1"):
        raise ConfigError(
            f"The launcher started {launched} processes (HOROVOD_SIZE). Pass transport=HorovodTransport() from "
            "decent_opt.integrations.horovod to the optimizer."
        )
    return LoopbackTransport()


def place(process_group: dist.ProcessGroup | None = None) -> tuple[int, int]:
    """Return this worker's rank and the size of the world that `connect` would join, without communicating."""
    check_group(process_group)
    transport: LoopbackTransport | None = getattr(_thread, "transport", None)
    if transport is not None:
        return transport.rank, transport.size
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(process_group), dist.get_world_size(process_group)
    return 0, 1
