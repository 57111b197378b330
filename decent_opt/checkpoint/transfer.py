"""Locate the parts of a checkpoint across machines, and copy them to the machines that need them.

No shared file system is required. Each machine keeps the parts that its own ranks wrote. If a rank resumes on a
different machine, its part is copied from a rank that has it.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, cast

import torch
from torch import Tensor

from decent_opt.checkpoint.files import Part, identity, part_of, parts_in, the_one_number
from decent_opt.checkpoint.layout import PartMetadata
from decent_opt.checkpoint.unpickling import METADATA
from decent_opt.communication import Transport, agreement
from decent_opt.errors import ConfigError, Disagreement

_CHUNK_BYTES = 32 * 2**20  # maximum bytes per message, so that a file is never held in memory as a whole


class Found(NamedTuple):
    """A checkpoint as seen by all ranks together.

    Attributes:
        ranks: The number of ranks that saved the checkpoint.
        parts: The ranks whose parts are complete on at least one machine.
        about: The metadata of one part, with the machine names merged from all parts that were read.
    """

    ranks: int
    parts: frozenset[int]
    about: PartMetadata


def find(folder: Path, transport: Transport) -> Found:
    """Locate the checkpoint in `folder` across all machines. This is a collective operation.

    Raises:
        ConfigError, Disagreement: On every rank, if there is no checkpoint, none of its parts is complete, or the
            machines have different checkpoints.
    """
    seen = cast("list[_Seen]", transport.gather(_scan_folder(folder)))
    ranks = the_one_number(folder, {size for one in seen for size in one.parts})
    complete = frozenset(rank for one in seen for rank in one.parts.get(ranks, ()))
    abouts = [one.about for one in seen if one.about is not None]
    if not abouts:
        raise ConfigError(incomplete(folder, ranks, set(range(ranks)), {}))
    _compare_identities(seen)
    machines = {rank: machine for about in abouts for rank, machine in about.machines.items()}
    return Found(ranks, complete, replace(abouts[0], machines=machines))


def incomplete(folder: Path, ranks: int, missing: Iterable[int], machines: dict[int, str]) -> str:
    """Return the error message for checkpoint parts that no machine has."""
    hostnames = sorted({machines[rank] for rank in missing if rank in machines})
    advice = f", which {' and '.join(hostnames)} should have" if hostnames else ""
    if (folder.parent / "trainer_state.json").is_file():  # the Trainer's own files hold the average
        advice += f". If they are lost, remove {os.fspath(folder)!r} on all machines to resume from the average."
    return (
        f"The checkpoint {os.fspath(folder)!r} is not complete: ranks {sorted(missing)} of {ranks} are missing{advice}"
    )


def lend(folder: Path, found: Found, needed: set[int], transport: Transport) -> None:
    """Copy to each machine the missing parts that its ranks need. This is a collective operation.

    Raises:
        ConfigError: On every rank, if no machine has one of the needed parts.
    """
    while True:
        with agreement(transport):
            folder.mkdir(parents=True, exist_ok=True)
        have = set(parts_in(folder).get(found.ranks, ()))
        needed = needed | {other for rank in needed & have for other in _needs_of(folder, rank, found.ranks)}
        gathered = transport.gather((_folder_id(folder), have, needed - have))
        answers = cast("list[tuple[str, set[int], set[int]]]", gathered)
        lacking = sorted({(part, place) for place, _, parts in answers for part in parts})
        if not lacking:
            return
        if missing := {part for part, _ in lacking if not any(part in parts for _, parts, _ in answers)}:
            raise ConfigError(incomplete(folder, found.ranks, missing, found.about.machines))
        transfers = list[tuple[Path, int, int]]()
        for number, (part, place) in enumerate(lacking):
            holders = [rank for rank, (_, parts, _) in enumerate(answers) if part in parts]
            target = next(rank for rank, (at, _, parts) in enumerate(answers) if at == place and part in parts)
            transfers.append((part_of(folder, part, found.ranks), holders[number % len(holders)], target))
        _copy(transfers, transport)


def copy_files(folder: Path, last: str, own: str, transport: Transport, skip: Collection[str] = ()) -> None:
    """Copy a folder's files, excluding subfolders, to the machines that lack some. This is a collective operation.

    Args:
        last: The name of the file that is written last. A machine without it is incomplete and is not copied from.
        own: The name prefix of machine-specific files, which are ignored when the folders are compared, and never
            replace a file of the same name.
        skip: The names of files that are neither compared nor copied.
    """
    with agreement(transport):
        folder.mkdir(parents=True, exist_ok=True)
    names = {path.name for path in folder.iterdir() if path.is_file() and not path.name.startswith(own)}
    answers = cast("list[tuple[str, set[str]]]", transport.gather((_folder_id(folder), names.difference(skip))))
    whole = max((found for _, found in answers if last in found), key=len, default=set())
    source = next((rank for rank, (_, found) in enumerate(answers) if found == whole), 0)
    targets = {place: rank for rank, (place, found) in reversed(list(enumerate(answers))) if not found >= whole}
    _copy([(folder, source, target) for target in targets.values()], transport, skip, own)


class _Seen(NamedTuple):
    """The checkpoint contents that one rank sees in its local folder."""

    parts: dict[int, list[int]]
    identities: dict[int, str]
    about: PartMetadata | None


def _copy(
    transfers: list[tuple[Path, int, int]], transport: Transport, skip: Collection[str] = (), own: str | None = None
) -> None:
    """Copy the files of each (folder, source rank, target rank) entry. All ranks must pass the same list."""
    failures = list[OSError]()
    for path, source, target in transfers:
        if transport.rank == source:
            _send(path, target, transport, skip)
        elif transport.rank == target:
            _receive(path, source, transport, failures, own)
    with agreement(transport):
        if failures:
            raise ConfigError(f"Checkpoint files that are missing on this machine cannot be written: {failures[0]}")


def _scan_folder(folder: Path) -> _Seen:
    parts = parts_in(folder)
    ranks = next((size for size, complete in parts.items() if complete), 0)
    known = [rank for rank in sorted({0, *parts.get(ranks, [])[:1]}) if rank in parts.get(ranks, ())]
    try:
        about = Part(folder, known[0], ranks).about if known else None
        identities = {rank: identity(part_of(folder, rank, ranks)) for rank in known}
    except (ConfigError, OSError):  # reported later, by the rank that needs this part
        return _Seen(parts, {}, PartMetadata([known[0]]))
    return _Seen(parts, identities, about)


def _compare_identities(seen: list[_Seen]) -> None:
    """Raise `Disagreement` if two ranks have copies of the same part with different identities."""
    first: dict[int, tuple[int, str]] = {}
    for rank, one in enumerate(seen):
        for part, name in one.identities.items():
            other, wanted = first.setdefault(part, (rank, name))
            if name != wanted:
                raise Disagreement(
                    f"The checkpoint must be the same on all ranks, got identity {wanted} on rank {other} and identity "
                    f"{name} on rank {rank}"
                )


def _needs_of(folder: Path, rank: int, ranks: int) -> set[int]:
    try:
        return Part(folder, rank, ranks).about.needs(rank)
    except ConfigError:  # reported later, by the rank that needs this part
        return set()


def _folder_id(folder: Path) -> str:
    """Return an identifier of the physical folder. Ranks with the same identifier see the same files."""
    stat = folder.stat()
    return f"{socket.gethostname()} {stat.st_dev} {stat.st_ino}"


# -- point-to-point transfer of one part -------------------------------------------------------------------------------


def _send(folder: Path, target: int, transport: Transport, skip: Collection[str]) -> None:
    files = [file for file in folder.iterdir() if file.is_file() and file.name not in skip]
    files.sort(key=lambda file: (file.name == METADATA, file.stat().st_mtime_ns))
    names = json.dumps([(file.name, file.stat().st_size) for file in files]).encode()
    _send_bytes(torch.tensor([len(names)]).view(torch.uint8), target, transport)
    _send_bytes(torch.frombuffer(bytearray(names), dtype=torch.uint8), target, transport)
    for file in files:
        with file.open("rb") as stream:
            while chunk := stream.read(_CHUNK_BYTES):
                _send_bytes(torch.frombuffer(bytearray(chunk), dtype=torch.uint8), target, transport)


def _receive(folder: Path, source: int, transport: Transport, failures: list[OSError], own: str | None) -> None:
    """Receive a folder's files from `source`, so that the file that was written last also appears last.

    A write error is appended to `failures`. The remaining data is still received, because the source sends all of it.
    Existing files whose names start with `own` are kept.
    """
    length = int(_receive_bytes(8, source, transport).view(torch.int64))
    files: list[tuple[str, int]] = json.loads(_receive_bytes(length, source, transport).numpy().tobytes())
    chunks = [(name, min(_CHUNK_BYTES, size - first)) for name, size in files for first in range(0, size, _CHUNK_BYTES)]
    temp_folder = folder.with_name(f"{folder.name}.tmp")
    try:
        shutil.rmtree(temp_folder, ignore_errors=True)
        temp_folder.mkdir()
        for name, _ in files:
            (temp_folder / Path(name).name).touch()
        while chunks:
            name, size = chunks.pop(0)
            data = _receive_bytes(size, source, transport)
            with (temp_folder / Path(name).name).open("ab") as stream:
                stream.write(data.numpy().data)
        folder.mkdir(exist_ok=True)
        for name, _ in files:
            target = folder / Path(name).name
            if own is None or not (name.startswith(own) and target.exists()):
                (temp_folder / target.name).replace(target)
        shutil.rmtree(temp_folder)
    except OSError as error:
        failures.append(error)
        shutil.rmtree(temp_folder, ignore_errors=True)
        for _, size in chunks:
            _receive_bytes(size, source, transport)


def _send_bytes(data: Tensor, target: int, transport: Transport) -> None:
    transport.post({target: data}, {}, 0).wait()


def _receive_bytes(length: int, source: int, transport: Transport) -> Tensor:
    buffer = torch.empty(length, dtype=torch.uint8)
    transport.post({}, {source: buffer}, 0).wait()
    return buffer
