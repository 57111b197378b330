"""Read and write the run file, which stores the method and metric counters in a Trainer or Accelerate checkpoint.

The frameworks ignore it, and a checkpoint without it can be resumed.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import torch.distributed as dist

from decent_opt._upgrades import options_in_run_file
from decent_opt.communication import control, gather_results
from decent_opt.communication.distributed import session_in
from decent_opt.config import DecentConfig
from decent_opt.config.method import SavedMethod, options_to_save
from decent_opt.errors import ConfigError, Disagreement
from decent_opt.integrations._internal.hugging_face.resume_check import PARTS
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics

RUN_FILE = "decent_opt.json"


def write_run_file(
    folder: Path,
    configs: Sequence[DecentConfig],
    metrics: RoundMetrics,
    averages_tokens: bool | None = None,
) -> None:
    """Write the run file into a checkpoint folder.

    Args:
        configs: The options of each model that averages gradients. With local steps, the parts hold the options.
        averages_tokens: `average_tokens_across_devices` of a Trainer with local steps.
    """
    folder.mkdir(parents=True, exist_ok=True)
    content: dict[str, Any] = {"metrics": metrics.state_dict(), "averages_tokens": averages_tokens}
    if dist.is_initialized() and dist.get_world_size() > 1:  # All hosts get the same ID without a collective.
        content["launch"] = session_in(dist.PrefixStore("decent_opt", dist.distributed_c10d._get_default_store()))
    if configs:
        content["options"] = [options_to_save(one) for one in configs]
    (folder / RUN_FILE).write_text(json.dumps(content), "utf-8")


def restore_metrics(folder: str, metrics: RoundMetrics, step: int) -> None:
    """Continue the counters from the checkpoint, or from zero if it has none.

    Args:
        step: The step count from which the method numbers its next records.
    """
    content = _read(folder)
    zero = {"bytes_sent": 0, "allreduce_bytes": 0, "step": step}
    metrics.load_state_dict(zero if content is None else content["metrics"])


def saved_method(folder: str, timeout: float | None, model: int = 0) -> SavedMethod | None:
    """Return the method that a checkpoint was saved with, or None for a plain one. This is a collective call."""
    # Checkpoints of earlier releases have no run file, but per-rank parts. A new machine may have neither.
    has_parts = Path(folder, PARTS).is_dir() or any(Path(folder).glob("*/decent_rank_*.pt"))
    found = gather_results(control(timeout), lambda: (_read(folder), has_parts))
    launches = {content.get("launch"): rank for rank, (content, _) in enumerate(found) if content is not None}
    if len(launches) > 1:
        raise Disagreement(
            f"The checkpoint in {folder!r} must come from one save, got different ones on ranks "
            f"{sorted(launches.values())}. Move the outdated files away, and they will be fetched from another host."
        )
    for content, _ in found:
        if content is not None:
            options = options_in_run_file(content)
            return SavedMethod(options[min(model, len(options) - 1)], folder)
    return SavedMethod({}, folder) if any(has_parts for _, has_parts in found) else None


def saved_without_token_average(folder: str, timeout: float | None) -> bool:
    """Return whether a run with local steps had `average_tokens_across_devices` off. This is a collective call."""
    saved = saved_method(folder, timeout)
    if saved is None or not saved.has_rounds:
        return False
    content = _read(folder) or {}  # Earlier releases always turned it off, and did not record that.
    return not any(control(timeout).gather(content.get("averages_tokens")))


def is_without_parts(folder: str) -> bool:
    """Return whether one rank of 0.7.0 has saved a checkpoint of local steps alone, and so without parts."""
    return not (_read(folder) or {}).get("has_parts", True)


def _read(folder: str) -> dict[str, Any] | None:
    file = Path(folder, RUN_FILE)
    try:
        return cast("dict[str, Any]", json.loads(file.read_text("utf-8"))) if file.is_file() else None
    except ValueError as error:
        raise ConfigError(
            f"{str(file)!r} must be valid JSON, got a damaged file. Delete it, and pass the saved run's options."
        ) from error
