"""Make TRL's `precompute_ref_log_probs` work on hosts that share no dataset cache.

TRL writes the log-probabilities to a file on rank 0 and reads it on all ranks. In later runs, each rank that finds the
file skips the computation and its collectives. So the file, about 8 bytes per row, is copied at both points.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from hashlib import sha256
from pathlib import Path
from typing import Any

from accelerate import PartialState

from decent_opt._patching import after_import, patch, replaced
from decent_opt.communication.gather import broadcast_in_world, gather_in_group
from decent_opt.replica.checksums import checksums


def share_reference_cache(arguments: Any) -> None:
    """Patch TRL's trainers if these training arguments ask for the precomputation. Idempotent."""
    if getattr(arguments, "precompute_ref_log_probs", False):
        after_import("trl.trainer.dpo_trainer", _patch_trainer)
        after_import("trl.trainer.kto_trainer", _patch_trainer)


def _patch_trainer(module: Any) -> None:
    name = "DPOTrainer" if module.__name__.endswith("dpo_trainer") else "KTOTrainer"
    if original := getattr(getattr(module, name), "_precompute_ref_logps", None):  # Older versions write no file.
        patch(f"{module.__name__}.{name}", _precompute_ref_logps=_with_copies(original))


def _with_copies(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def precompute(self: Any, dataset: Any, *args: Any, **kwargs: Any) -> Any:
        files: list[str] = []

        def wait_and_copy() -> None:
            PartialState().wait_for_everyone()
            for file in files:
                _copy_to_all_ranks(Path(file))

        def locate(*args: Any, **kwargs: Any) -> str:
            lookup.close()  # The data loader's workers may pickle the dataset.
            files.append(dataset._get_cache_file_path(*args, **kwargs))
            wait_and_copy()
            return files[0]

        fingerprint = getattr(dataset, "_fingerprint", "") + _digest_of_shards(self.ref_model or self.model)
        with replaced(self.accelerator, wait_for_everyone=wait_and_copy), ExitStack() as lookup:
            lookup.enter_context(replaced(dataset, _get_cache_file_path=locate, _fingerprint=fingerprint))
            return original(self, dataset, *args, **kwargs)

    return precompute


def _digest_of_shards(model: Any) -> str:
    """Identify a ZeRO-3 model. TRL hashes its empty placeholders, so it would reuse another's results. Collective."""
    shards = {name: param.ds_tensor for name, param in model.named_parameters() if hasattr(param, "ds_tensor")}
    return sha256(str(gather_in_group(checksums(shards))).encode()).hexdigest()[:16] if shards else ""


def _copy_to_all_ranks(file: Path) -> None:
    """Give every rank the file if any has it. Its name may differ between ranks. Collective."""
    rank = PartialState().process_index
    has_file = gather_in_group(file.exists())
    if any(has_file) and not all(has_file):
        source = has_file.index(True)
        content = broadcast_in_world(file.read_bytes() if rank == source else b"", source)
        if not has_file[rank]:
            unfinished = file.with_suffix(f".rank{rank}")  # A later run must never find half a file.
            unfinished.write_bytes(content)
            unfinished.replace(file)
        PartialState().wait_for_everyone()  # On NFS, replacing a file would invalidate another rank's memory map.
