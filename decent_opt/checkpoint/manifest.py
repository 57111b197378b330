"""The manifest of a checkpoint that is saved with `recovery`: the files of all disks, with their checksums.

Every disk has the same manifest, so any survivor knows what is lost. The file is empty while the checkpoint is being
written, and is filled once all hosts have finished.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, Field

from decent_opt.checkpoint.copying import path_inside
from decent_opt.communication import Transport, gather_results

MANIFEST = "decent_recovery.json"
_BLOCK_BYTES = 2**24


class Manifest(BaseModel):
    """What one save has written.

    Attributes:
        run: A random ID, which a resumed run inherits.
        time: When rank 0 finished. A run may save a step twice, if it has fallen back to an earlier checkpoint.
        options: The method's options.
        disks: For each disk, its ranks and the CRC-32 of each of its files.
    """

    format: Literal[1] = 1
    run: str
    time: float
    options: dict[str, Any]
    disks: list[tuple[list[int], dict[str, int]]] = Field(min_length=1)

    @property
    def ranks(self) -> int:
        """The number of ranks that saved."""
        return sum(len(ranks) for ranks, _ in self.disks)

    @property
    def names(self) -> set[str]:
        """The files of all disks."""
        return {name for _, files in self.disks for name in files}

    def names_of(self, rank: int) -> set[str]:
        """Return the files that were on a rank's disk. An additional rank gets those of the first disk."""
        return set(next((files for ranks, files in self.disks if rank in ranks), self.disks[0][1]))

    def matches(self, name: str, checksum: int | None) -> bool:
        """Return whether a file is from this save. Hosts may write different bytes under one name, such as a time."""
        return any(files[name] == checksum for _, files in self.disks if name in files)

    def write(self, folder: Path) -> None:
        """Replace a folder's manifest atomically."""
        partial = folder / ".decent_partial_manifest"
        with partial.open("w", encoding="utf-8") as stream:
            stream.write(self.model_dump_json())
            stream.flush()
            os.fsync(stream.fileno())
        partial.replace(folder / MANIFEST)


def read_manifest(folder: Path) -> Manifest | None:
    """Return a folder's manifest, or None if it is missing, empty or damaged."""
    try:
        return Manifest.model_validate_json((folder / MANIFEST).read_bytes())
    except (OSError, ValueError):
        return None


def file_checksums(folder: Path, names: Iterable[str], sharing: Sequence[int], transport: Transport) -> dict[str, int]:
    """Return the checksums of those files that this disk has and can read. Its ranks share the work. Collective.

    It also flushes the files, so that an older checkpoint is never deleted for one that a power loss would undo.
    """
    own = sorted(names)[sharing.index(transport.rank) :: len(sharing)]
    by_rank = gather_results(transport, lambda: _flushed_checksums(folder, own))
    return {name: checksum for rank in sharing for name, checksum in by_rank[rank].items()}


def _flushed_checksums(folder: Path, names: Iterable[str]) -> dict[str, int]:
    checksums = {}
    for name in names:
        with suppress(OSError), path_inside(folder, name).open("rb") as stream:
            os.fsync(stream.fileno())
            checksum = 0
            while block := stream.read(_BLOCK_BYTES):
                checksum = zlib.crc32(block, checksum)
            checksums[name] = checksum
    return checksums
