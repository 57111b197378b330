"""Verify that all workers have found the same checkpoint before any of them loads it.

The frameworks search for checkpoints on each machine independently. Without this check, a worker that finds nothing
would exit alone or train from scratch while the others wait for it. With it, all workers raise the same error. Paths
may differ between workers, because machines without a shared file system hold copies.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from decent_opt.checkpoint.transfer import copy_files
from decent_opt.communication import Transport, agreement, connect
from decent_opt.errors import ConfigError

if TYPE_CHECKING:
    from accelerate import Accelerator
    from transformers import Trainer

logger = logging.getLogger(__name__)

PARTS = "decent_opt"
"""The subfolder of a checkpoint that holds the per-rank parts."""

_PREFIX = "checkpoint-"
_STATE_FILE = "trainer_state.json"  # The Trainer writes this file last, so it marks a complete checkpoint.
_SHARD_FOLDERS = ("global_step*", "pytorch_model_fsdp_*")
_INCOMPLETE = f"a folder without {_STATE_FILE}"


def agree_on_resume(trainer: Trainer, asked: Any, is_sharded: bool = False) -> Any:
    """Return the checkpoint to resume from for `train(resume_from_checkpoint=asked)`. This is a collective call.

    True, or "true" from a command line, selects the newest checkpoint. If saving a checkpoint was interrupted, the
    newest complete one is used instead. A machine that lacks some of the Trainer's files receives them from one that
    has them, because transformers writes the weights on one machine only.

    Raises:
        ConfigError: On every rank, if the model `is_sharded` and a machine lacks the folders of its shards.
        Disagreement: On every rank, if the checkpoints are from different steps or only some have per-rank parts.
    """
    asked = True if asked in ("true", "True") else asked
    run_dir: Path | None = None
    if asked is True:
        run_dir = Path(trainer.args.output_dir or ".")
    elif asked:
        run_dir = Path(asked).parent
    transport = connect(None, trainer.args.ddp_timeout, cpu_only=True)
    try:
        found = Path(asked) if isinstance(asked, (str, os.PathLike)) and asked else None
        all_resume = all(transport.gather(run_dir is not None))
        if run_dir and all_resume and not any(transport.gather(found is not None and _is_complete(found))):
            steps = [step for steps in transport.gather(_complete_steps(run_dir)) for step in cast("list[int]", steps)]
            if not steps:
                return _nothing_complete(run_dir, asked)
            found = run_dir / f"{_PREFIX}{max(steps)}"
            if asked is not True and transport.rank == 0:
                logger.warning("%s is incomplete, because saving it was interrupted. Resuming from %s.", asked, found)
        descriptions = cast("list[str]", transport.gather(_describe_checkpoint(found)))
        with agreement(transport) as fingerprint:
            known = [text for text in descriptions if text != _INCOMPLETE] if found is not None else []
            own = descriptions[transport.rank]
            fingerprint["resume_from_checkpoint"] = known[0] if known and own == _INCOMPLETE else own
        if found is not None:
            not_needed = _check_shards(found, transport) if is_sharded else set()
            copy_files(found, _STATE_FILE, "rng_state", transport, not_needed)
        return asked if found is None else str(found)
    finally:
        transport.close()


def agree_before_loading(accelerator: Accelerator) -> None:
    """Patch `accelerator.load_state` to verify first that all ranks see an equivalent checkpoint folder."""
    load = accelerator.load_state

    @wraps(load)
    def load_state(input_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        if input_dir is not None:
            folder = Path(os.path.expanduser(input_dir))
            _check_same_on_all_ranks(
                "input_dir", lambda: f"{'a' if folder.is_dir() else 'no'} folder{_describe_parts(folder)}"
            )
        return load(input_dir, *args, **kwargs)

    accelerator.load_state = load_state


def _check_shards(checkpoint: Path, transport: Transport) -> set[str]:
    """Verify that all machines have a sharded model's subfolders, and return the files that need not be copied.

    Those are the files that each machine has written itself, and the weights for `from_pretrained`.
    """
    subfolders = sorted(path.name for pattern in _SHARD_FOLDERS for path in checkpoint.glob(pattern) if path.is_dir())
    files = {path.name for path in checkpoint.glob("*") if path.is_file()}
    found = cast("list[tuple[list[str], set[str]]]", transport.gather((subfolders, files)))
    expected = max((theirs for theirs, _ in found), key=len)
    if lacking := [rank for rank, (theirs, _) in enumerate(found) if theirs != expected]:
        raise ConfigError(
            f"resume_from_checkpoint must contain {', '.join(expected)} on every host, but ranks {lacking} do not find "
            f"that in {checkpoint.name}. Copy the checkpoint to their hosts."
        )
    everywhere = set.intersection(*(names for _, names in found)) - {_STATE_FILE}
    return everywhere | {name for _, names in found for name in names if name.endswith(".safetensors")}


def _nothing_complete(run_dir: Path, asked: Any) -> Any:
    """Return the value of `resume_from_checkpoint` for a folder without a complete checkpoint.

    If the run's first save was interrupted, return None to restart training. If there is no checkpoint at all, return
    `asked` unchanged and let the Trainer report it.
    """
    interrupted = [path for path in run_dir.glob(f"{_PREFIX}*") if path.is_dir()] if run_dir.is_dir() else []
    if not interrupted:
        return asked
    logger.warning(
        "%s is incomplete, because saving it was interrupted, and there is no earlier checkpoint. Training starts from "
        "the beginning.",
        interrupted[0],
    )
    return None


def _complete_steps(folder: Path) -> list[int]:
    """Return the step numbers of the complete checkpoints in an output folder."""
    if not folder.is_dir():
        return []
    steps = []
    for path in folder.glob(f"{_PREFIX}*"):
        step = path.name[len(_PREFIX) :]
        if step.isdigit() and _is_complete(path):
            steps.append(int(step))
    return steps


def _is_complete(checkpoint: Path) -> bool:
    """Return whether a checkpoint contains the whole of the file that the Trainer writes last."""
    try:
        json.loads((checkpoint / _STATE_FILE).read_bytes())
    except (OSError, ValueError):
        return False
    return True


def _check_same_on_all_ranks(name: str, found: Callable[[], str], timeout: float | None = None) -> None:
    transport = connect(None, timeout, cpu_only=True)
    try:
        with agreement(transport) as fingerprint:
            fingerprint[name] = found()
    finally:
        transport.close()


def _describe_checkpoint(folder: Path | None) -> str:
    if folder is None:
        return "no checkpoint"
    if not _is_complete(folder):
        return _INCOMPLETE
    step = json.loads((folder / _STATE_FILE).read_text("utf-8"))["global_step"]
    return f"a checkpoint of step {step}{_describe_parts(folder)}"


def _describe_parts(folder: Path) -> str:
    return " with the workers' parts" if (folder / PARTS).is_dir() else ""
