"""Copy files between the disks of ranks, in chunks, with all pairs of ranks at once.

All ranks meet after each chunk. A transfer of hours therefore causes no timeout, and a full disk ends it at once.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.communication.transport import send_and_receive
from decent_opt.errors import ConfigError
from decent_opt.monitoring.progress import Progress

_CHUNK_BYTES = 2**25
_CRC_BYTES = 4


class Copy(NamedTuple):
    """A file that goes from one rank to another, and keeps its modification time."""

    name: str
    size: int
    mtime_ns: int
    source: int
    target: int


class _Chunk(NamedTuple):
    copy: Copy
    start: int
    size: int


def path_inside(folder: Path, name: str) -> Path:
    """Return the path of a file that a peer has named. Raises `ConfigError` if the name leads out of the folder."""
    if Path(name).is_absolute() or ".." in Path(name).parts or not Path(name).parts:
        raise ConfigError(f"A checkpoint's files must be inside {str(folder)!r}, got {name!r}.")
    return folder / name


def copy_between_ranks(folder: Path, copies: Sequence[Copy], transport: Transport) -> None:
    """Make the copies, which all ranks must pass alike. Raises `ConfigError` on every rank if one fails."""
    queues: dict[tuple[int, int], list[_Chunk]] = {}
    for copy in copies:
        path_inside(folder, copy.name)
        for start in range(0, max(copy.size, 1), _CHUNK_BYTES):
            chunk = _Chunk(copy, start, min(_CHUNK_BYTES, copy.size - start))
            queues.setdefault((copy.source, copy.target), []).append(chunk)
    progress = Progress("copying checkpoint files between hosts", sum(copy.size for copy in copies))
    for turn in zip_longest(*queues.values()):
        chunks = [chunk for chunk in turn if chunk is not None]
        failures = transport.gather(_exchange(folder, chunks, transport))
        if any(failures):
            for chunk in chunks:
                if chunk.copy.target == transport.rank:
                    _partial_file(folder, chunk.copy).unlink(missing_ok=True)
            reasons = "; ".join(f"rank {rank}: {failure}" for rank, failure in enumerate(failures) if failure)
            raise ConfigError(f"The files of {str(folder)!r} cannot be copied between hosts ({reasons}).")
        progress.advance(sum(chunk.size for chunk in chunks))


def _exchange(folder: Path, chunks: list[_Chunk], transport: Transport) -> str | None:
    """Send and receive this rank's chunks, and return what has failed. Peers get a message in any case."""
    outgoing = {chunk.copy.target: chunk for chunk in chunks if chunk.copy.source == transport.rank}
    incoming = {chunk.copy.source: chunk for chunk in chunks if chunk.copy.target == transport.rank}
    sends = {peer: _message_for(chunk) for peer, chunk in outgoing.items()}
    receives = {peer: _message_for(chunk) for peer, chunk in incoming.items()}
    try:
        try:
            for peer, chunk in outgoing.items():
                _read(folder, chunk, sends[peer].numpy().data)
        finally:
            send_and_receive(transport, sends, receives)
        for peer, chunk in incoming.items():
            _write(folder, chunk, receives[peer].numpy().data)
    except OSError as error:
        return str(error)
    return None


def _message_for(chunk: _Chunk) -> Tensor:
    return torch.zeros(_CRC_BYTES + chunk.size, dtype=torch.uint8, device="cpu")


def _read(folder: Path, chunk: _Chunk, message: memoryview) -> None:
    with (folder / chunk.copy.name).open("rb") as stream:
        stream.seek(chunk.start)
        if stream.readinto(message[_CRC_BYTES:]) < chunk.size:
            raise OSError(f"{chunk.copy.name} has become shorter")
    message[:_CRC_BYTES] = _crc(message)


def _write(folder: Path, chunk: _Chunk, message: memoryview) -> None:
    copy = chunk.copy
    file = folder / copy.name
    if message[:_CRC_BYTES] != _crc(message):
        raise OSError(f"{copy.name} arrived damaged")
    if not file.parent.resolve().is_relative_to(folder.resolve()):
        raise OSError(f"a symbolic link leads {copy.name} out of the folder")
    is_last = chunk.start + chunk.size == copy.size
    partial = _partial_file(folder, copy)
    if chunk.start == 0:
        partial.unlink(missing_ok=True)
    with partial.open("ab") as stream:
        stream.write(message[_CRC_BYTES:])
        stream.flush()
        if is_last:
            os.fsync(stream.fileno())
    if is_last:
        os.utime(partial, ns=(copy.mtime_ns, copy.mtime_ns))
        file.parent.mkdir(parents=True, exist_ok=True)
        partial.replace(file)


def _partial_file(folder: Path, copy: Copy) -> Path:
    return folder / f".decent_partial_{copy.source}"


def _crc(message: memoryview) -> bytes:
    return zlib.crc32(message[_CRC_BYTES:]).to_bytes(_CRC_BYTES, "little")
