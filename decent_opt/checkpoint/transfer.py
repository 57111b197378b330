"""Locate the parts of a checkpoint across machines, and copy them to the machines that need them.

No shared file system is required. Each machine keeps the parts that its own ranks wrote. If a rank resumes on a
different machine, its part is copied from a rank that has it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from decent_opt.checkpoint.disks import fetch_files, files_anywhere, local_files
from decent_opt.checkpoint.files import Part, identity, part_of, parts_in, the_one_number
from decent_opt.checkpoint.layout import PartMetadata
from decent_opt.checkpoint.unpickling import METADATA
from decent_opt.communication import Transport, agreement
from decent_opt.errors import ConfigError, Disagreement
from decent_opt.local_steps.state.param_groups import STEP


class Found(NamedTuple):
    """A checkpoint as seen by all ranks together.

    Attributes:
        ranks: The number of ranks that saved the checkpoint.
        parts: The ranks whose parts are complete on at least one machine.
        about: The metadata of one part, with the machine names merged from all parts that were read.
        has_rounds: Whether it holds the optimizer of a method with local steps.
    """

    ranks: int
    parts: frozenset[int]
    about: PartMetadata
    has_rounds: bool


def find(folder: Path, transport: Transport) -> Found:
    """Locate the checkpoint in `folder` across all machines. This is a collective operation.

    Raises:
        ConfigError, Disagreement: On every rank, if there is no checkpoint, none of its parts is complete, or the
            machines have different checkpoints.
    """
    seen = transport.gather(_scan_folder(folder))
    ranks = the_one_number(folder, {size for one in seen for size in one.parts})
    complete = frozenset(rank for one in seen for rank in one.parts.get(ranks, ()))
    abouts = [one.about for one in seen if one.about is not None]
    if not abouts:
        raise ConfigError(incomplete(folder, ranks, set(range(ranks)), {}))
    _compare_identities(seen)
    machines = {rank: machine for about in abouts for rank, machine in about.machines.items()}
    return Found(ranks, complete, replace(abouts[0], machines=machines), any(one.has_rounds for one in seen))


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
    with agreement(transport):
        folder.mkdir(parents=True, exist_ok=True)
    while True:
        have = set(parts_in(folder).get(found.ranks, ()))
        needed = needed | {other for rank in needed & have for other in _needs_of(folder, rank, found.ranks)}
        lacking = set[int]().union(*transport.gather(needed - have))
        if not lacking:
            return
        if missing := lacking - found.parts:
            raise ConfigError(incomplete(folder, found.ranks, missing, found.about.machines))
        patterns = {rank: f"{part_of(folder, rank, found.ranks).name}/*" for rank in lacking}
        unfinished = local_files(folder, [patterns[rank] for rank in lacking - have])
        names = files_anywhere(folder, [patterns[rank] for rank in needed - have], transport, unfinished)
        fetch_files(folder, names, transport, unfinished, last=METADATA)


class _Seen(NamedTuple):
    """The checkpoint contents that one rank sees in its local folder."""

    parts: dict[int, list[int]]
    identities: dict[int, str]
    about: PartMetadata | None
    has_rounds: bool = False


def _scan_folder(folder: Path) -> _Seen:
    parts = parts_in(folder)
    ranks = next((size for size, complete in parts.items() if complete), 0)
    known = [rank for rank in sorted({0, *parts.get(ranks, [])[:1]}) if rank in parts.get(ranks, ())]
    try:
        part = Part(folder, known[0], ranks) if known else None
        identities = {rank: identity(part_of(folder, rank, ranks)) for rank in known}
    except (ConfigError, OSError):  # reported later, by the rank that needs this part
        return _Seen(parts, {}, PartMetadata([known[0]]))
    if part is None:
        return _Seen(parts, identities, None)
    optimizer = part.rest.get("optimizer")
    return _Seen(parts, identities, part.about, optimizer is not None and STEP in optimizer["param_groups"][0])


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
