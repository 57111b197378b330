"""Bring the files of a checkpoint to the ranks that need them, if hosts share no file system.

Each loader names the files that its rank will read, and `fetch_files` copies those that only another disk has. Names
are relative to the checkpoint's folder, whose path may differ between hosts. Functions that take a transport are
collective.

Two hidden files keep different saves of shards apart, and `saves.py` does so for the frameworks' other files. Neither
exists on a shared file system.

    .decent_save      the random ID of the save that wrote this folder's shards
    .decent_copies    the files that were copied to or from this disk, with their modification times
"""

from __future__ import annotations

import json
import secrets
import socket
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from decent_opt.checkpoint.copying import Copy, copy_between_ranks, path_inside
from decent_opt.checkpoint.sharing import stop_marking, who_sees
from decent_opt.communication import Transport, agreement, gather_results
from decent_opt.communication.hosts import host_name
from decent_opt.errors import ConfigError, Disagreement
from decent_opt.monitoring.announcements import say
from decent_opt.monitoring.wording import format_bytes

_SAVE_ID = ".decent_save"
_COPIES = ".decent_copies"
_RECEIVED = "received:"  # begins the name of a second entry in `_COPIES`, for a file that came from another disk
_LONG_BYTES = 10**8  # 8 s at 100 Mbit/s
_LISTED = 8  # names in a message
START_OVER = "To start over, use a new output folder, or delete the old one on every host."


class _File(NamedTuple):
    size: int
    mtime_ns: int
    copied_mtime_ns: int | None  # its entry in `_COPIES`


def ranks_on_disk(folder: Path, transport: Transport) -> tuple[int, ...]:
    """Create `folder`, and return the ranks whose files this rank sees in it."""
    ranks = who_sees(folder, transport.rank, transport)
    transport.gather("has looked")
    stop_marking(folder, transport.rank)
    return ranks


def begin_shards(folder: Path, patterns: Iterable[str], sharing: Collection[int], transport: Transport) -> None:
    """Give a save its ID, and remove the shards of an earlier one, which another disk may now receive instead.

    Args:
        sharing: The result of `ranks_on_disk`.
    """
    save_id = transport.gather(secrets.token_hex(8))[0]
    with agreement(transport):
        # A disk that has left the job must not keep the same ID as the others.
        if transport.rank == min(sharing) and (len(sharing) < transport.size or (folder / _SAVE_ID).exists()):
            for name in local_files(folder, patterns):
                (folder / name).unlink()
            with suppress(OSError):  # The save itself handles a full disk.
                folder.mkdir(exist_ok=True)
                (folder / _SAVE_ID).write_text(save_id, "ascii")


def local_files(folder: Path, patterns: Iterable[str]) -> set[str]:
    """Return the names of the files on this disk that match any of the glob patterns."""
    return {str(path.relative_to(folder)) for pattern in patterns for path in folder.glob(pattern) if path.is_file()}


def received_files(folder: Path) -> set[str]:
    """Return the names of the files that were fetched from another disk, and have not changed since."""
    names = set()
    for entry, mtime_ns in _copied(folder).items():
        name = entry.removeprefix(_RECEIVED)
        with suppress(OSError):
            if name != entry and (folder / name).stat().st_mtime_ns == mtime_ns:
                names.add(name)
    return names


def files_anywhere(
    folder: Path, patterns: Iterable[str], transport: Transport, unusable: Collection[str] = ()
) -> set[str]:
    """Return the names of the files on any disk that match this rank's glob patterns."""
    own = list(patterns)
    wanted = {pattern for of_rank in transport.gather(own) for pattern in of_rank}
    found = {pattern: local_files(folder, [pattern]).difference(unusable) for pattern in wanted}
    by_rank = transport.gather(found)
    return {name for matches in by_rank for pattern in own for name in matches[pattern]}


def fetch_matching(folder: Path, patterns: Iterable[str], transport: Transport) -> None:
    """Fetch the files that match this rank's glob patterns, as far as any disk has them."""
    fetch_files(folder, files_anywhere(folder, patterns, transport), transport)


def fetch_files(
    folder: Path, names: Iterable[str], transport: Transport, unusable: Collection[str] = (), last: str = ""
) -> None:
    """Copy those of these files to this rank's disk that it lacks. A file appears only once it is complete.

    Args:
        unusable: Local files that count as missing, such as damaged ones.
        last: The name of the files that mark their folder as complete. They are copied after all others.

    Raises:
        ConfigError, Disagreement: On every rank, if no disk has a file, disks hold different saves, or a copy fails.
    """
    needed = transport.gather(set(names))
    wanted = set[str]().union(*needed)
    save_id, found = _usable_files(folder, wanted.difference(unusable), transport)
    if missing := wanted.difference(*found):
        raise lost_files(folder, missing)
    if all(own <= files.keys() for own, files in zip(needed, found, strict=True)):
        return

    places = transport.gather((min(ranks_on_disk(folder, transport)), socket.gethostname(), host_name()))
    disk_of = [disk for disk, _, _ in places]
    hosts = [host for _, host, _ in places]
    lacking = {(name, disk_of[rank]) for rank, own in enumerate(needed) for name in own - found[rank].keys()}
    copies = []
    for name, target in sorted(lacking):
        source = next(rank for rank, files in enumerate(found) if name in files)
        copies.append(Copy(name, found[source][name].size, found[source][name].mtime_ns, disk_of[source], target))
    if (total := sum(copy.size for copy in copies)) >= _LONG_BYTES and transport.rank == 0:
        say(f"copying {format_bytes(total)} of {folder} between hosts.{_better_order(needed, found, disk_of, hosts)}")
    if own_copies := {copy.name: copy.mtime_ns for copy in copies if transport.rank in (copy.source, copy.target)}:
        own_copies |= {_RECEIVED + copy.name: copy.mtime_ns for copy in copies if transport.rank == copy.target}
        with suppress(OSError):  # The copy itself handles a full disk.
            (folder / _COPIES).write_text(json.dumps(_copied(folder) | own_copies), "utf-8")
            if save_id and not (folder / _SAVE_ID).exists():
                (folder / _SAVE_ID).write_text(save_id, "ascii")
    # Only the ranks of one machine share a file's work, because a network file system may show them stale files.
    helpers = {disk: [rank for rank, place in enumerate(places) if place == places[disk]] for disk in set(disk_of)}
    copy_between_ranks(folder, sorted(copies, key=lambda copy: Path(copy.name).name == last), helpers, transport)


def lost_files(folder: Path, names: Collection[str]) -> ConfigError:
    """Return the error for files that no host has."""
    return ConfigError(
        f"The checkpoint in {str(folder)!r} must be complete on the hosts' disks together, but none has "
        f"{listed(names)}. Bring back the disk with these files. {START_OVER} A Trainer survives a lost disk if it "
        'saves and resumes with {"recovery": true}.'
    )


def mixed_saves(folder: Path, ranks: Iterable[int]) -> Disagreement:
    """Return the error for ranks whose disks hold different saves."""
    return Disagreement(
        f"The checkpoint in {str(folder)!r} must come from one save, got different ones on ranks {sorted(ranks)}. "
        f"Resume from a checkpoint that these hosts have saved together. {START_OVER}"
    )


def listed(names: Collection[str]) -> str:
    """Return the first few names as text."""
    return ", ".join(sorted(names)[:_LISTED]) + (f" and {len(names) - _LISTED} more" if len(names) > _LISTED else "")


def _usable_files(folder: Path, names: set[str], transport: Transport) -> tuple[str, list[dict[str, _File]]]:
    """Return the save's ID, if any, and each rank's files, without copies whose original was overwritten since."""

    def scan() -> tuple[str, dict[str, _File]]:
        copied = _copied(folder)
        stats = {name: (folder / name).stat() for name in names if path_inside(folder, name).is_file()}
        own = {name: _File(stat.st_size, stat.st_mtime_ns, copied.get(name)) for name, stat in stats.items()}
        save_id = (folder / _SAVE_ID).read_text("ascii", "replace") if (folder / _SAVE_ID).is_file() else ""
        return save_id, own

    answers = gather_results(transport, scan)
    if len(ranks := {other: rank for rank, (other, _) in enumerate(answers) if other}) > 1:
        raise mixed_saves(folder, ranks.values())
    shared = [(file.mtime_ns, name) for _, files in answers for name, file in files.items() if file.copied_mtime_ns]
    newest = {name: mtime_ns for mtime_ns, name in sorted(shared)}
    return next(iter(ranks), ""), [
        {name: file for name, file in files.items() if not file.copied_mtime_ns == file.mtime_ns < newest.get(name, 0)}
        for _, files in answers
    ]


def _better_order(needed: list[set[str]], found: list[dict[str, _File]], disk_of: list[int], hosts: list[str]) -> str:
    """Return a sentence with the order of hosts in which nothing would be copied, if there is one."""
    disks = sorted(set(disk_of))
    order = []
    for disk in disks:
        names = set[str]().union(*(own for rank, own in enumerate(needed) if disk_of[rank] == disk))
        order += [other for other in disks if names <= found[other].keys() and other not in order][:1]
    if len(order) < len(disks):
        return ""
    spelled = ", ".join(f"{hosts[disk]} (now node {disks.index(disk)})" for disk in order)
    return f" To avoid this, start the hosts in the order {spelled}."


def _copied(folder: Path) -> dict[str, int]:
    try:
        return dict(json.loads((folder / _COPIES).read_bytes()))
    except (OSError, TypeError, ValueError):
        return {}
