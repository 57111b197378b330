"""Keep the saves of a Trainer or of Accelerate apart, if several have gone to one folder.

One rank writes most files, and every rank its random state. If hosts share no disk, a later save therefore leaves the
earlier one's files wherever it writes none. Ranks cannot remove them together, because under DDP one may save alone.

    1. the rank that writes the common files first writes the save's ID to `decent_save.json`
    2. every rank adds the ID to its random state, as the comment of that zip archive, which torch ignores
    3. both also name the saves that they have found in the folder, so that no clock decides which is the latest
    4. before a resume, each disk puts away what the latest save would have overwritten on a shared disk

Step 4 deletes only copies that a resume has fetched. Other files move to a hidden subfolder, because they may be the
script's own, or a backup that was restored on one host.

The engines' shards are in subfolders with an ID of their own (`disks.py`). Files without an ID, as of earlier releases,
are used unless they are known to be outdated.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from zipfile import BadZipFile, ZipFile, is_zipfile

from pydantic import BaseModel

from decent_opt._warnings import warn_for_job
from decent_opt.checkpoint.disks import START_OVER, listed, local_files, mixed_saves, received_files
from decent_opt.communication import Transport, gather_results
from decent_opt.errors import ConfigError

logger = logging.getLogger(__name__)

SAVE_FILE = "decent_save.json"
_REPLACED = ".decent_replaced/files"  # Two levels deep, because the Trainer takes subfolders for adapters.
_MAX_EARLIER = 32  # A zip archive's comment has at most 64 kB.


class SaveId(NamedTuple):
    """Identifies a save. All ranks know it without communication.

    Attributes:
        run: The result of `new_run_id`.
        number: Rises within the run, like a step.
    """

    run: str
    number: int


@dataclass(frozen=True)
class SavedFiles:
    """The files of a framework's checkpoint, as glob patterns.

    Attributes:
        common: Those that only the writer of `SAVE_FILE` writes. Any that marks the folder as complete comes first.
        on_each_disk: Those that a save writes on every disk that takes part.
        random_state: The name of a rank's random state, with `{}` for the rank.
    """

    common: tuple[str, ...]
    on_each_disk: tuple[str, ...]
    random_state: str


class _Label(BaseModel):
    """What one rank has stored about a save.

    Attributes:
        path: The folder on that rank. It tells the run's other checkpoints from earlier saves of this one.
        earlier: The ID and the path of the last save of each run that was in the folder before.
        is_finished: False while a framework that has no such mark of its own is writing.
    """

    id: SaveId
    path: str
    earlier: list[tuple[SaveId, str]]
    is_finished: bool = True

    def replaces(self, other: _Label) -> bool:
        if (other.id.run, other.path) == (self.id.run, self.path):
            return other.id.number < self.id.number
        return any(
            (other.id.run, other.path) == (save.run, path) and other.id.number <= save.number
            for save, path in self.earlier
        )


class _Report(NamedTuple):
    """What one rank finds in the folder."""

    label: _Label | None
    is_complete: bool
    name: str
    random_states: dict[int, _Label | None]
    has_later_save_without_id: bool


def new_run_id(transport: Transport) -> str:
    """Return a random ID that all ranks share. Collective."""
    return transport.gather(secrets.token_hex(8))[0]


def label_folder(folder: Path, save: SaveId, is_finished: bool = True) -> None:
    """Run step 1."""
    folder.mkdir(parents=True, exist_ok=True)
    partial = folder / f".decent_partial_save_{secrets.token_hex(4)}"  # Each node may write to a shared folder.
    partial.write_text(_new_label(folder, save, is_finished).model_dump_json(), "utf-8")
    partial.replace(folder / SAVE_FILE)


def label_random_state(file: Path, save: SaveId) -> None:
    """Run step 2, unless the script has saved no such archive."""
    if is_zipfile(file):
        with ZipFile(file, "a") as archive:
            archive.comment = _new_label(file.parent, save).model_dump_json().encode()


def keep_latest_save(folder: Path, files: SavedFiles, transport: Transport, is_complete: bool = True) -> None:
    """Run step 4. The caller then fetches the files that this rank lacks. Collective.

    Args:
        is_complete: False if the framework's own mark of a complete checkpoint is missing on this disk.

    Raises:
        ConfigError, Disagreement: On every rank, before any file is touched, if the latest save was interrupted, or
            none is known to have replaced all others.
    """
    random_states = _labels_of_random_states(folder, files, transport)
    own = _label_of_folder(folder)  # Only now has its writer certainly finished.
    is_overwritten = own is None and _has_later_save_without_id(folder, files)
    reports = transport.gather(_Report(own, is_complete, folder.name, random_states, is_overwritten))
    labels = {rank: report.label for rank, report in enumerate(reports) if report.label is not None}
    if not labels:
        return
    of_ranks = [(rank, label) for one in reports for rank, label in one.random_states.items() if label is not None]
    witnesses = [*labels.values(), *(label for _, label in of_ranks)]
    is_one_checkpoint = len({report.name for report in reports}) == 1
    latest = _latest(folder, labels, witnesses if is_one_checkpoint else [])
    if overwritten := [rank for rank, report in enumerate(reports) if report.has_later_save_without_id]:
        raise mixed_saves(folder, [min(labels), overwritten[0]])
    complete = [label for rank, label in labels.items() if label.is_finished and reports[rank].is_complete]
    if not any(label.id == latest for label in complete):
        raise ConfigError(
            f"The checkpoint in {str(folder)!r} must come from one save, got one that was interrupted and may have "
            f"left files of an earlier one. Resume from another checkpoint. {START_OVER}"
        )

    outdated: list[str] = []
    if own is None or own.id != latest or not own.is_finished:
        if any(label is not None and label.id == latest for label in random_states.values()):  # This disk took part.
            outdated += [*files.common, SAVE_FILE]
        elif own is not None:
            outdated += [*files.common, *files.on_each_disk, SAVE_FILE]
    current = {rank for rank, label in of_ranks if label.id == latest}
    for rank, label in random_states.items():
        is_outdated = rank in current if label is None else label.id != latest
        if is_outdated:  # The state of m/n blocks is saved and fetched together with it.
            outdated += [f"decent_blocks/*-rank-{rank}.pt", files.random_state.format(rank)]
    moved = gather_results(transport, lambda: _put_away(folder, outdated))
    if ranks := [rank for rank, names in enumerate(moved) if names]:
        message = "The files %s in %s on ranks %s are from an older save, so they were moved to the subfolder %s."
        warn_for_job(logger, message, listed(set[str]().union(*moved)), folder, ranks, _REPLACED)
    if lost := {rank for rank, _ in of_ranks} - current:
        message = "Ranks %s resume without their random states, because those in %s were from another save."
        warn_for_job(logger, message, sorted(lost), folder)


def _new_label(folder: Path, save: SaveId, is_finished: bool = True) -> _Label:
    found = _label_of_folder(folder)
    earlier = [] if found is None else [*found.earlier, (found.id, found.path)]
    path = str(folder.absolute())
    last = {(one.run, place): (one, place) for one, place in earlier}
    others = [one for key, one in last.items() if key != (save.run, path)]
    return _Label(id=save, path=path, earlier=others[-_MAX_EARLIER:], is_finished=is_finished)


def _latest(folder: Path, labels: dict[int, _Label], witnesses: Collection[_Label]) -> SaveId:
    """Return the one save among the ranks' folders that no other save has replaced."""
    ranks = {label.id: rank for rank, label in labels.items()}
    replaced = {
        labels[rank].id
        for rank in ranks.values()
        for witness in witnesses
        if witness.id != labels[rank].id and witness.replaces(labels[rank])
    }
    if len(remaining := ranks.keys() - replaced) != 1:
        raise mixed_saves(folder, ranks.values())
    return remaining.pop()


def _labels_of_random_states(folder: Path, files: SavedFiles, transport: Transport) -> dict[int, _Label | None]:
    """Return the labels of the random states on this disk, by rank. Collective."""

    def read(ranks: Iterable[int]) -> dict[int, _Label | None]:
        paths = {rank: folder / files.random_state.format(rank) for rank in ranks}
        return {rank: _label_of_archive(path) for rank, path in paths.items() if path.is_file()}

    own = read([transport.rank])
    label = own.get(transport.rank)
    of_folder = _label_of_folder(folder) or label
    ids = set[SaveId | None]().union(*transport.gather([one.id if one else None for one in (label, of_folder)]))
    # Usually there is only one save. On a shared disk, all ranks would otherwise read all files.
    return own if len(ids) == 1 and None not in ids else read(range(transport.size))


def _has_later_save_without_id(folder: Path, files: SavedFiles) -> bool:
    """Return whether a job without decent-opt has saved common files here last. This uses only one disk's times."""
    if not local_files(folder, files.common):
        return False
    with_id: list[int] = []
    without_id: list[int] = []
    for name in local_files(folder, [files.random_state.format("*")]):
        with suppress(OSError):
            times = without_id if _label_of_archive(folder / name) is None else with_id
            times.append((folder / name).stat().st_mtime_ns)
    return bool(with_id) and max(without_id, default=0) > max(with_id)


def _label_of_folder(folder: Path) -> _Label | None:
    with suppress(OSError, ValueError):
        return _Label.model_validate_json((folder / SAVE_FILE).read_bytes())
    return None


def _label_of_archive(file: Path) -> _Label | None:
    with suppress(OSError, ValueError, BadZipFile), ZipFile(file) as archive:
        return _Label.model_validate_json(archive.comment)
    return None


def _put_away(folder: Path, patterns: Iterable[str]) -> set[str]:
    """Delete or move the files that match, and return the names of those that were moved.

    This follows the order of the patterns, so that a label outlasts the files that it describes.
    """
    received = received_files(folder)
    moved = set()
    for pattern in patterns:
        for name in local_files(folder, [pattern]):
            with suppress(FileNotFoundError):  # The disk's other ranks handle the same files.
                if name in received:
                    (folder / name).unlink()
                else:
                    (folder / _REPLACED / name).parent.mkdir(parents=True, exist_ok=True)
                    (folder / name).replace(folder / _REPLACED / name)
                    moved.add(name)
    return moved
