"""Broadcast messages between the ranks of a host through shared memory.

Over gloo, a message for m ranks crosses the loopback interface m - 1 times, all in one thread of the sender. Here the
sender writes it once into an anonymous file in memory, and the other ranks read it in parallel. Gloo carries one byte
in each direction, which says that the file was written or read. NCCL is no alternative: only the training thread may
launch it, and a rank that saves a checkpoint alone needs its messages while the other training threads are elsewhere.

The files come from `memfd_create`, so they are not limited by the size of /dev/shm, and a crash leaves nothing behind.
If some rank cannot open them, for example because it runs in another container, all messages go over gloo.
"""

from __future__ import annotations

import ctypes
import logging
import os
import secrets
import sys
import weakref

import torch
from torch import Tensor

from decent_opt.communication.transport import Transport

logger = logging.getLogger(__name__)

MIN_SHARED_BYTES = 65536  # shorter messages cost gloo less than the two signals
_MFD_CLOEXEC = 1


class HostBroadcast:
    """Copies messages from one rank of a host to the others. All its ranks must make the same calls in the same order.

    It uses only point-to-point messages, so it may run on the message thread.
    """

    def __init__(self, intra_node: Transport) -> None:
        self._intra_node = intra_node
        self._others = [rank for rank in range(intra_node.size) if rank != intra_node.rank]
        self._files: dict[int, int] | None = None  # opened for the first long message

    def broadcast_(self, message: Tensor, source: int, round: int) -> None:
        """Overwrite a contiguous uint8 tensor in host memory with that of the source rank."""
        is_source = source == self._intra_node.rank
        is_long = len(message) >= MIN_SHARED_BYTES
        if is_long and self._files is None and self._others:
            self._files = self._open_files()
        if not (is_long and self._files):
            sends = dict.fromkeys(self._others, message) if is_source else {}
            self._intra_node.post(sends, {} if is_source else {source: message}, round).wait()
            return
        signal = torch.zeros(1, dtype=torch.uint8)
        if is_source:
            _write(self._files[source], message)
            self.gather(signal, round)  # the answers say that the file may be overwritten
        else:
            self._intra_node.post({}, {source: signal}, round).wait()
            _read(self._files[source], message)
            self._intra_node.post({source: signal}, {}, round).wait()

    def gather(self, own: Tensor, round: int = -1) -> dict[int, Tensor]:
        """Send a small uint8 tensor to the other ranks, and return one of the same length from each of them."""
        received = {rank: torch.empty_like(own) for rank in self._others}
        self._intra_node.post(dict.fromkeys(self._others, own), received, round).wait()
        return received

    def _open_files(self) -> dict[int, int]:
        """Return the descriptor of each rank's file, or none if some rank cannot open all of them. Collective."""
        token = secrets.randbits(63)
        own = _create(token)
        address = torch.tensor([os.getpid(), own, token]).view(torch.uint8)
        files = {rank: _open(*theirs.view(torch.int64).tolist()) for rank, theirs in self.gather(address).items()}
        files[self._intra_node.rank] = own
        opened = [file for file in files.values() if file >= 0]
        for file in opened:
            weakref.finalize(self, os.close, file)
        has_all = torch.tensor([len(opened) == len(files)], dtype=torch.uint8)
        if all([has_all, *self.gather(has_all).values()]):
            return files
        if self._intra_node.rank == 0:
            logger.warning(
                "The ranks of this host cannot share memory, so they forward messages to each other over gloo, which "
                "is slower. Start them in one container on Linux, or use shard_state=True."
            )
        return {}


def _create(token: int) -> int:
    """Return the descriptor of a new file in memory, or -1."""
    if sys.platform != "linux":
        return -1
    # Python's `os.memfd_create` is missing from builds for old C libraries, such as conda-forge's.
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    return -1 if create is None else int(create(f"decent_opt-{token}".encode(), _MFD_CLOEXEC))


def _open(pid: int, descriptor: int, token: int) -> int:
    """Open another rank's file for reading, or return -1."""
    path = f"/proc/{pid}/fd/{descriptor}"
    try:
        # In another container or on another machine, this process id belongs to an unrelated process.
        return os.open(path, os.O_RDONLY) if f"memfd:decent_opt-{token}" in os.readlink(path) else -1
    except OSError:
        return -1


def _write(file: int, message: Tensor) -> None:
    data = message.numpy().data
    os.ftruncate(file, len(data))  # releases the memory of a longer message
    done = 0
    while done < len(data):
        done += os.pwrite(file, data[done:], done)


def _read(file: int, message: Tensor) -> None:
    """Fill the message from a file. The rest of a longer message is left unchanged, as by a transport."""
    data = message.numpy().data
    done = 0
    while done < len(data) and (count := os.preadv(file, [data[done:]], done)):
        done += count
