"""The history of a run, which tells its checkpoints from those that a rollback has abandoned.

    launch a:  4 --- 8 --- 12       A host that was lost at step 13 still has 8 and 12.
               |
    launch b:  +---- 8              b.past == {a: 4}, so a's 8 and 12 are abandoned.

Steps cannot order such saves, and the clocks of different hosts may disagree. So each launch lists the launches that it
has found on any disk. Everything here is a pure function of what the disks hold.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from pydantic import BaseModel

from decent_opt.errors import ConfigError


class Launch(BaseModel):
    """One start of training. It is stored in its checkpoints, and in the output folder of each of its hosts.

    Attributes:
        id: A random ID. All checkpoints that have no record share the empty one.
        run: The ID of the run, which a resumed launch inherits.
        past: For each earlier launch, the last of its steps that this one builds on, or 0.
        job: What its checkpoints depend on but do not contain.
    """

    id: str
    run: str
    past: dict[str, int] = {}
    job: dict[str, Any] = {}

    def abandons(self, launch_id: str, step: int) -> bool:
        """Return whether this launch knows of another one, and does not build on that step of it."""
        return step > self.past.get(launch_id, step)

    def id_at(self, step: int) -> str:
        """Return the ID of the launch that took a step of this run."""
        return min(((last, name) for name, last in self.past.items() if step <= last), default=(0, self.id))[1]


class Save(NamedTuple):
    """A complete checkpoint."""

    step: int
    launch: Launch

    def builds_on(self, launch_id: str, step: int) -> bool:
        """Return whether this save is that step of that launch, or continues from it."""
        last_steps = self.launch.past | {self.launch.id: self.step}
        return step <= last_steps.get(launch_id, 0)


class Disk(NamedTuple):
    """An output folder.

    Attributes:
        partial: The steps of the other checkpoint folders: interrupted saves, or one host's part of a save.
        latest: The last launch that trained here.
    """

    saves: list[Save]
    partial: list[int]
    latest: Launch | None


def choose_save(disks: Sequence[Disk], step: int | None = None) -> Save | None:
    """Return the latest save that is not abandoned, or the save of a given step, or None if there is none.

    Raises:
        ConfigError: If the disks do not tell which save that is.
    """
    heads = _heads(disks)
    saves = [save for disk in disks for save in disk.saves if step in (None, save.step)]
    live = [save for save in saves if not any(head.abandons(save.launch.id, save.step) for head in heads)]
    candidates = (_moved_back(disks, heads) or live) if step is None else (live or saves)
    if not candidates:
        if saves and any(any(head.past.values()) for head in heads):
            raise ConfigError(
                "output_dir must hold a checkpoint of the current run on some host, got only ones that a rollback has "
                "abandoned. Bring back a host that has one, or start over with another output_dir."
            )
        return None
    # A launch may save the step that it has resumed once more.
    chosen = max(candidates, key=lambda save: (save.step, len(save.launch.past)))
    for other in candidates:
        if not chosen.builds_on(other.launch.id, other.step):
            ranks = [[save in disk.saves for disk in disks].index(True) for save in (chosen, other)]
            raise ConfigError(
                f"output_dir must hold checkpoints of the same run on all hosts, got step {chosen.step} on rank "
                f"{ranks[0]}, and on rank {ranks[1]} step {other.step} of another run or of a separate continuation. "
                "Move the checkpoints away on the hosts whose run should not continue."
            )
    return chosen


def abandoned_steps(disks: Sequence[Disk], disk: Disk, chosen: Save | None) -> set[int]:
    """Return the steps of a disk's folders that must be neither loaded nor rotated if training resumes at `chosen`."""
    folders = [(save.launch.id, save.step) for save in disk.saves]
    heads = _heads(disks)
    for step in disk.partial:  # Others stay, because they may complete a save on another disk.
        if disk.latest is not None and any(head.abandons(disk.latest.id_at(step), step) for head in heads):
            folders.append((disk.latest.id_at(step), step))
    return {step for launch_id, step in folders if chosen is None or not chosen.builds_on(launch_id, step)}


def next_launch(disks: Sequence[Disk], resumed: Save | None, launch_id: str, job: dict[str, Any]) -> Launch:
    """Return the record of a launch that has found these disks, and resumes a save or starts over."""
    past = {name: 0 for launch in _launches(disks) for name in (*launch.past, launch.id)}
    if resumed is None:
        return Launch(id=launch_id, run=launch_id, past=past, job=job)
    past |= resumed.launch.past | {resumed.launch.id: resumed.step}
    return Launch(id=launch_id, run=resumed.launch.run or launch_id, past=past, job=job)


def _launches(disks: Sequence[Disk]) -> list[Launch]:
    found = [save.launch for disk in disks for save in disk.saves] + [disk.latest for disk in disks if disk.latest]
    return list({launch.id: launch for launch in found}.values())


def _heads(disks: Sequence[Disk]) -> list[Launch]:
    """Return the launches that no later one knows of. There are several only if hosts have trained separately."""
    launches = _launches(disks)
    return [launch for launch in launches if not any(launch.id in other.past for other in launches)]


def _moved_back(disks: Sequence[Disk], heads: list[Launch]) -> list[Save]:
    """Return the abandoned saves that are the last on their disk again, although its launch has set them aside."""
    last = [(disk.latest, max(disk.saves, key=lambda save: save.step)) for disk in disks if disk.saves]
    return [save for launch, save in last if launch and launch in heads and launch.abandons(save.launch.id, save.step)]
