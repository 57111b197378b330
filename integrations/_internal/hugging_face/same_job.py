"""Keep an output folder to one job and one line of checkpoints, with `recovery` and in the recipes.

1. The hosts compare their jobs (`job_record.py`).
2. They choose the latest save that no rollback has abandoned (`checkpoint/history.py`), and compare the job with it.
3. Checkpoints that this save does not build on move to a subfolder, where nothing loads or rotates them.
4. The launch is recorded in the Trainer's state, which every checkpoint contains, and in the output folder.
"""

from __future__ import annotations

import json
import secrets
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from decent_opt.checkpoint.disks import listed
from decent_opt.checkpoint.history import Disk, Launch, Save, abandoned_steps, choose_save, next_launch
from decent_opt.checkpoint.manifest import MANIFEST, read_manifest
from decent_opt.communication import Transport, agreement, control
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.job_record import (
    BATCH,
    TRAINED,
    as_of_0_6_0,
    describe_job,
    differences,
    has_data_of_0_6_0,
)
from decent_opt.integrations._internal.hugging_face.resume_check import PREFIX, STATE_FILE, step_of
from decent_opt.monitoring.announcements import say

RECORD = "decent_opt"  # the launch's key in the `stateful_callbacks` of the Trainer's state
_LAUNCH_FILE = ".decent_launch"


@contextmanager
def same_job(trainer: Any, asked: Any, *, is_recipe: bool = False, export: Sequence[str] = ()) -> Iterator[Any]:
    """Guard one call of `train`, and yield its `resume_from_checkpoint`. Collective.

    Args:
        is_recipe: Whether the initial model is reproducible, and a path in `asked` is always the user's own choice.
            Other scripts often pass the result of `get_last_checkpoint`.
        export: The files of a model in the output folder. They are set aside unless their run continues.

    Raises:
        ConfigError: On every rank, if the hosts' jobs differ, or an automatic resume would continue another job.
    """
    callbacks = trainer.callback_handler.callbacks
    if any(isinstance(callback, _SameJob) for callback in callbacks):  # a recipe with `recovery`
        yield asked
        return
    guard = _SameJob(trainer, control(trainer.args.ddp_timeout), is_recipe, export)
    checkpoint = guard.select(asked)
    trainer.add_callback(guard)
    try:
        yield checkpoint
    finally:
        trainer.remove_callback(guard)


class _SameJob(TrainerCallback):
    def __init__(self, trainer: Any, transport: Transport, is_recipe: bool, export: Sequence[str]) -> None:
        self._trainer = trainer
        self._args = trainer.args
        self._folder = Path(trainer.args.output_dir)
        self._transport = transport
        self._is_recipe = is_recipe
        source = getattr(trainer.model, "name_or_path", "")
        self._source = Path(source).resolve() if source else None  # Adapters and later launches need it to stay.
        self._export = () if self._source == self._folder.resolve() else export
        self._job = describe_job(trainer, transport, has_fixed_start=is_recipe)
        # push_to_hub skips names that start with an underscore.
        own = (_read_disk(self._folder), secrets.token_hex(8), time.strftime("_before_%Y-%m-%d_%H-%M-%S"))
        self._disks, ids, names = zip(*transport.gather(own), strict=True)
        self._disk: Disk = self._disks[transport.rank]
        self._id: str = ids[0]
        self._aside: Path = self._folder / f"{names[0]}_{self._id[:4]}"
        self._moved: set[str] = set()
        self._is_automatic = False
        self._chosen: Save | None = None
        self._old_job = self._job
        self._prepare_comparison(save for disk in self._disks for save in disk.saves)

    def select(self, asked: Any) -> Any:
        """Check the save that `asked` selects, and set aside those that could be loaded in its place."""
        path = Path(asked) if asked and asked not in (True, "true", "True") else None
        step = step_of(path) if path and path.parent.resolve() == self._folder.resolve() else None
        is_elsewhere = path is not None and step is None
        own = (step, is_elsewhere, _read_save(path) if path and is_elsewhere else None) if asked else None
        if not (requests := [request for request in self._transport.gather(own) if request]):
            return asked
        steps, elsewhere, found = zip(*requests, strict=True)
        if any(elsewhere):  # That folder is not ours to change.
            self._prepare_comparison(filter(None, found))
            self._accept(next(filter(None, found), None))
            return asked

        step = None if None in steps else max(steps)
        saved = {save.step for disk in self._disks for save in disk.saves}
        is_interrupted = step not in saved and any(step in disk.partial for disk in self._disks)
        is_last = step == max(saved, default=None) and not self._is_recipe
        self._is_automatic = step is None or is_last or (is_interrupted and step > max(saved, default=0))
        self._accept(choose_save(self._disks, None if self._is_automatic else step))
        if not self._is_automatic and self._chosen is None:  # The Trainer or `recovery` reports it.
            return asked
        abandoned = [abandoned_steps(self._disks, disk, self._chosen) for disk in self._disks]
        if step is not None and not self._is_automatic:  # Later ones stay until the checkpoint has been loaded.
            abandoned = [{other for other in of_disk if other <= step} for of_disk in abandoned]
        if not any(abandoned):
            return asked
        with agreement(self._transport):
            self._set_aside(abandoned[self._transport.rank])
        return None if self._chosen is None else str(self._folder / f"{PREFIX}{self._chosen.step}")

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        start = state.global_step
        with agreement(self._transport):
            if self._chosen is None or self._chosen.step != start:  # Its files were damaged, so an earlier one is used.
                run = self._chosen.launch.run if self._chosen else ""
                self._accept(Save(start, _launch_in(state.stateful_callbacks, run)) if start else None)
            # In other scripts, the Trainer itself takes one step too many if it resumes a finished run.
            if self._is_recipe and self._is_automatic and start > state.max_steps:
                raise self._refusal(start, f"the number of steps ({state.max_steps}, which it has passed)")
            launch = next_launch(self._disks, self._chosen, self._id, self._job)
            state.stateful_callbacks[RECORD] = launch.model_dump()

            abandoned = abandoned_steps(self._disks, self._disk, self._chosen)
            if not self._is_automatic:
                abandoned |= {step for step in self._disk.partial if step > start}
            if self._source in {(self._folder / f"{PREFIX}{step}").resolve() for step in abandoned} and not start:
                raise ConfigError(
                    "A run that starts over must not load its model from a checkpoint in output_dir, which it could "
                    f"delete, got {self._source}. Choose another output_dir, or copy that folder elsewhere."
                )
            is_same_run = self._disk.latest is not None and self._disk.latest.run == launch.run
            export = () if is_same_run and not abandoned else self._export
            self._set_aside(() if args.save_strategy == "no" else abandoned, export)
            with suppress(OSError):  # The next save records the launch too, or reports the full disk.
                self._folder.mkdir(parents=True, exist_ok=True)
                partial = self._folder / f"{_LAUNCH_FILE}_{self._transport.rank}"
                partial.write_text(launch.model_dump_json(), "utf-8")
                partial.replace(self._folder / _LAUNCH_FILE)

    def _prepare_comparison(self, saves: Iterable[Save]) -> None:
        """Describe the job as version 0.6.0 did, if that has written any of these saves. Collective."""
        if self._old_job is self._job and any(has_data_of_0_6_0(save.launch.job) for save in saves):
            self._old_job = as_of_0_6_0(self._job, self._trainer, self._transport)

    def _accept(self, save: Save | None) -> None:
        """Choose a save. If it is of another job, raise for an automatic resume, and otherwise warn."""
        self._chosen = save
        if save is None:
            return
        job = self._old_job if has_data_of_0_6_0(save.launch.job) else self._job
        if not (changes := differences(job, save.launch.job)):
            return
        if BATCH in changes:
            needed = self._args.gradient_accumulation_steps * int(save.launch.job[BATCH]) / int(self._job[BATCH])
            changes[BATCH] += f", which gradient_accumulation_steps={needed:g} restores" if needed.is_integer() else ""
        text = ", ".join(changes.values())
        can_load = TRAINED not in changes or self._args.save_only_model
        if self._is_automatic or not can_load:
            raise self._refusal(save.step, text, can_load)
        if self._transport.rank == 0:
            say(
                f"resuming {PREFIX}{save.step} as asked, although this job differs from it in {text}. The optimizer's "
                "settings, such as the learning rate, still come from the checkpoint, and the position in the data "
                "is calculated from its step."
            )

    def _refusal(self, step: int, changes: str, can_load: bool = True) -> ConfigError:
        checkpoint = self._folder / f"{PREFIX}{step}"
        start_over = "choose another output_dir"
        continue_anyway = f"pass {str(checkpoint)!r} as resume_from_checkpoint, and choose another output_dir"
        if self._is_recipe:
            start_over = "pass another --output_dir or --resume_from_checkpoint false"
            continue_anyway = f"pass --resume_from_checkpoint {checkpoint}"
        message = f"Only the same job can resume {checkpoint.name}, but this one differs in {changes}."
        message += f" To start over, {start_over}."
        return ConfigError(f"{message} To continue with this change, {continue_anyway}." if can_load else message)

    def _set_aside(self, steps: Iterable[int], files: Iterable[str] = ()) -> None:
        names = {*files, *(f"{PREFIX}{step}" for step in steps)}
        names = {name for name in names if (self._folder / name).resolve() != self._source}
        names -= self._moved  # Another host's checkpoint may have taken that place since.
        self._moved |= names
        for name in names:
            self._aside.mkdir(exist_ok=True)
            with suppress(FileNotFoundError):  # Another rank shares this disk.
                (self._folder / name).rename(self._aside / name)
        if names and self._args.local_process_index == 0:
            say(f"this run does not continue from {listed(names)}, so that was moved to {self._aside}.")


def _read_disk(folder: Path) -> Disk:
    found = {step: _read_save(path) for path in folder.glob(f"{PREFIX}*") if (step := step_of(path)) and path.is_dir()}
    try:
        latest = Launch.model_validate_json((folder / _LAUNCH_FILE).read_bytes())
    except (OSError, ValueError):
        latest = None
    launches: dict[tuple[str, str], Launch] = {}  # Saves that share the object are sent with one copy of it.
    saves = [
        Save(step, launches.setdefault((save.launch.id, save.launch.run), save.launch))
        for step, save in found.items()
        if save is not None
    ]
    return Disk(saves, [step for step in found if found[step] is None], latest)


def _read_save(folder: Path) -> Save | None:
    """Return the save in a checkpoint's folder, or None if this disk does not show that it is complete."""
    manifest = read_manifest(folder)
    try:
        data = (folder / STATE_FILE).read_bytes()
        if (folder / MANIFEST).exists() and not (manifest and manifest.matches(STATE_FILE, zlib.crc32(data))):
            return None
        state = json.loads(data)
        run = manifest.run if manifest else ""
        return Save(state["global_step"], _launch_in(state.get("stateful_callbacks") or {}, run))
    except (OSError, KeyError, ValueError):
        return None


def _launch_in(stateful_callbacks: dict[str, Any], run: str) -> Launch:
    """Return the recorded launch, or a stand-in for the checkpoints of earlier releases and plain Trainers."""
    return Launch.model_validate(stateful_callbacks.get(RECORD, {"id": "", "run": run}))
