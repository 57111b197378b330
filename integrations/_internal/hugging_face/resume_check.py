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
from decent_opt.communication import agreement, connect

if TYPE_CHECKING:
    from accelerate import Accelerator
    from transformers import Trainer

logger = logging.getLogger(__name__)

PARTS = "decent_opt"
"""The subfolder of a checkpoint that holds the per-rank parts."""

_LAST = "trainer_state.json"
_LACKING = f"a folder without {_LAST}"


def agree_on_resume(trainer: Trainer, asked: Any) -> Any:
    """Return the checkpoint to resume from for `train(resume_from_checkpoint=asked)`. This is a collective call.

    True, or "true" from a command line, selects the newest checkpoint. If saving a checkpoint was interrupted, the
    newest complete one is used instead. A machine that lacks some of the Trainer's files receives them from one that
    has them, because transformers writes the weights on one machine only.

    Raises:
        Disagreement: On every rank, if the checkpoints are from different steps or only some have per-rank parts.
    """
    asked = True if asked in ("true", "True") else asked
    beside = Path(trainer.args.output_dir or ".") if asked is True else Path(asked).parent if asked else None
    transport = connect(None, trainer.args.ddp_timeout)
    try:
        found = Path(asked) if isinstance(asked, (str, os.PathLike)) and asked else None
        everyone = all(transport.gather(beside is not None))
        if beside and everyone and not any(transport.gather(found is not None and _is_complete(found))):
            steps = [step for steps in transport.gather(_steps(beside)) for step in cast("list[int]", steps)]
            if not steps:
                return _nothing_complete(beside, asked)
            found = beside / f"checkpoint-{max(steps)}"
            if asked is not True and transport.rank == 0:
                logger.warning("%s was interrupted while it was saved; the run resumes from %s", asked, found)
        descriptions = cast("list[str]", transport.gather(_checkpoint(found)))
        with agreement(transport) as fingerprint:
            known = [text for text in descriptions if text != _LACKING] if found is not None else []
            own = descriptions[transport.rank]
            fingerprint["resume_from_checkpoint"] = known[0] if known and own == _LACKING else own
        if found is not None:
            copy_files(found, _LAST, "rng_state", transport)
        return asked if found is None else str(found)
    finally:
        transport.close()


def _nothing_complete(beside: Path, asked: Any) -> Any:
    """Return the value of `resume_from_checkpoint` for a folder without a complete checkpoint.

    If the run's first save was interrupted, return None to restart training. If there is no checkpoint at all, return
    `asked` unchanged and let the Trainer report it.
    """
    interrupted = [path for path in beside.glob("checkpoint-*") if path.is_dir()] if beside.is_dir() else []
    if not interrupted:
        return asked
    logger.warning("%s was interrupted while it was saved, and there is none before it: the run begins", interrupted[0])
    return None


def _steps(folder: Path) -> list[int]:
    """Return the step numbers of the complete checkpoints in an output folder."""
    found = folder.glob("checkpoint-*") if folder.is_dir() else ()
    return [int(path.name[11:]) for path in found if path.name[11:].isdigit() and _is_complete(path)]


def _is_complete(checkpoint: Path) -> bool:
    """Return whether a checkpoint contains the file that the Trainer writes last."""
    return (checkpoint / _LAST).is_file()


def agree_before_loading(accelerator: Accelerator) -> None:
    """Patch `accelerator.load_state` to verify first that all ranks see an equivalent checkpoint folder."""
    load = accelerator.load_state

    @wraps(load)
    def load_state(input_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        if input_dir is not None:
            folder = Path(os.path.expanduser(input_dir))
            _compare("input_dir", lambda: f"{'a' if folder.is_dir() else 'no'} folder{_with_parts(folder)}")
        return load(input_dir, *args, **kwargs)

    accelerator.load_state = load_state


def _compare(name: str, found: Callable[[], str], timeout: float | None = None) -> None:
    transport = connect(None, timeout)
    try:
        with agreement(transport) as fingerprint:
            fingerprint[name] = found()
    finally:
        transport.close()


def _checkpoint(folder: Path | None) -> str:
    if folder is None:
        return "no checkpoint"
    if not _is_complete(folder):
        return _LACKING
    step = json.loads((folder / _LAST).read_text("utf-8"))["global_step"]
    return f"a checkpoint of step {step}{_with_parts(folder)}"


def _with_parts(folder: Path) -> str:
    return " with the workers' parts" if (folder / PARTS).is_dir() else ""
