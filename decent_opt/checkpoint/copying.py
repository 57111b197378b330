"""Copy files between the disks of ranks, as fast as the network allows.

Files are cut into chunks. In each turn, every rank of a sending host passes one chunk to a rank of each receiving host,
because a single TCP connection cannot fill a long link. Several turns are in flight, so reading, sending and writing
overlap.

A turn also tells every rank whether any has failed so far. A transfer of hours therefore causes no timeout on idle
ranks, and a full disk ends it on all of them at the same turn.
"""

from __future__ import annotations

import os
import sys
import zlib
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.communication import Pending, Transport
from decent_opt.communication.connect import disconnecting_on_error
from decent_opt.errors import ConfigError
from decent_opt.monitoring.progress import Progress

_CHUNK_BYTES = 2**22
_WINDOW = 8  # turns in flight, and so the chunks that a rank holds for each of its peers
_CRC_BYTES = 4
_PARTIAL = ".decent_partial_"


class Copy(NamedTuple):
    """A file that goes from one rank's disk to another's, and keeps its modification time."""

    name: str
    size: int
    mtime_ns: int
    source: int
    target: int


class _Chunk(NamedTuple):
    copy: Copy
    start: int
    size: int
    sender: int
    receiver: int


@dataclass
class _Turn:
    chunks: list[_Chunk] = field(default_factory=list)
    completed: list[Copy] = field(default_factory=list)  # All ranks have written their chunks before they begin it.


class _InFlight(NamedTuple):
    turn: _Turn
    messages: dict[int, Tensor]  # by sender
    failures: Tensor  # a flag for each rank
    exchanges: list[Pending]


def path_inside(folder: Path, name: str) -> Path:
    """Return the path of a file that a peer has named. Raises `ConfigError` if the name leads out of the folder."""
    if Path(name).is_absolute() or ".." in Path(name).parts or not Path(name).parts:
        raise ConfigError(f"A checkpoint's files must be inside {str(folder)!r}, got {name!r}.")
    return folder / name


def copy_between_ranks(
    folder: Path, copies: Sequence[Copy], helpers: Mapping[int, Sequence[int]], transport: Transport
) -> None:
    """Make the copies, which all ranks must pass alike. A disk's files appear in this order, each once it is complete.

    Args:
        helpers: For each source and target, the ranks that read and write on its disk, including itself.

    Raises:
        ConfigError: On every rank, if a copy fails.
    """
    for copy in copies:
        path_inside(folder, copy.name)
    copier = _Copier(folder, copies, transport)
    in_flight: deque[_InFlight] = deque()
    copier.remove_partial_files()
    try:
        with disconnecting_on_error():
            for turn in _schedule(copies, helpers):
                in_flight.append(copier.begin(turn))
                if len(in_flight) == _WINDOW and not copier.finish(in_flight.popleft()):
                    break
            while in_flight:
                copier.finish(in_flight.popleft())
            failures = transport.gather(copier.failure)
    finally:
        copier.remove_partial_files()
    if reasons := "; ".join(f"rank {rank}: {failure}" for rank, failure in enumerate(failures) if failure):
        raise ConfigError(f"The files of {str(folder)!r} cannot be copied between hosts ({reasons}).")


def _schedule(copies: Sequence[Copy], helpers: Mapping[int, Sequence[int]]) -> list[_Turn]:
    """Deal the chunks out to pairs of ranks and to turns."""
    turns: dict[int, _Turn] = defaultdict(_Turn)
    dealt: dict[tuple[int, int], int] = defaultdict(int)  # chunks, by source and target
    last_turn: dict[int, int] = defaultdict(int)  # by target
    for copy in copies:
        senders = helpers[copy.source]
        receivers = helpers[copy.target]
        pairs = list(islice(zip(cycle(senders), cycle(receivers)), max(len(senders), len(receivers))))
        for start in range(0, max(copy.size, 1), _CHUNK_BYTES):
            turn, pair = divmod(dealt[copy.source, copy.target], len(pairs))
            dealt[copy.source, copy.target] += 1
            turns[turn].chunks.append(_Chunk(copy, start, min(_CHUNK_BYTES, copy.size - start), *pairs[pair]))
            last_turn[copy.target] = max(last_turn[copy.target], turn)
        turns[last_turn[copy.target] + _WINDOW].completed.append(copy)
    return [turns[number] for number in range(max(turns, default=-1) + 1)]


class _Copier:
    """One rank's share of the work. After a failure it still sends its messages, so that no peer waits in vain."""

    def __init__(self, folder: Path, copies: Sequence[Copy], transport: Transport) -> None:
        self.failure: str | None = None
        self._folder = folder
        self._transport = transport
        self._partial_files = {copy: folder / f"{_PARTIAL}{number}" for number, copy in enumerate(copies)}
        self._is_target = any(copy.target == transport.rank for copy in copies)
        self._progress = Progress("copying checkpoint files between hosts", sum(copy.size for copy in copies))

    def begin(self, turn: _Turn) -> _InFlight:
        """Read this rank's chunks, and post its messages."""
        rank = self._transport.rank
        sends = {chunk.receiver: _message_for(chunk) for chunk in turn.chunks if chunk.sender == rank}
        receives = {chunk.sender: _message_for(chunk) for chunk in turn.chunks if chunk.receiver == rank}
        with self._noting_failure():
            for chunk in turn.chunks:
                if chunk.start == 0 and chunk.copy.target == rank:  # Its helpers write only after this turn's flag.
                    self._partial_files[chunk.copy].touch()
                if chunk.sender == rank:
                    _read(self._folder, chunk, sends[chunk.receiver].numpy().data)
        failures = torch.full((self._transport.size, 1), self.failure is not None, dtype=torch.uint8, device="cpu")
        flags = {peer: flag for peer, flag in enumerate(failures) if peer != rank}
        chunks = self._transport.post(sends, receives, round=-1)
        votes = self._transport.post(dict.fromkeys(flags, failures[rank]), flags, round=-1)
        return _InFlight(turn, receives, failures, [chunks, votes])

    def finish(self, in_flight: _InFlight) -> bool:
        """Wait for a turn and write its chunks, or return False if any rank had failed when it began."""
        for exchange in in_flight.exchanges:
            exchange.wait()
        if in_flight.failures.any():
            return False
        with self._noting_failure():
            for chunk in in_flight.turn.chunks:
                if chunk.receiver == self._transport.rank:
                    _write(self._partial_files[chunk.copy], chunk, in_flight.messages[chunk.sender].numpy().data)
            for copy in in_flight.turn.completed:
                if copy.target == self._transport.rank and self.failure is None:
                    _publish(self._partial_files[copy], self._folder, copy)
        self._progress.advance(sum(chunk.size for chunk in in_flight.turn.chunks))
        return True

    def remove_partial_files(self) -> None:
        """Remove the incomplete files on a target's disk, including those of a job that was killed."""
        if self._is_target:
            for file in self._folder.glob(f"{_PARTIAL}[0-9]*"):
                with suppress(OSError):
                    file.unlink()

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.failure = self.failure or str(error)


def _message_for(chunk: _Chunk) -> Tensor:
    return torch.zeros(_CRC_BYTES + chunk.size, dtype=torch.uint8, device="cpu")


def _read(folder: Path, chunk: _Chunk, message: memoryview) -> None:
    with (folder / chunk.copy.name).open("rb") as stream:
        stream.seek(chunk.start)
        if stream.readinto(message[_CRC_BYTES:]) < chunk.size:
            raise OSError(f"{chunk.copy.name} has become shorter")
    message[:_CRC_BYTES] = _crc(message)


def _write(partial: Path, chunk: _Chunk, message: memoryview) -> None:
    if message[:_CRC_BYTES] != _crc(message):
        raise OSError(f"{chunk.copy.name} arrived damaged")
    with partial.open("r+b") as stream:
        stream.seek(chunk.start)
        stream.write(message[_CRC_BYTES:])
        if sys.platform == "linux":  # This starts writing to the disk, which the final fsync would otherwise wait for.
            os.posix_fadvise(stream.fileno(), chunk.start, chunk.size, os.POSIX_FADV_DONTNEED)


def _publish(partial: Path, folder: Path, copy: Copy) -> None:
    file = folder / copy.name
    if not file.parent.resolve().is_relative_to(folder.resolve()):
        raise OSError(f"a symbolic link leads {copy.name} out of the folder")
    with partial.open("r+b") as stream:
        stream.truncate(copy.size)
        os.fsync(stream.fileno())
    os.utime(partial, ns=(copy.mtime_ns, copy.mtime_ns))
    file.parent.mkdir(parents=True, exist_ok=True)
    partial.replace(file)


def _crc(message: memoryview) -> bytes:
    return zlib.crc32(message[_CRC_BYTES:]).to_bytes(_CRC_BYTES, "little")
