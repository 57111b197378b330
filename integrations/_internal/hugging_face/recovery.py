"""The option `recovery`: a Trainer continues from any one host's disk.

A save takes these steps, none of which sends weights:

    1. every disk gets the files that the Trainer writes only on rank 0
    2. if a disk still lacks some shards, every disk gets a copy of the model (`recovery_copy.py`)
    3. once all have finished, every disk gets the manifest, and only then are older checkpoints deleted

A launch verifies the newest checkpoint against its manifest. It resumes exactly if the disks together have all files,
or else from the copy. If neither is intact, it tries the checkpoint before.
"""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import transformers.trainer
from transformers import TrainingArguments

from decent_opt._patching import replaced
from decent_opt._private_api import RECOVERY
from decent_opt.checkpoint.disk_full import DiskFullError
from decent_opt.checkpoint.disks import fetch_files, fetch_matching, listed, ranks_on_disk
from decent_opt.checkpoint.manifest import MANIFEST, Manifest, file_checksums, read_manifest
from decent_opt.communication import Transport, agreement, control, gather_results
from decent_opt.communication.connect import disconnecting_on_error
from decent_opt.communication.hosts import find_hosts
from decent_opt.config.method import SavedMethod, method_to_save, resolve_method
from decent_opt.errors import ConfigError, Disagreement
from decent_opt.integrations._internal.hugging_face.layout import has_own_parallelism, is_fsdp1, load_options
from decent_opt.integrations._internal.hugging_face.recovery_copy import (
    COPY,
    frozen_adapters,
    load_schedule,
    load_weights,
    save_copy,
)
from decent_opt.integrations._internal.hugging_face.resume_check import (
    PARTS,
    PREFIX,
    RANDOM_STATES,
    STATE_FILE,
    agree_on_resume,
    is_complete,
    step_of,
)
from decent_opt.integrations._internal.hugging_face.resume_plan import SHARDS, ResumePlan, matching, plan_resume
from decent_opt.integrations._internal.hugging_face.run_file import saved_method
from decent_opt.integrations._internal.hugging_face.same_job import RECORD
from decent_opt.integrations._internal.hugging_face.saving import Saving
from decent_opt.monitoring.announcements import say
from decent_opt.monitoring.process import process


class _Usable(NamedTuple):
    """A checkpoint whose files are now where they are needed."""

    folder: Path
    manifest: Manifest
    plan: ResumePlan


class _Unusable(ConfigError):
    """Raised on every rank for a checkpoint that is damaged beyond repair."""


def recovery_for(trainer: Any) -> Recovery | None:
    """Return the `Recovery` for one call of `train`, or None without the option. Collective."""
    with agreement(control(trainer.args.ddp_timeout)) as fingerprint:
        is_on = load_options(trainer.decent.config, trainer.accelerator.state.deepspeed_plugin).recovery
        fingerprint["recovery"] = str(is_on)
        if is_on:
            _check_supported(trainer)
    process.has_recovery |= is_on
    return Recovery(trainer) if is_on else None


class Recovery:
    """The saves and the resume of one call of `train`. All public methods are collective.

    Attributes:
        skipped: The error of the latest save, if that was skipped.
    """

    def __init__(self, trainer: Any) -> None:
        self.skipped: DiskFullError | None = None
        self._trainer = trainer
        # The checkpoints of DeepSpeed and FSDP omit the frozen weights of adapters, like those of the base model.
        has_engine = trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled
        self._needs_copy = bool(has_engine and frozen_adapters(trainer.model))
        self._resumed: _Usable | None = None
        self._best: _Usable | None = None  # at the time of the resume
        self._complete: Path | None = None  # the checkpoint that this run has last saved or resumed from

    # -- Resuming ------------------------------------------------------------------------------------------------

    @disconnecting_on_error()
    def find(self, asked: Any) -> Any:
        """Like `agree_on_resume`, but a rank that has found no checkpoint follows the others."""
        trainer = self._trainer
        problems = []
        transport = control(self._trainer.args.ddp_timeout)
        if not (candidates := _candidates(Path(trainer.args.output_dir), asked, transport)):
            return agree_on_resume(trainer, asked, trainer.decent.is_sharded)
        for folder in candidates:
            if not any(transport.gather((folder / MANIFEST).exists())):  # saved without the option, or on one disk
                if any(transport.gather(is_complete(folder) or any(folder.glob(RANDOM_STATES)))):
                    if found := agree_on_resume(trainer, str(folder), trainer.decent.is_sharded):
                        self._tell(f"all ranks resume from {found}.")
                    return found
                continue
            try:
                self._resumed = self._assemble(folder, transport)
            except _Unusable as error:
                problems.append(error)
                self._tell(str(error))
                continue
            if self._resumed is not None:
                return self._continue_run(self._resumed)
            self._tell(f"{folder} is skipped, because saving it was interrupted.")
        if problems:
            raise ConfigError(f"{problems[0]} No earlier checkpoint is usable.")
        self._tell("there is no complete checkpoint, so training starts from the beginning.")
        return None

    @contextmanager
    def training(self) -> Iterator[None]:
        """Make the Trainer save and load with recovery inside the context."""
        trainer = self._trainer
        resumed = self._resumed
        with ExitStack() as stack:
            methods: dict[str, Any] = {"_load_best_model": partial(self._load_best_model, trainer._load_best_model)}
            if resumed is not None:
                load_optimizer = trainer._load_optimizer_and_scheduler
                methods["_load_optimizer_and_scheduler"] = partial(self._load_state, resumed, load_optimizer, stack)
            with replaced(trainer, **methods), replaced(trainer.decent, recovery=self):
                if resumed is not None and resumed.plan.uses_copy:
                    stack.enter_context(replaced(trainer, _load_from_checkpoint=lambda *_: None))
                    stack.enter_context(replaced(transformers.trainer, deepspeed_load_checkpoint=lambda *_, **__: None))
                yield
        if self.skipped:  # The data has ended early.
            raise self.skipped

    def _assemble(self, folder: Path, transport: Transport) -> _Usable | None:
        """Verify a checkpoint and fetch this rank's files, or return None if no disk has a finished manifest."""
        own = read_manifest(folder)
        manifests = [one for one in transport.gather(own) if one is not None]
        if not manifests:
            if any(transport.gather((folder / MANIFEST).is_file() and (folder / MANIFEST).stat().st_size > 0)):
                raise _Unusable(f"{folder / MANIFEST} must be intact on some host, but is damaged on all.")
            return None
        manifest = max(manifests, key=lambda one: one.time)
        try:
            sharing = ranks_on_disk(folder.parent, transport)
        except (OSError, Disagreement):  # on all ranks, if a folder is read-only
            sharing = next(tuple(ranks) for ranks in find_hosts(transport) if transport.rank in ranks)
        checksums = file_checksums(folder, manifest.names, sharing, transport)
        intact = {name for name, checksum in checksums.items() if manifest.matches(name, checksum)}
        with agreement(transport):
            _check_same_run(folder, manifest, own, intact)
        if transport.rank == sharing[0] and (damaged := checksums.keys() - intact):
            say(
                f"{folder} has damaged files on rank {transport.rank}, so other hosts' copies are used where they "
                f"exist: {listed(damaged)}."
            )

        surviving = set[str]().union(*transport.gather(intact))
        can_reshard = _can_reshard(self._trainer)
        plan = plan_resume(
            manifest, surviving, transport.rank, transport.size, can_reshard=can_reshard, needs_copy=self._needs_copy
        )
        if plan.missing:
            raise _Unusable(f"{folder} must be intact on some host, but none has an undamaged {listed(plan.missing)}.")

        with agreement(transport):  # First, so that a half-filled folder is never taken for a complete one.
            if transport.rank == sharing[0]:
                folder.mkdir(exist_ok=True)
                if own != manifest:
                    manifest.write(folder)
                for name in plan.dispensable & checksums.keys():
                    (folder / name).rename(folder / f"{name}.damaged")
        fetch_files(folder, plan.needed, transport, unusable=manifest.names - intact)
        return _Usable(folder, manifest, plan)

    def _continue_run(self, resumed: _Usable) -> str:
        hooks = self._trainer.decent
        self._complete = resumed.folder
        if resumed.plan.why_inexact is None:
            self._tell(f"all ranks resume from {resumed.folder}, with its weights and optimizer state.")
        else:
            origin = "the copy of its weights, with a new optimizer state"
            if not resumed.plan.uses_copy:
                origin = "the workers' average, without each worker's own optimizer state"
            self._tell(
                f"{resumed.folder} cannot be resumed exactly, because {resumed.plan.why_inexact}. Training continues "
                f"from {origin}. The step, the schedule and the position in the data are restored."
            )
        # Local steps otherwise find their options in the optimizer's state.
        if resumed.plan.uses_copy and (resumed.manifest.options or self._had_local_steps(resumed.folder)):
            requested = load_options(hooks.config, self._trainer.accelerator.state.deepspeed_plugin)
            hooks.config = resolve_method(requested, saved=SavedMethod.read(resumed.manifest.options)).config
        return str(resumed.folder)

    def _had_local_steps(self, folder: Path) -> bool:
        """Ask the run file, because a manifest of 0.6.0 has no options for its default method either. Collective."""
        saved = saved_method(str(folder), self._trainer.args.ddp_timeout)
        return saved is not None and saved.has_rounds

    def _load_state(
        self, resumed: _Usable, load_optimizer: Callable[[str], None], disabled_loaders: ExitStack, checkpoint: str
    ) -> None:
        trainer = self._trainer
        disabled_loaders.close()
        if resumed.plan.uses_copy:
            step = json.loads((resumed.folder / STATE_FILE).read_bytes())["global_step"]
            load_weights(trainer, resumed.folder, seed=step)
            load_schedule(trainer, resumed.folder)
            if trainer.is_deepspeed_enabled:
                trainer.deepspeed.global_steps = step
        else:
            if self._needs_copy and matching(resumed.manifest.names, f"{COPY}/*"):
                load_weights(trainer, resumed.folder, seed=None, only_frozen=True)
            load_optimizer(checkpoint)
        if resumed.plan.why_inexact is not None:
            trainer.decent.resumed_from = checkpoint
            trainer.decent.resume_without_state()

    def fetch_best(self, folder: Path, transport: Transport) -> bool:
        """Bring the best checkpoint to new hosts too, and return whether it is usable."""
        if self._resumed is not None and folder == self._resumed.folder:
            self._best = self._resumed
            return True
        try:
            self._best = self._assemble(folder, transport)
        except _Unusable as error:
            self._tell(f"{error} It no longer counts as the best checkpoint.")
            return False
        return True

    def _load_best_model(self, load: Callable[[], None]) -> None:
        """Run the Trainer's method, unless the best checkpoint has lost shards."""
        best = self._best
        if (
            best is None
            or not best.plan.uses_copy
            or best.folder.name != Path(self._trainer.state.best_model_checkpoint).name
        ):
            load()
            return
        with self._trainer.decent.loading_best_model():
            load_weights(self._trainer, best.folder, seed=None)

    # -- Saving --------------------------------------------------------------------------------------------------

    @contextmanager
    def skipping_periodic_save(self) -> Iterator[None]:
        """Continue if a disk is too full for the Trainer's periodic save. The error has then bypassed `on_save`."""
        trainer = self._trainer
        notify = trainer.callback_handler.call_event
        is_from_callback = False

        def call_event(*args: Any, **kwargs: Any) -> Any:
            nonlocal is_from_callback
            try:
                return notify(*args, **kwargs)
            except DiskFullError:
                is_from_callback = True
                raise

        try:
            with replaced(trainer.callback_handler, call_event=call_event):
                yield
        except DiskFullError as error:
            if not all(control().gather(not is_from_callback and _is_periodic_save(trainer))):
                raise
            self.skipped = DiskFullError(error.errno, error.strerror, error.filename)  # Its traceback holds tensors.
            trainer.control.should_save = False
            self._tell(
                f"{PREFIX}{trainer.state.global_step} was not saved because a disk is full: {error.strerror}. Training "
                "continues, and earlier checkpoints are kept. It stops with an error unless a later save succeeds."
            )

    def save(self, folder: Path, save_as_usual: Callable[[], None]) -> bool:
        """Save a checkpoint, or return False if all ranks share one disk, which leaves nothing to add."""
        transport = control(self._trainer.args.ddp_timeout)
        sharing = ranks_on_disk(folder.parent, transport)
        if len(sharing) == transport.size and not self._needs_copy:
            return False
        if any(transport.gather(folder == self._complete)):  # Overwriting it would leave no checkpoint for a while.
            return True
        saving = Saving()
        with saving.checkpoint(folder, _remove):
            self._save_on_each_disk(folder, save_as_usual, sharing, transport, saving)
        return True

    def _save_on_each_disk(
        self, folder: Path, save: Callable[[], None], sharing: tuple[int, ...], transport: Transport, saving: Saving
    ) -> None:
        trainer = self._trainer
        writes = transport.rank == sharing[0]
        with saving.step():
            if writes:
                _remove(folder)  # what an interrupted attempt has left
                folder.mkdir(exist_ok=True)
                (folder / MANIFEST).touch()

        # 1.
        with saving.step(), _writing_on_each_disk(trainer, writes) as rotations:
            save()
        with saving.step():
            fetch_matching(folder, [RANDOM_STATES], transport)

        # 2.
        if shards := matching(_files_in(folder), *SHARDS):
            shards |= matching(_files_in(folder), f"{PARTS}/*")  # With local steps, these have FSDP2's optimizer.
        with saving.step():
            if self._needs_copy or any(other != shards for other in transport.gather(shards)):
                save_copy(trainer, folder, writes)

        # 3.
        manifest = self._describe(folder, sharing, transport)
        with saving.step():
            if writes:
                manifest.write(folder)
        self._complete = folder
        for rotate in rotations:
            rotate()

    def _describe(self, folder: Path, sharing: tuple[int, ...], transport: Transport) -> Manifest:
        hooks = self._trainer.decent
        names = _files_in(folder)
        checksums = file_checksums(folder, names, sharing, transport)

        def own_disk() -> tuple[float, list[tuple[list[int], dict[str, int]]]]:
            if unreadable := names - checksums.keys():
                raise ConfigError(f"The files in {str(folder)!r} must be readable, but {listed(unreadable)} is not.")
            return time.time(), [(list(sharing), checksums)] if transport.rank == sharing[0] else []

        times, disks = zip(*gather_results(transport, own_disk), strict=True)
        options = method_to_save(hooks.rounds.method.config) if hooks.apart else {}
        run = self._trainer.state.stateful_callbacks[RECORD]["run"]
        return Manifest(run=run, time=times[0], options=options, disks=list(chain(*disks)))

    def _tell(self, message: str) -> None:
        if self._trainer.args.process_index == 0:
            say(message)


def _check_supported(trainer: Any) -> None:
    RECOVERY.check()
    obstacles = {
        "save_only_model": trainer.args.save_only_model,
        "enable_jit_checkpoint": getattr(trainer.args, "enable_jit_checkpoint", False),
        "FSDP1": is_fsdp1(trainer.accelerator),
        "tensor, context or sequence parallelism": has_own_parallelism(trainer.accelerator, trainer.model)
        or "tensor_parallel" in _deepspeed_settings(trainer),
    }
    for name in filter(obstacles.get, obstacles):
        raise ConfigError(f"recovery must be False with {name}, got True.")


def _is_periodic_save(trainer: Any) -> bool:
    """Return whether the Trainer saves only because its interval has passed, so that a later save can replace this."""
    state = trainer.state
    if trainer.control.should_training_stop or state.best_global_step == state.global_step:
        return False
    if trainer.args.save_strategy == "steps":
        return bool(state.save_steps > 0 and state.global_step % state.save_steps == 0)
    return trainer.args.save_strategy == "epoch" and float(state.epoch).is_integer()


def _can_reshard(trainer: Any) -> bool:
    return bool(trainer.is_fsdp_enabled or _deepspeed_settings(trainer).get("checkpoint", {}).get("load_universal"))


def _deepspeed_settings(trainer: Any) -> dict[str, Any]:
    return getattr(trainer.accelerator.state.deepspeed_plugin, "deepspeed_config", {})


def _candidates(output_dir: Path, asked: Any, transport: Transport) -> list[Path]:
    """Return the checkpoints of any disk up to the newest that a rank asks for, newest first, or none. Collective."""
    path = Path(asked) if asked and asked not in (True, "true", "True") else None
    run_dir = output_dir if path is None else path.parent
    own = {step for folder in run_dir.glob(f"{PREFIX}*") if (step := step_of(folder)) is not None}
    answers = transport.gather((own, bool(asked), path))
    steps = set[int]().union(*(of_rank for of_rank, _, _ in answers))
    requests = [step_of(named) if named else max(steps, default=None) for _, is_asking, named in answers if is_asking]
    limits = [step for step in requests if step is not None]
    if None in requests:  # Such a folder was renamed, and has no order.
        return [path] if all(transport.gather(path is not None and path.parent.is_dir())) and path else []
    if limits and steps and max(limits) not in steps:
        raise ConfigError(f"resume_from_checkpoint must exist on some host, got {PREFIX}{max(limits)}, which none has.")
    return [run_dir / f"{PREFIX}{step}" for step in sorted(steps, reverse=True) if step <= max(limits, default=-1)]


def _check_same_run(folder: Path, manifest: Manifest, own: Manifest | None, intact: set[str]) -> None:
    """Raise `ConfigError` if resuming would overwrite, or later rotate away, another run's checkpoints on this disk."""
    others = [own] if own is not None else [read_manifest(other) for other in folder.parent.glob(f"{PREFIX}*")]
    runs = {other.run for other in others if other is not None}
    is_foreign = not (folder / MANIFEST).exists() and is_complete(folder) and STATE_FILE not in intact
    if is_foreign or (runs and manifest.run not in runs):
        raise ConfigError(
            f"{str(folder.parent)!r} must hold checkpoints of the same run on all hosts, got those of another run "
            f"than {folder.name} on other hosts. Move the folder away on the hosts whose run should not continue."
        )


@contextmanager
def _writing_on_each_disk(trainer: Any, writes: bool) -> Iterator[list[Callable[[], None]]]:
    """Make each disk's first rank write what rank 0 writes, and yield the deletions that the Trainer asks for."""
    args = trainer.args
    rotations: list[Callable[[], None]] = []
    with ExitStack() as stack:
        if trainer.decent.is_sharded:  # The export stays as the script asks, because it takes a whole model's memory.
            each_node = replaced(args, save_on_each_node=args.save_on_each_node)
            usual_ranks = replaced(TrainingArguments, should_save=TrainingArguments.should_save)
            stack.enter_context(replaced(trainer, save_model=usual_ranks(each_node(trainer.save_model))))
        elif trainer.is_deepspeed_enabled and writes:
            stack.enter_context(replaced(trainer.deepspeed, save_non_zero_checkpoint=True))
        stack.enter_context(replaced(args, save_on_each_node=writes))
        # That selects only local rank 0, but the ranks of one node may have different disks.
        stack.enter_context(replaced(TrainingArguments, should_save=property(lambda _: writes)))
        is_method = hasattr(trainer, "_rotate_checkpoints")  # as in transformers 4
        owner, name = (trainer, "_rotate_checkpoints") if is_method else (transformers.trainer, "rotate_checkpoints")
        rotate = getattr(owner, name)
        stack.enter_context(replaced(owner, **{name: lambda *a, **k: rotations.append(partial(rotate, *a, **k))}))
        yield rotations


def _files_in(folder: Path) -> set[str]:
    files = (path for path in folder.rglob("*") if path.is_file() and not path.name.startswith((".decent_", ".seen-")))
    return {str(path.relative_to(folder)) for path in files} - {MANIFEST}


def _remove(folder: Path) -> None:
    """Remove a checkpoint, beginning with the files that would make a remainder look complete."""
    for file in (folder / STATE_FILE, *folder.glob(RANDOM_STATES)):
        file.unlink(missing_ok=True)
    shutil.rmtree(folder, ignore_errors=True)
