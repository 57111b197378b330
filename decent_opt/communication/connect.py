"""Select a worker's transport from its environment, and keep the job's transport for control messages."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import torch.distributed as dist

from decent_opt.communication.distributed import DistributedTransport, time_limit
from decent_opt.communication.groups import patience
from decent_opt.communication.loopback import LoopbackTransport
from decent_opt.communication.transport import DEFAULT_TIMEOUT, Transport
from decent_opt.errors import ConfigError

_thread = threading.local()
_controls: WeakKeyDictionary[object, _Control] = WeakKeyDictionary()  # by world, with which they end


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
    seconds = _seconds(timeout)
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


def control(timeout: float | None = None) -> Transport:
    """Return the job's transport for objects and CPU tensors. The first call connects all ranks, and is collective.

    Starts, saves and resumes share it, because connecting 16 ranks takes dozens of round trips. Only the thread that
    trains may use it, and it needs no closing.

    Args:
        timeout: Seconds to wait for a rank, by default the timeout of the world's group. The longest that any caller
            has asked for applies, and at least `PATIENCE`, because the rank may be loading or writing.
    """
    if getattr(_thread, "transport", None) is not None or not (dist.is_available() and dist.is_initialized()):
        return connect(None, timeout)
    seconds = patience(_seconds(timeout or time_limit()))
    world = dist.group.WORLD
    if world in _controls and _controls[world].has_failed:
        DistributedTransport.close(_controls.pop(world))
    if world not in _controls:
        _controls[world] = _Control(None, seconds, cpu_only=True, carries="the files of a checkpoint")
    _controls[world].wait_up_to(max(seconds, _controls[world].timeout))
    return _controls[world]


@contextmanager
def disconnecting_on_error() -> Iterator[None]:
    """Close the control transport if a block of several votes raises, maybe on this rank alone.

    Ranks that wait for this one then fail at once, and never take its next vote for an answer to theirs. The next
    call of `control` connects again, so a caller that catches the error must not reuse the closed transport.
    """
    try:
        yield
    except BaseException:
        if dist.is_available() and dist.is_initialized() and (transport := _controls.pop(dist.group.WORLD, None)):
            DistributedTransport.close(transport)
        raise


def place(process_group: dist.ProcessGroup | None = None) -> tuple[int, int]:
    """Return this worker's rank and the size of the world that `connect` would join, without communicating."""
    check_group(process_group)
    transport: LoopbackTransport | None = getattr(_thread, "transport", None)
    if transport is not None:
        return transport.rank, transport.size
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(process_group), dist.get_world_size(process_group)
    return 0, 1


def _seconds(timeout: object) -> float:
    return float(timeout) if isinstance(timeout, (int, float)) and 0 < timeout < 1e9 else DEFAULT_TIMEOUT


class _Control(DistributedTransport):
    def close(self) -> None:
        """Do nothing, because the rest of the job uses this transport too."""
