"""Verify that all workers have found the same checkpoint before any of them loads it.

The frameworks search for checkpoints on each machine independently. Without this check, a worker that finds nothing
would exit alone or train from scratch while the others wait for it. With it, all workers raise the same error. Paths
may differ between workers, because machines without a shared file system hold copies.
"""

from __future__ import annotations

import fnmatch
import json
import logging
import os
import re
from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decent_opt._warnings import warn_for_job
from decent_opt.checkpoint.copying import path_inside
from decent_opt.checkpoint.disks import fetch_files, fetch_matching, files_anywhere, local_files, lost_files
from decent_opt.checkpoint.files import Part, parts_in
from decent_opt.checkpoint.manifest import MANIFEST
from decent_opt.checkpoint.saves import SAVE_FILE, keep_latest_save
from decent_opt.communication import Transport, agreement, control
from decent_opt.communication.connect import disconnecting_on_error
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.save_ids import TRAINER_FILES, accelerate_files

if TYPE_CHECKING:
    from accelerate import Accelerator
    from transformers import Trainer

logger = logging.getLogger(__name__)

PARTS = "decent_opt"
"""The subfolder of a checkpoint that holds the per-rank parts."""

PREFIX = "checkpoint-"
STATE_FILE = "trainer_state.json"  # The Trainer writes this file last, so it marks a complete checkpoint.
RANDOM_STATES = "rng_state*.pth"  # Each rank writes one, after all ranks have written their shards.
_SHARD_FOLDERS = ("global_step*", "pytorch_model_fsdp_*", "optimizer_*")
_RANK_IN_SHARD = re.compile(r"(?<=zero_pp_rank_)\d+|(?<=/__)\d+")
_WEIGHTS = "model*.safetensors*"
_ACCELERATE_FILES = (
    "model*.safetensors",
    "pytorch_model*.bin",
    "optimizer*.bin",
    "scheduler*.bin",
    "sampler*.bin",
    "dl_state_dict*.bin",
    "scaler.pt",
    "custom_checkpoint_*.pkl",
    "decent_opt.json",
    SAVE_FILE,
)
_INCOMPLETE = f"a folder without {STATE_FILE}"


@disconnecting_on_error()
def agree_on_resume(trainer: Trainer, asked: Any, is_sharded: bool = False) -> Any:
    """Return the checkpoint to resume from for `train(resume_from_checkpoint=asked)`. This is a collective call.

    True, or "true" from a command line, selects the newest checkpoint. If the last save was interrupted, the newest
    complete one is used instead. A machine that lacks some of the Trainer's files receives them from one that has them,
    because transformers writes the weights on one machine only.

    Raises:
        ConfigError: On every rank, if the checkpoint or some of its files are on no machine.
        Disagreement: On every rank, if the checkpoints are from different steps or only some have per-rank parts.
    """
    asked = True if asked in ("true", "True") else asked
    run_dir: Path | None = None
    if asked is True:
        run_dir = Path(trainer.args.output_dir or ".")
    elif asked:
        run_dir = Path(asked).parent
    transport = control(trainer.args.ddp_timeout)
    found = Path(asked) if isinstance(asked, (str, os.PathLike)) and asked else None
    answers = transport.gather((run_dir is not None, found.name if found is not None and is_complete(found) else ""))
    all_resume = all(resumes for resumes, _ in answers)
    complete = [name for _, name in answers if name]
    if found is not None and complete and step_of(found) is not None and not is_complete(found):
        found = found.with_name(Path(complete[0]).name)  # Only this machine has begun a later save.
    if not all_resume or not complete:
        _check_no_lost_host(run_dir, found, is_sharded and not all_resume, transport)
    if run_dir and all_resume and not complete:
        named = step_of(found) if found is not None and found.is_dir() else None
        on_disks = transport.gather((_complete_steps(run_dir), named))
        newest = max((step for steps, _ in on_disks for step in steps), default=-1)
        if found is not None and not any(step is not None and step >= newest for _, step in on_disks):
            raise ConfigError(
                f"resume_from_checkpoint must be a complete checkpoint, got {str(found)!r}, which is missing or "
                f"lacks {STATE_FILE} on all hosts. Name another, or pass True for the newest."
            )
        if newest < 0:
            return _nothing_complete(run_dir, asked, transport)
        found = run_dir / f"{PREFIX}{newest}"
        if asked is not True and transport.rank == 0:
            logger.warning("%s is incomplete, because saving it was interrupted. Resuming from %s.", asked, found)
    descriptions = transport.gather(_describe_checkpoint(found))
    if len(set(descriptions)) > 1:
        with agreement(transport) as fingerprint:
            known = [text for text in descriptions if text != _INCOMPLETE] if found is not None else []
            own = descriptions[transport.rank]
            fingerprint["resume_from_checkpoint"] = known[0] if known and own == _INCOMPLETE else own
    if found is not None:
        _fetch_trainer_files(found, is_sharded, transport)
    return asked if found is None else str(found)


def agree_before_loading(accelerator: Accelerator) -> None:
    """Patch `accelerator.load_state` to verify first that all ranks see an equivalent checkpoint folder."""
    load = accelerator.load_state

    @wraps(load)
    def load_state(input_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        if input_dir is not None:
            folder = Path(os.path.expanduser(input_dir))
            with agreement(control()) as fingerprint:
                fingerprint["input_dir"] = f"{'a' if folder.is_dir() else 'no'} folder{_describe_parts(folder)}"
            if accelerator.is_fsdp2:  # Its files are loaded before the hook below runs.
                _fetch_accelerate_files(True, None, str(folder))
        return load(input_dir, *args, **kwargs)

    accelerator.load_state = load_state
    fetch_before_loading(accelerator)


def fetch_before_loading(accelerator: Accelerator) -> None:
    """Make `accelerator.load_state` fetch the files that Accelerate writes on one machine, and this rank's own."""
    hooks = accelerator._load_model_state_pre_hook.values()
    if not any(getattr(hook, "func", None) is _fetch_accelerate_files for hook in hooks):
        accelerator.register_load_state_pre_hook(partial(_fetch_accelerate_files, accelerator.is_fsdp2))


def fetch_best_weights(checkpoint: Path, has_shards: bool, transport: Transport) -> None:
    """Prepare `load_best_model_at_end`. Under DDP, it is enough that rank 0 can load the weights. Collective."""
    if has_shards:
        _fetch_trainer_files(checkpoint, True, transport)
        return
    with agreement(transport):
        checkpoint.mkdir(exist_ok=True)
    keep_latest_save(checkpoint, TRAINER_FILES, transport)
    patterns = [_WEIGHTS, "pytorch_model*", "adapter_*", SAVE_FILE]
    fetch_matching(checkpoint, patterns if transport.rank == 0 else [], transport)


def step_of(checkpoint: Path) -> int | None:
    """Return the step in the name of a Trainer's checkpoint, or None if it has another name."""
    match = re.fullmatch(rf"{PREFIX}(0|[1-9][0-9]*)", checkpoint.name)
    return int(match[1]) if match else None


def part_with_model(checkpoint: Path) -> Part | None:
    """Return a part on this disk that contains the whole trained weights, if the Trainer's own file is absent."""
    if any(checkpoint.glob("*.safetensors")):
        return None
    for ranks, present in parts_in(checkpoint / PARTS).items():
        with suppress(ConfigError, IndexError):  # The rank that needs a damaged part reports it later.
            part = Part(checkpoint / PARTS, present[0], ranks)
            if part.rest["model"] and not part.about.cuts and part.about.needs(part.rank) <= set(present):
                return part
    return None


def _fetch_trainer_files(checkpoint: Path, is_sharded: bool, transport: Transport) -> None:
    """Fetch the files that the Trainer itself reads. The engines fetch their shards when they load them."""
    keep_latest_save(checkpoint, TRAINER_FILES, transport, is_complete(checkpoint))
    patterns = ["[!.]*", "*/adapter_*"]
    random_states = local_files(checkpoint, [RANDOM_STATES])
    unfinished = set() if is_complete(checkpoint) else local_files(checkpoint, patterns) - random_states
    if is_sharded:  # All hosts had finished before rank 0 wrote its last file.
        unfinished &= {STATE_FILE}
    names = files_anywhere(checkpoint, patterns, transport, unfinished) - {MANIFEST}
    names -= set(fnmatch.filter(names, RANDOM_STATES)) - {f"rng_state_{transport.rank}.pth"}
    if is_sharded:
        names -= set(fnmatch.filter(names, "*.safetensors*"))
    elif transport.rank > 0 and part_with_model(checkpoint) is not None:  # See `LocalStepsHooks.load_model`.
        names -= set(fnmatch.filter(names, _WEIGHTS))
    fetch_files(checkpoint, names, transport, unfinished, last=STATE_FILE)
    shards = files_anywhere(checkpoint, [f"{folder}/*" for folder in _SHARD_FOLDERS], transport)
    with agreement(transport):
        for name in shards:  # The Trainer looks for their folders first.
            path_inside(checkpoint, name).parent.mkdir(exist_ok=True)


def _fetch_accelerate_files(is_fsdp2: bool, models: object, folder: str) -> None:
    transport = control()
    keep_latest_save(Path(folder), accelerate_files(is_fsdp2), transport)
    fetch_matching(Path(folder), [*_ACCELERATE_FILES, f"random_states_{transport.rank}.pkl"], transport)


def _check_no_lost_host(run_dir: Path | None, found: Path | None, needs_shards: bool, transport: Transport) -> None:
    """Raise `ConfigError` if some hosts have no checkpoint at all, and the others lack the files that those wrote."""
    folders = [] if run_dir is None else sorted(run_dir.glob(f"{PREFIX}*"), key=lambda path: step_of(path) or 0)
    written = [folder for folder in (*folders, found) if folder is not None and any(folder.glob(RANDOM_STATES))]
    own = (written[-1], local_files(written[-1], ["*", "*/*"])) if written else None
    answers = transport.gather((own, bool(folders or written), any(map(is_complete, written))))
    survivors = [one for one, _, _ in answers if one]
    if all(has_folder for _, has_folder, _ in answers) or not survivors:
        return
    has_state = any(has_state for _, _, has_state in answers)
    names = {name for _, files in survivors for name in files}
    ranks = [rank for rank in range(transport.size) if f"rng_state_{rank}.pth" not in names]
    lost = {STATE_FILE, *(_RANK_IN_SHARD.sub(str(rank), name) for rank in ranks for name in names)} - names
    if lost and (needs_shards or not has_state):
        raise lost_files(survivors[0][0], lost)


def _nothing_complete(run_dir: Path, asked: Any, transport: Transport) -> Any:
    """Return the value of `resume_from_checkpoint` for a folder without a complete checkpoint.

    If the run's first save was interrupted, return None to restart training. If there is no checkpoint at all, return
    `asked` unchanged and let the Trainer report it.
    """
    own = next((str(path) for path in run_dir.glob(f"{PREFIX}*") if path.is_dir()), None)
    interrupted = list(filter(None, transport.gather(own)))
    if not interrupted:
        return asked
    warn_for_job(
        logger,
        "%s is incomplete, because saving it was interrupted, and there is no earlier checkpoint. Training starts from "
        "the beginning.",
        interrupted[0],
    )
    return None


def _complete_steps(folder: Path) -> list[int]:
    """Return the step numbers of the complete checkpoints in an output folder."""
    return [step for path in folder.glob(f"{PREFIX}*") if (step := step_of(path)) is not None and is_complete(path)]


def is_complete(checkpoint: Path) -> bool:
    """Return whether a checkpoint contains the whole of the file that the Trainer writes last."""
    try:
        json.loads((checkpoint / STATE_FILE).read_bytes())
    except (OSError, ValueError):
        return False
    return True


def _describe_checkpoint(folder: Path | None) -> str:
    if folder is None:
        return 'no checkpoint (a new host fetches it with {"recovery": true})'
    if not is_complete(folder):
        return _INCOMPLETE
    step = json.loads((folder / STATE_FILE).read_text("utf-8"))["global_step"]
    return f"a checkpoint of step {step}{_describe_parts(folder)}"


def _describe_parts(folder: Path) -> str:
    return " with the workers' parts" if (folder / PARTS).is_dir() else ""
