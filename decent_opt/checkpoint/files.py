"""A rank's part of a checkpoint on disk: where it lies, which parts there are, reading and writing.

A part is a checkpoint of torch.distributed.checkpoint's own, with an entry per tensor and one more, as bytes, for all
that is no tensor. Of a sharded tensor it holds this rank's shard. What several ranks hold alike lies in one part, and
the others say in which (`layout.About`). `storage.py` writes and verifies the files.
"""

from __future__ import annotations

import hashlib
import io
import logging
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from decent_opt.checkpoint.layout import About
from decent_opt.checkpoint.origin import Origin, check_same_save, step_of
from decent_opt.checkpoint.storage import MANIFEST, Storage, readable, store
from decent_opt.checkpoint.storage import reason as reason  # earlier releases had it here
from decent_opt.checkpoint.unpickling import METADATA
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)

_REST = "the rest"
_TENSOR = "\0tensor:"
_NAME = re.compile(r"rank-(\d+)-of-(\d+)")


def part_of(folder: Path, rank: int, ranks: int) -> Path:
    """Where a rank's part lies."""
    return folder / f"rank-{rank}-of-{ranks}"


def is_complete(part: Path) -> bool:
    """Are its metadata there, which are written last?"""
    return (part / METADATA).exists()


def parts_in(folder: Path) -> dict[int, list[int]]:
    """Number of ranks -> those whose complete parts are in a folder; there is one number in a sound checkpoint."""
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
    """
    candidates = [path for path in Path(folder).iterdir() if parts_in(path)] if Path(folder).is_dir() else []
    for path in sorted(candidates, key=lambda path: (_saved_at(path), path), reverse=True):
        try:
            check_complete(path)
        except ConfigError as error:
            logger.warning("Skipping %s, which is incomplete on this machine: %s", path, error)
        else:
            return path
    return None


def _saved_at(folder: Path) -> float:
    """Return the time at which the last part was completed, or that of the folder if none is complete."""
    return max((file.stat().st_mtime for file in folder.glob(f"rank-*/{METADATA}")), default=folder.stat().st_mtime)


def check_complete(folder: Path) -> None:
    """Verify that a checkpoint has all of its files at their full size, and that they belong to one save.

    Raises:
        ConfigError: If a part or a file is missing or truncated.
        Disagreement: If the parts are from different steps or runs.
    """
    ranks = saved_ranks(folder)
    check_same_save({part_of(folder, rank, ranks): Part(folder, rank, ranks).origin for rank in range(ranks)})


def saved_ranks(folder: str | os.PathLike[str]) -> int:
    """How many ranks a checkpoint is of.

    Raises:
        ConfigError: there is none, or it is not complete.
    """
    found = parts_in(Path(folder))
    ranks = the_one_number(folder, found)
    if missing := sorted(set(range(ranks)) - set(found[ranks])):
        raise ConfigError(
            f"The checkpoint {os.fspath(folder)!r} is not complete: ranks {missing} of {ranks} are missing"
        )
    return ranks


def the_one_number(folder: str | os.PathLike[str], sizes: Iterable[int]) -> int:
    """The number of ranks that all parts are of.

    Raises:
        ConfigError: there is no part, or there are parts of several numbers.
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
    """What this part has wherever it was copied to, and that of no other save: torch writes a name into each."""
    return hashlib.sha256((part / METADATA).read_bytes()).hexdigest()[:8]


# -- reading ---------------------------------------------------------------------------------------------------------


class Part:
    """One rank's part, of which as much is read as is asked for.

    Attributes:
        rest: the state that was saved, with names in the places of tensors.
        about: what the part says of itself and the others.
        origin: the step and the run that saved it.
        storage: its files.

    Raises:
        ConfigError: it cannot be read; so do the methods.
    """

    def __init__(self, folder: Path, rank: int, ranks: int) -> None:
        self.folder, self.rank, self.ranks = folder, rank, ranks
        path = part_of(folder, rank, ranks)
        self.storage = Storage(path)
        with readable(path):
            data = self.storage.read(_REST).numpy().tobytes()
            self.rest: dict[str, Any] = torch.load(io.BytesIO(data), weights_only=True)
            self.about = About.read(self.rest.pop("about", {}), rank)
        if "run_ids" in self.rest and not self.storage.has_manifest:  # both were introduced together
            raise ConfigError(f"{os.fspath(path / MANIFEST)!r} cannot be read: it is missing")
        self.origin = Origin(step_of(self.rest), self.rest.pop("run_ids", {}))
        self._storages = {rank: self.storage}

    def read(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Tensors by name, wherever they lie."""
        found, there = dict[str, Tensor](), defaultdict[int, dict[str, str]](dict)
        for name in names:
            if (zeros := self.about.zeros.get(name)) is not None:
                found[name] = torch.zeros(zeros.shape, dtype=zeros.dtype)
            else:
                rank, key = self.about.elsewhere.get(name, (self.rank, name))
                there[rank][name] = key
        for rank, keys in there.items():
            with readable(part_of(self.folder, rank, self.ranks)):
                tensors = {key: self._storage_of(rank).read(key) for key in sorted(set(keys.values()))}
            used = Counter(keys.values())  # what is changed in place may not be the memory of two
            found.update({name: tensors[key].clone() if used[key] > 1 else tensors[key] for name, key in keys.items()})
        return found

    def sizes(self) -> dict[str, Tensor]:
        """Name -> a tensor of the same shape and dtype without values."""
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


def read(folder: Path, rank: int, ranks: int) -> dict[str, Any]:
    """One rank's part: "model", "optimizer", "hook", "extra" as they were given, and "kind" of the optimizer.

    Raises:
        ConfigError: it cannot be read.
    """
    part = Part(Path(folder), rank, ranks)
    return filled(part.rest, part.read(names_in(part.rest)))


def names_in(rest: Any) -> list[str]:
    """The names of the tensors of a state."""
    if isinstance(rest, str) and rest.startswith(_TENSOR):
        return [rest.removeprefix(_TENSOR)]
    items = rest.values() if isinstance(rest, dict) else rest if isinstance(rest, (list, tuple)) else ()
    return [name for item in items for name in names_in(item)]


def filled(value: Any, entries: Mapping[str, Any]) -> Any:
    """A state with its tensors again, in the places of their names."""
    if isinstance(value, str) and value.startswith(_TENSOR):
        return entries[value.removeprefix(_TENSOR)]
    if isinstance(value, dict):
        return {key: filled(item, entries) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)([filled(item, entries) for item in value])
    return value


# -- writing ---------------------------------------------------------------------------------------------------------


def entries_of(state: dict[str, Any]) -> dict[str, Tensor]:
    """What `write` takes: all tensors, and everything else as bytes.

    Raises:
        ConfigError: there is something that cannot be loaded without running code.
    """
    rest, entries = emptied(state)
    return {**entries, **as_bytes(rest)}


def emptied(state: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """A state with names in the places of its tensors, and these by name."""
    entries: dict[str, Tensor] = {}
    return _emptied(state, "", entries), entries


def as_bytes(rest: dict[str, Any]) -> dict[str, Tensor]:
    """The entry for all that is no tensor.

    Raises:
        ConfigError: there is something that cannot be loaded without running code.
    """
    buffer = io.BytesIO()
    torch.save(rest, buffer)
    try:
        torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)
    except Exception as error:
        raise ConfigError(
            "extra must contain only numbers, strings, None, tensors, and lists and dicts of these, got a value that "
            f"cannot be loaded without running code: {str(error).splitlines()[0]}"
        ) from error
    return {_REST: torch.frombuffer(bytearray(buffer.getvalue()), dtype=torch.uint8)}


def write(part: Path, entries: dict[str, Tensor]) -> None:
    """Write a part."""
    store(part, entries)


def _emptied(value: Any, path: str, entries: dict[str, Tensor]) -> Any:
    """The same with a name in the place of each tensor, which is entered under that name."""
    if isinstance(value, Tensor):
        tensor = value.detach()
        entries[path] = tensor.to_local() if isinstance(tensor, DTensor) else tensor
        return _TENSOR + path
    if isinstance(value, Mapping):
        return {key: _emptied(item, f"{path}/{key}", entries) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)([_emptied(item, f"{path}/{index}", entries) for index, item in enumerate(value)])
    return value
