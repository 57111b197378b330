"""Locate and read the per-rank parts of a checkpoint, and convert a state to the entries of a part.

Each part is a separate torch.distributed.checkpoint, with one entry per tensor and one entry of bytes for everything
else. For a sharded tensor, it holds this rank's shard. A tensor that is identical on several ranks can be stored in one
part, which the others refer to (`layout.PartMetadata`). `storage.py` writes and verifies the files.
"""

from __future__ import annotations

import hashlib
import io
import logging
import os
import re
from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from decent_opt.checkpoint.layout import PartMetadata
from decent_opt.checkpoint.origin import Origin, check_same_save, step_of
from decent_opt.checkpoint.storage import MANIFEST, Storage, readable
from decent_opt.checkpoint.unpickling import METADATA
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)

ALL_SAVED = ".decent_all_saved"  # marks a finished save of which other disks have parts
_REST = "the rest"
_TENSOR = "\0tensor:"
_NAME = re.compile(r"rank-(\d+)-of-(\d+)")
# The containers that `torch.load(weights_only=True)` restores. It does not accept their subclasses.
_MAPPINGS: tuple[type, ...] = (dict, OrderedDict, Counter)
_SEQUENCES: tuple[type, ...] = (list, tuple, torch.Size)


def part_of(folder: Path, rank: int, ranks: int) -> Path:
    """Return the path of a rank's part."""
    return folder / f"rank-{rank}-of-{ranks}"


def is_complete(part: Path) -> bool:
    """Return whether a part has its metadata file, which is written last."""
    return (part / METADATA).exists()


def parts_in(folder: Path) -> dict[int, list[int]]:
    """Map each world size found in a folder to the ranks with a complete part. A valid checkpoint has one size."""
    found: dict[int, list[int]] = {}
    for entry in folder.iterdir() if folder.is_dir() else ():
        if match := _NAME.fullmatch(entry.name):
            complete = found.setdefault(int(match[2]), [])
            if is_complete(entry):
                complete.append(int(match[1]))
    return {ranks: sorted(found[ranks]) for ranks in sorted(found)}


def latest(folder: str | os.PathLike[str]) -> Path | None:
    """Return the most recently completed checkpoint in a folder of checkpoints, or None if there is none.

    A checkpoint with a missing or truncated file, or with parts of different saves, is skipped with a warning, so that
    a restarted run finds the one before it. The checksums of the tensors are verified only when they are read.
    This needs no communication: parts on other hosts' disks count as present if all ranks have finished the save.

    The order is that of the modification times, so copy checkpoints with `cp -a`. Delete a skipped checkpoint before
    the run saves to its folder again.
    """
    candidates = [path for path in Path(folder).iterdir() if parts_in(path)] if Path(folder).is_dir() else []
    for path in sorted(candidates, key=lambda path: (_saved_at(path), path), reverse=True):
        try:
            check_complete(path, only_local=(path / ALL_SAVED).exists())
        except ConfigError as error:
            logger.warning("Skipping %s, which is incomplete on this machine: %s", path, error)
        else:
            return path
    return None


def _saved_at(folder: Path) -> float:
    """Return the time at which the last part was completed, or that of the folder if none is complete."""
    return max((file.stat().st_mtime for file in folder.glob(f"rank-*/{METADATA}")), default=folder.stat().st_mtime)


def check_complete(folder: Path, only_local: bool = False) -> None:
    """Verify that a checkpoint has all of its files at their full size, and that they belong to one save.

    Raises:
        ConfigError: If a part or a file is missing or truncated.
        Disagreement: If the parts are from different steps or runs.
    """
    found = parts_in(folder)
    ranks = the_one_number(folder, found) if only_local else saved_ranks(folder)
    check_same_save({part_of(folder, rank, ranks): Part(folder, rank, ranks).origin for rank in found[ranks]})


def saved_ranks(folder: str | os.PathLike[str]) -> int:
    """Return the number of ranks that saved a checkpoint.

    Raises:
        ConfigError: If there is no checkpoint, or it is incomplete.
    """
    found = parts_in(Path(folder))
    ranks = the_one_number(folder, found)
    if missing := sorted(set(range(ranks)) - set(found[ranks])):
        raise ConfigError(
            f"The checkpoint {os.fspath(folder)!r} is not complete: ranks {missing} of {ranks} are missing"
        )
    return ranks


def the_one_number(folder: str | os.PathLike[str], sizes: Iterable[int]) -> int:
    """Return the world size that all parts were saved with.

    Raises:
        ConfigError: If there are no parts, or parts of several world sizes.
    """
    numbers = sorted(sizes)
    if not numbers:
        raise ConfigError(f"Found no checkpoint in {os.fspath(folder)!r}")
    if len(numbers) > 1:
        raise ConfigError(
            f"folder must hold a single checkpoint, but {os.fspath(folder)!r} has parts of "
            f"{' and of '.join(map(str, numbers))} ranks"
        )
    return numbers[0]


def identity(part: Path) -> str:
    """Return an id that all copies of a part share. It is unique because torch writes a random id into each save."""
    return hashlib.sha256((part / METADATA).read_bytes()).hexdigest()[:8]


# -- reading ---------------------------------------------------------------------------------------------------------


class Part:
    """One rank's part of a checkpoint. Tensors are read on demand.

    Attributes:
        rest: The saved state, with each tensor replaced by its name.
        names: The names of its tensors.
        about: The metadata of this part and its references to other parts.
        origin: The step and the run that saved the part.
        storage: The files of the part.

    Raises:
        ConfigError: If the part cannot be read. The methods raise it too.
    """

    def __init__(self, folder: Path, rank: int, ranks: int) -> None:
        self.folder, self.rank, self.ranks = folder, rank, ranks
        path = part_of(folder, rank, ranks)
        self.storage = Storage(path)
        with readable(path):
            data = self.storage.read(_REST).numpy().tobytes()
            self.rest: dict[str, Any] = torch.load(io.BytesIO(data), weights_only=True)
            self.about = PartMetadata.read(self.rest.pop("about", {}), rank)
        if "run_ids" in self.rest and not self.storage.has_manifest:  # both were introduced together
            raise ConfigError(f"{os.fspath(path / MANIFEST)!r} cannot be read: it is missing")
        self.origin = Origin(step_of(self.rest), self.rest.pop("run_ids", {}))
        self.names = set(names_in(self.rest))
        self._storages = {rank: self.storage}

    def read(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Read tensors by name, from this part or from the parts that it refers to."""
        found = {}
        for name in names:
            if (zeros := self.about.zeros.get(name)) is not None:
                found[name] = torch.zeros(zeros.shape, dtype=zeros.dtype)
                continue
            rank, key = self.about.elsewhere.get(name, (self.rank, name))
            with readable(part_of(self.folder, rank, self.ranks)):
                found[name] = self._storage_of(rank).read(key)
        return found

    def sizes(self) -> dict[str, Tensor]:
        """Return a meta tensor with the shape and dtype of each saved tensor."""
        about, names = self.about, names_in(self.rest)
        known = {rank: self._storage_of(rank).sizes() for rank in about.needs(self.rank)}
        places = {name: about.elsewhere.get(name, (self.rank, name)) for name in names if name not in about.zeros}
        return {name: zeros.to("meta") for name, zeros in about.zeros.items()} | {
            name: known[rank][key] for name, (rank, key) in places.items()
        }

    def _storage_of(self, rank: int) -> Storage:
        if rank not in self._storages:
            self._storages[rank] = Storage(part_of(self.folder, rank, self.ranks))
        return self._storages[rank]


def names_in(rest: Any) -> list[str]:
    """Return the tensor names in a state that `emptied` returned."""
    if isinstance(rest, str) and rest.startswith(_TENSOR):
        return [rest.removeprefix(_TENSOR)]
    items = rest.values() if isinstance(rest, dict) else rest if isinstance(rest, (list, tuple)) else ()
    return [name for item in items for name in names_in(item)]


def filled(value: Any, entries: Mapping[str, Any]) -> Any:
    """Replace the tensor names in a state with the tensors. This is the inverse of `emptied`."""
    if isinstance(value, str) and value.startswith(_TENSOR):
        return entries[value.removeprefix(_TENSOR)]
    if isinstance(value, dict):
        return _same_type(value, {key: filled(item, entries) for key, item in value.items()})
    if isinstance(value, (list, tuple)):
        return type(value)([filled(item, entries) for item in value])
    return value


# -- writing ---------------------------------------------------------------------------------------------------------


def check_extra(extra: Any) -> None:
    """Raise `ConfigError` if the extra state has a value that cannot be loaded without running code."""
    rest, _ = emptied({"extra": extra})
    as_bytes(rest)


def emptied(state: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return a copy of a state with each tensor replaced by its name, and the tensors by name."""
    entries: dict[str, Tensor] = {}
    return _emptied(state, "", entries), entries


def as_bytes(rest: dict[str, Any]) -> dict[str, Tensor]:
    """Serialize the non-tensor state into a single entry.

    Raises:
        ConfigError: If the state has a value that cannot be loaded without running code.
    """
    buffer = io.BytesIO()
    try:
        torch.save(rest, buffer)
        torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)
    except Exception as error:
        raise ConfigError(
            "extra must contain only numbers, strings, None, tensors, and lists and dicts of these, got a value that "
            f"cannot be loaded without running code: {str(error).splitlines()[0]}"
        ) from error
    return {_REST: torch.frombuffer(bytearray(buffer.getvalue()), dtype=torch.uint8)}


def _emptied(value: Any, path: str, entries: dict[str, Tensor]) -> Any:
    """Replace each tensor in `value` with its name, and add the tensor to `entries`."""
    if isinstance(value, Tensor):
        tensor = value.detach()
        entries[path] = tensor.to_local() if isinstance(tensor, DTensor) else tensor
        return _TENSOR + path
    if isinstance(value, Mapping):
        return _same_type(value, {key: _emptied(item, f"{path}/{key}", entries) for key, item in value.items()})
    if type(value) in _SEQUENCES:
        return type(value)([_emptied(item, f"{path}/{index}", entries) for index, item in enumerate(value)])
    return value


def _same_type(original: object, items: dict[Any, Any]) -> Any:
    """Return the items in the type of the original mapping, or as a dict if that type cannot be loaded."""
    kind: Any = type(original)
    return kind(items) if kind in _MAPPINGS else items
