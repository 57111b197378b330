"""Write the tensors of one part to disk, and read them back with verification.

A part is a checkpoint of torch.distributed.checkpoint plus `manifest.json`:

    __0_0.distcp     one archive of `torch.save` per tensor, back to back
    manifest.json    the size of each file, and a CRC-32 of `.metadata`, of each archive's directory, and of itself
    .metadata        the shape, dtype and position of each tensor; it appears last and marks the part as complete

An archive is a zip file, whose directory already lists a CRC-32 of the data. torch computes it when saving but ignores
it when loading. We verify it, so a save needs no second pass over the data, and a reader checks only the tensors that
it reads. Parts of earlier releases have no manifest, and are verified by the archives' checksums alone.
"""

from __future__ import annotations

import io
import json
import os
import warnings
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future
from torch.utils.serialization import config as serialization

from decent_opt._private_api import CHECKPOINTS
from decent_opt.checkpoint.unpickling import METADATA, parse_metadata
from decent_opt.errors import ConfigError
from decent_opt.replica.checksums import inner_tensors

MANIFEST = "manifest.json"
_DATA = "__0_0.distcp"
_DIRECTORY_BYTES = 4096  # the end of an archive, which covers its directory of about 600 bytes


class Storage:
    """The files of one part. Construction verifies the metadata and the sizes of the data files.

    Attributes:
        has_manifest: False for parts of earlier releases.

    Raises:
        ConfigError: If a file is missing or damaged. The message names the file. The methods raise it too.
    """

    def __init__(self, part: Path) -> None:
        with readable(part / MANIFEST):
            manifest = _read_manifest(part / MANIFEST)
        with readable(part / METADATA):
            metadata = (part / METADATA).read_bytes()
            if manifest is not None:
                _check_size(len(metadata), manifest["sizes"][METADATA])
                _check_checksum(metadata, manifest["metadata"], "its contents")
            self._entries = _entries_in(part, metadata)
        self.has_manifest = manifest is not None
        self._checksums: dict[str, int] = {} if manifest is None else manifest["entries"]
        sizes = _file_sizes(self._entries) if manifest is None else manifest["sizes"]
        for file in {entry.file for entry in self._entries.values()}:
            with readable(file):
                _check_size(file.stat().st_size, sizes[file.name])

    def sizes(self) -> dict[str, Tensor]:
        """Return a meta tensor with the shape and dtype of each entry."""
        return {name: entry.like for name, entry in self._entries.items()}

    def read(self, name: str) -> Tensor:
        """Return one tensor, after verifying its checksum. Only an optimizer's quantized state stays quantized."""
        data = self._verified(name)
        entry = self._entries[name]
        with readable(entry.file):
            tensor = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
            del data  # so that at most two copies of a tensor exist at a time
            if name.startswith("/optimizer/") and inner_tensors(tensor):
                return cast(Tensor, tensor)
            return torch.empty_like(entry.like, device="cpu").copy_(tensor)

    def verify(self) -> None:
        """Verify the checksums of all tensors."""
        for name in self._entries:
            self._verified(name)

    def _verified(self, name: str) -> bytes:
        entry = self._entries[name]
        with readable(entry.file):
            data = entry.last_bytes(entry.length)
            if self.has_manifest:
                _check_checksum(data[-_DIRECTORY_BYTES:], self._checksums[name], repr(name))
            with zipfile.ZipFile(io.BytesIO(data)) as archive:
                # A program of an earlier release may have turned torch's checksums off.
                if any(member.CRC for member in archive.infolist()) and archive.testzip() is not None:
                    raise _mismatch(repr(name))
        return data


def store(part: Path, tensors: Mapping[str, Tensor]) -> None:
    """Write the files of a part."""
    CHECKPOINTS.check()
    # torch writes `.metadata` as its last step, but the part must not look complete before it has its manifest.
    staging = part / ".unfinished"
    staging.mkdir(parents=True, exist_ok=True)
    with warnings.catch_warnings(), _with_archive_checksums():
        warnings.filterwarnings("ignore", message="torch.distributed is disabled")  # each rank writes on its own
        warnings.filterwarnings("ignore", message="Detected an existing checkpoint")  # left by an interrupted save
        dcp.save(dict(tensors), storage_writer=_TensorByTensor(staging), no_dist=True)
    _write_manifest(staging)
    for file in sorted(staging.iterdir(), key=lambda file: file.name == METADATA):
        file.replace(part / file.name)
    staging.rmdir()


@contextmanager
def readable(file: Path) -> Iterator[None]:
    """Turn any error inside the context into a `ConfigError` that names the file."""
    try:
        yield
    except ConfigError:
        raise
    except Exception as error:
        why = str(error) if isinstance(error, _Damaged) else reason(error)
        raise ConfigError(f"{os.fspath(file)!r} cannot be read: {why}") from error


def reason(error: BaseException) -> str:
    """Return the type and message of an error, also of one that torch has wrapped."""
    if isinstance(error, CheckpointException):
        (error, _), *_ = error.failures.values()
    return f"{type(error).__name__} {error}".strip()


class _TensorByTensor(dcp.FileSystemWriter):
    """Writes torch's format. torch's own writer would hold a pinned copy of every tensor until the file closes."""

    def write_data(self, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> Future[list[WriteResult]]:
        results = []
        with Path(self.path, _DATA).open("wb") as stream:
            for item in plan.items:
                tensor = cast(Tensor, planner.resolve_data(item))
                is_view = tensor.untyped_storage().nbytes() != tensor.nbytes  # `torch.save` writes the whole storage.
                start = stream.tell()
                torch.save(tensor.detach().to("cpu", copy=is_view), stream)
                length = stream.tell() - start
                results.append(WriteResult(item.index, length, dcp.filesystem._StorageInfo(_DATA, start, length)))
            stream.flush()
            os.fsync(stream.fileno())
        written: Future[list[WriteResult]] = Future()
        written.set_result(results)
        return written


class _Damaged(Exception):
    """A file differs from what was saved."""


class _Entry(NamedTuple):
    """The position of a tensor's archive, and a meta tensor with its shape and dtype."""

    file: Path
    offset: int
    length: int
    like: Tensor

    def last_bytes(self, count: int) -> bytes:
        count = min(count, self.length)
        with self.file.open("rb") as stream:
            stream.seek(self.offset + self.length - count)
            return stream.read(count)


def _entries_in(part: Path, data: bytes) -> dict[str, _Entry]:
    metadata: Any = parse_metadata(data)
    entries = {}
    for index, stored in metadata.storage_data.items():
        if Path(stored.relative_path).name != stored.relative_path:
            raise _Damaged(f"it refers to {stored.relative_path!r}, which is outside the part")
        described = metadata.state_dict_metadata[index.fqn]
        like = torch.empty(described.size, dtype=described.properties.dtype, device="meta")
        entries[index.fqn] = _Entry(part / stored.relative_path, stored.offset, stored.length, like)
    return entries


def _file_sizes(entries: dict[str, _Entry]) -> dict[str, int]:
    """Return the size of each data file, which ends with its last archive."""
    in_order = sorted(entries.values(), key=lambda entry: entry.offset)
    return {entry.file.name: entry.offset + entry.length for entry in in_order}


@contextmanager
def _with_archive_checksums() -> Iterator[None]:
    """Override `torch.serialization.set_crc32_options(False)`."""
    before = serialization.save.compute_crc32
    serialization.save.compute_crc32 = True
    try:
        yield
    finally:
        serialization.save.compute_crc32 = before


def _write_manifest(part: Path) -> None:
    metadata = (part / METADATA).read_bytes()
    entries = _entries_in(part, metadata)
    manifest: dict[str, Any] = {
        "sizes": {METADATA: len(metadata), **_file_sizes(entries)},
        "metadata": zlib.crc32(metadata),
        "entries": {name: zlib.crc32(entry.last_bytes(_DIRECTORY_BYTES)) for name, entry in entries.items()},
    }
    manifest["checksum"] = zlib.crc32(json.dumps(manifest).encode())
    with (part / MANIFEST).open("w", encoding="utf-8") as stream:
        json.dump(manifest, stream, indent=1)
        stream.flush()
        os.fsync(stream.fileno())


def _read_manifest(file: Path) -> dict[str, Any] | None:
    if not file.exists():
        return None
    manifest: dict[str, Any] = json.loads(file.read_bytes())
    expected = manifest.pop("checksum")
    _check_checksum(json.dumps(manifest).encode(), expected, "its contents")
    return manifest


def _check_size(size: int, expected: int) -> None:
    if size != expected:
        raise _Damaged(f"it has {size} bytes, but {expected} were saved. Copy it again, or use another checkpoint.")


def _check_checksum(data: bytes, expected: int, what: str) -> None:
    if zlib.crc32(data) != expected:
        raise _mismatch(what)


def _mismatch(what: str) -> _Damaged:
    return _Damaged(f"the checksum of {what} does not match. Copy it again, or use another checkpoint.")
