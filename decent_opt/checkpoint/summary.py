"""What is in a checkpoint, without reading its tensors."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from decent_opt.checkpoint.files import Part, parts_in, the_one_number
from decent_opt.errors import ConfigError
from decent_opt.state.param_groups import STEP

BESIDE = "decent_opt"
"""The folder of the workers' parts in that of a framework's checkpoint."""


@dataclass
class Summary:
    """A checkpoint in short.

    Attributes:
        step: optimizer steps that were taken; None: it has no optimizer of ours.
        workers: how many were averaging their models.
        ranks: how many have saved.
        exact: does it hold each worker's own state, and not the average alone?
        options: those of the run.
        nbytes: of all files.
        missing: ranks whose parts are not there -> the machine that has written them, or "".
    """

    step: int | None
    workers: int
    ranks: int
    exact: bool
    options: dict[str, Any]
    nbytes: int
    missing: dict[int, str] = field(default_factory=dict)


def parts_of(folder: Path) -> Path:
    """Where the workers' parts lie: in the folder itself, or in that of a framework's checkpoint."""
    beside = folder / BESIDE
    return beside if beside.is_dir() and not parts_in(folder) else folder


def summary(folder: str | os.PathLike[str]) -> Summary:
    """Look at a checkpoint of `save`, the Trainer or Accelerate.

    Raises:
        ConfigError: there is none, or none of its parts can be read.
    """
    given = Path(folder)
    path = parts_of(given)
    found = parts_in(path)
    ranks = the_one_number(folder, found)
    if not found[ranks]:
        raise ConfigError(f"folder: no part of the checkpoint {os.fspath(folder)!r} is complete")
    part = Part(path, found[ranks][0], ranks)
    machines, extra = part.about.machines, part.rest["extra"]
    beside = isinstance(extra, dict) and extra.get("in_files", False)
    return Summary(
        step=_step(given, part.rest),
        workers=len(part.about.replicas(ranks)),
        ranks=ranks,
        exact=part.about.exact and not beside,
        options=json.loads(part.about.options),
        nbytes=sum(file.stat().st_size for file in given.rglob("*") if file.is_file()),
        missing={rank: machines.get(rank, "") for rank in range(ranks) if rank not in found[ranks]},
    )


def _step(folder: Path, rest: dict[str, Any]) -> int | None:
    state = folder / "trainer_state.json"
    if rest["optimizer"] is not None:
        return rest["optimizer"]["param_groups"][0].get(STEP, rest.get("step"))
    return int(json.loads(state.read_text("utf-8"))["global_step"]) if state.is_file() else None
