"""Describe a checkpoint and verify its files."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from decent_opt.checkpoint.files import Part, part_of, parts_in, the_one_number
from decent_opt.checkpoint.origin import check_same_save
from decent_opt.checkpoint.storage import readable
from decent_opt.errors import ConfigError

BESIDE = "decent_opt"
"""The subfolder of a framework's checkpoint that holds the per-rank parts."""


@dataclass
class Summary:
    """A summary of a checkpoint.

    Attributes:
        step: The number of optimizer steps taken, or None if the checkpoint has no optimizer of ours.
        workers: The number of workers, each with one replica.
        ranks: The number of ranks that saved the checkpoint.
        exact: Whether it holds each worker's own state instead of only the average.
        options: The options of the run.
        nbytes: The total size of the files.
        missing: For each rank whose part is missing, the machine that wrote it, or "" if that is unknown.
        damaged: A message for each part that has a damaged file, and one if the parts are from different saves.
        run_id: The run id of the first part, or None for plain optimizers and earlier releases.
    """

    step: int | None
    workers: int
    ranks: int
    exact: bool
    options: dict[str, Any]
    nbytes: int
    missing: dict[int, str] = field(default_factory=dict)
    damaged: list[str] = field(default_factory=list)
    run_id: str | None = None


def parts_of(folder: Path) -> Path:
    """Return the folder with the per-rank parts: `folder` itself, or its subfolder in a framework's checkpoint."""
    beside = folder / BESIDE
    return beside if beside.is_dir() and not parts_in(folder) else folder


def summary(folder: str | os.PathLike[str]) -> Summary:
    """Describe a checkpoint of `save`, the Trainer or Accelerate. This reads all parts to verify their checksums.

    Raises:
        ConfigError: If there is no checkpoint, or none of its parts can be read.
    """
    given = Path(folder)
    path = parts_of(given)
    found = parts_in(path)
    ranks = the_one_number(folder, found)
    if not found[ranks]:
        raise ConfigError(f"No part of the checkpoint {os.fspath(folder)!r} is complete")
    parts, damaged = _verified_parts(path, found[ranks], ranks)
    if not parts:
        raise ConfigError(damaged[0])
    part = parts[0]
    machines, extra = part.about.machines, part.rest["extra"]
    beside = isinstance(extra, dict) and extra.get("in_files", False)
    return Summary(
        step=_step(given, part),
        workers=len(part.about.replicas(ranks)),
        ranks=ranks,
        exact=part.about.exact and not beside,
        options=json.loads(part.about.options),
        nbytes=sum(file.stat().st_size for file in given.rglob("*") if file.is_file()),
        missing={rank: machines.get(rank, "") for rank in range(ranks) if rank not in found[ranks]},
        damaged=damaged,
        run_id=next(iter(part.origin.run_ids.values()), None),
    )


def _verified_parts(folder: Path, present: list[int], ranks: int) -> tuple[list[Part], list[str]]:
    """Return the parts that can be opened, and a message for each problem."""
    parts = list[Part]()
    problems = list[str]()
    for rank in present:
        try:
            parts.append(Part(folder, rank, ranks))
            parts[-1].storage.verify()
        except ConfigError as error:
            problems.append(str(error))
    try:
        check_same_save({part_of(folder, part.rank, ranks): part.origin for part in parts})
    except ConfigError as error:
        problems.append(str(error))
    return parts, problems


def _step(folder: Path, part: Part) -> int | None:
    state = folder / "trainer_state.json"
    if part.rest["optimizer"] is not None or not state.is_file():
        return part.origin.step
    with readable(state):
        return int(json.loads(state.read_text("utf-8"))["global_step"])
