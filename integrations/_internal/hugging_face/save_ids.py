"""Give the checkpoints of the Trainer and of Accelerate their save ID (`checkpoint/saves.py`)."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decent_opt.checkpoint.saves import SavedFiles, SaveId, label_folder, label_random_state, new_run_id
from decent_opt.communication import control

if TYPE_CHECKING:
    from accelerate import Accelerator

    from decent_opt.integrations._internal.hugging_face.saving import Saving

_WEIGHTS = ("model*.safetensors*", "pytorch_model.bin*", "pytorch_model[-_][0-9]*.bin")
_FSDP_WEIGHTS = "pytorch_model_fsdp*.bin"
_RANDOM_STATE = "random_states_{}.pkl"
_LABELING = "_decent_labeling"  # an attribute of an accelerator

TRAINER_FILES = SavedFiles(
    common=(
        "trainer_state.json",
        *_WEIGHTS,
        "adapter_*",
        "*/adapter_*",
        "config.json",
        "generation_config.json",
        "training_args.bin",
        "optimizer.pt",
        "scheduler.pt",
        "scaler.pt",
        "decent_opt.json",
    ),
    on_each_disk=(_FSDP_WEIGHTS, "optimizer.bin", "latest"),
    random_state="rng_state_{}.pth",
)


def accelerate_files(is_fsdp2: bool) -> SavedFiles:
    """Return the files of Accelerate's `save_state`, without the engines' shards."""
    common = (*_WEIGHTS, "scheduler*.bin", "sampler*.bin", "custom_checkpoint_*.pkl", "decent_opt.json")
    on_each_disk = (_FSDP_WEIGHTS, "dl_state_dict*.bin", "scaler.pt")
    if is_fsdp2:
        return SavedFiles(common, (*on_each_disk, "optimizer*.bin"), _RANDOM_STATE)
    return SavedFiles((*common, "optimizer*.bin"), on_each_disk, _RANDOM_STATE)


def label_saves(accelerator: Accelerator, saving: Saving, steps: Callable[[], int] | None = None) -> None:
    """Make `accelerator.save_state` store an ID. This call is collective, but a rank may still save alone.

    Args:
        saving: The votes of `give_up_together`, which must wrap `save_state` afterward, if at all.
        steps: Returns the number of steps so far. It numbers the saves if a rank may save alone.
    """
    run = new_run_id(control())
    number = steps or count().__next__
    is_wrapped = _LABELING in vars(accelerator)
    vars(accelerator)[_LABELING] = (lambda: SaveId(run, number()), saving)
    if is_wrapped:
        return
    save = accelerator.save_state

    @wraps(save)
    def save_state(output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        project = accelerator.project_configuration
        writes = accelerator.is_local_main_process if project.save_on_each_node else accelerator.is_main_process
        next_id, saving = vars(accelerator)[_LABELING]
        save_id = next_id()
        with saving.step():
            if writes and output_dir is not None and not project.automatic_checkpoint_naming:  # which never overwrites
                label_folder(Path(output_dir), save_id, is_finished=False)
        folder = save(output_dir, *args, **kwargs)
        label_random_state(Path(folder, _RANDOM_STATE.format(accelerator.process_index)), save_id)
        if writes:
            label_folder(Path(folder), save_id)
        return folder

    accelerator.save_state = save_state
