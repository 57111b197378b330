"""Save a checkpoint on all ranks or on none: if one rank's disk is full, all ranks abandon the checkpoint."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

import accelerate.accelerator
from accelerate import Accelerator
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException

from decent_opt._patching import replaced
from decent_opt.checkpoint.disk_full import DiskFullError, is_full, share_outcome
from decent_opt.communication import control
from decent_opt.communication.connect import disconnecting_on_error
from decent_opt.monitoring.job_times import timed_save
from decent_opt.optim import Decentralized


class Saving:
    """Coordinate a framework's checkpoint writes with the other workers.

    Attributes:
        folder: The folder of the checkpoint being written, or None if no save is in progress.
    """

    def __init__(self) -> None:
        self.folder: Path | None = None

    @contextmanager
    def checkpoint(self, folder: Path, discard: Callable[[Path], object]) -> Iterator[None]:
        """Guard a whole checkpoint. If a disk is full, discard the partial checkpoint and raise on every rank."""
        self.folder = folder
        try:
            with self.step():
                yield
        except DiskFullError:
            discard(self.folder)
            raise
        finally:
            self.folder = None

    @contextmanager
    def step(self) -> Iterator[None]:
        """Guard one stage of saving that all ranks enter and some ranks write in.

        Outside of `checkpoint`, errors propagate to the user unchanged.
        """
        if self.folder is None:
            yield
            return
        failure = None
        try:
            yield
        except DiskFullError:
            raise
        except (Exception, CheckpointException) as error:
            if not (isinstance(error, CheckpointException) or is_full(error, self.folder)):
                with disconnecting_on_error():  # The other ranks then fail at their next vote.
                    raise
            failure = error
        share_outcome(control(), self.folder, failure, None)


def fsdp_files_as_steps(module: ModuleType, saving: Saving) -> AbstractContextManager[None]:
    """Make each of FSDP's files that `module` writes a step, because a rank that fails would miss the next gather."""
    names = ("save_fsdp_model", "save_fsdp_optimizer")
    return replaced(module, **{name: saving.step()(getattr(module, name)) for name in names})


def give_up_together(
    accelerator: Accelerator, saving: Saving, discard: Callable[[Path], object] = lambda _: None
) -> Callable[..., Any]:
    """Return a collective version of `accelerator.save_state` that raises on all ranks if it fails on any."""
    save = accelerator.save_state

    @wraps(save)
    @timed_save()
    def save_state(*args: Any, **kwargs: Any) -> Any:
        # If Accelerate chooses the folder itself, it passes it to a save hook, which updates `saving.folder`.
        requested_dir = args[0] if args else kwargs.get("output_dir")
        if accelerator.project_configuration.automatic_checkpoint_naming:
            requested_dir = os.path.join(accelerator.project_dir, "checkpoints")
        folder = Path(requested_dir or ".")
        with saving.checkpoint(folder, discard), fsdp_files_as_steps(accelerate.accelerator, saving):
            with saving.step():  # Accelerate creates it just before collectives, which a failed rank would miss.
                folder.mkdir(parents=True, exist_ok=True)
            return save(*args, **kwargs)

    return save_state


def follow_rotation(earlier: list[Path]) -> None:
    """Remove on every machine those of the `earlier` checkpoints that rank 0 has deleted. This is a collective call."""
    deleted = control().gather([folder.name for folder in earlier if not folder.exists()])[0]
    for folder in earlier:
        if folder.name in deleted:
            shutil.rmtree(folder, ignore_errors=True)


def written_where_asked(model: nn.Module) -> AbstractContextManager[None]:
    """Make `save_pretrained(is_main_process=True)` write on any rank inside the context.

    In transformers 5.27, it otherwise writes only on rank 0.
    """
    if not hasattr(model, "should_save_on_this_rank"):
        return nullcontext()
    return replaced(model, should_save_on_this_rank=lambda is_main_process: is_main_process)


def without_tensors(optimizer: Decentralized) -> dict[str, Any]:
    """Return the optimizer's state dict with only counters and learning rates.

    The framework saves this when the per-rank parts hold the tensors.
    """
    return {**optimizer.state_dict(), "state": {}}
