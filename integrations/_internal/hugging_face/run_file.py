"""Read and write the run file, which stores the method and metric counters in a Trainer or Accelerate checkpoint.

The frameworks ignore it, and a checkpoint without it can be resumed.
"""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any, cast

from decent_opt.communication import connect
from decent_opt.integrations._internal.hugging_face.method import SavedMethod
from decent_opt.integrations._internal.hugging_face.resume_check import PARTS
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics

RUN_FILE = "decent_opt.json"


def write_run_file(folder: Path, bits: int | None, metrics: RoundMetrics, averages_tokens: bool | None = None) -> None:
    """Write the run file into a checkpoint folder.

    Args:
        bits: The bit width of the quantized all-reduce, or None for a method with local steps.
        averages_tokens: `average_tokens_across_devices` of a Trainer with local steps.
    """
    folder.mkdir(parents=True, exist_ok=True)
    if bits is not None:
        shutil.rmtree(folder / PARTS, ignore_errors=True)  # Left by an overwritten checkpoint of another method.
    content = {"allreduce_bits": bits, "metrics": metrics.state_dict(), "averages_tokens": averages_tokens}
    (folder / RUN_FILE).write_text(json.dumps(content), "utf-8")


def restore_metrics(folder: str, metrics: RoundMetrics, step: int) -> None:
    """Continue the counters from the checkpoint, or from zero if it has none.

    Args:
        step: The step count from which the method numbers its next records.
    """
    content = _read(folder)
    zero = {"bytes_sent": 0, "allreduce_bytes": 0, "step": step}
    metrics.load_state_dict(zero if content is None else content["metrics"])


def saved_method(folder: str, timeout: float | None) -> SavedMethod | None:
    """Return the method that a checkpoint was saved with, or None for a plain one. This is a collective call."""
    content = _read(folder)
    # Checkpoints of earlier releases have no such file, but per-rank parts. A new machine may have neither.
    has_parts = Path(folder, PARTS).is_dir() or any(Path(folder).glob("*/decent_rank_*.pt"))
    with closing(connect(None, timeout)) as transport:
        found = cast("list[tuple[dict[str, Any] | None, bool]]", transport.gather((content, has_parts)))
    for content, _ in found:
        if content is not None:
            return SavedMethod(folder, content["allreduce_bits"])
    return SavedMethod(folder, None) if any(has_parts for _, has_parts in found) else None


def saved_without_token_average(folder: str, timeout: float | None) -> bool:
    """Return whether a run with local steps had `average_tokens_across_devices` off. This is a collective call."""
    saved = saved_method(folder, timeout)
    if saved is None or saved.bits is not None:
        return False
    content = _read(folder) or {}  # Earlier releases always turned it off, and did not record that.
    with closing(connect(None, timeout)) as transport:
        return not any(transport.gather(content.get("averages_tokens")))


def _read(folder: str) -> dict[str, Any] | None:
    file = Path(folder, RUN_FILE)
    return cast("dict[str, Any]", json.loads(file.read_text("utf-8"))) if file.is_file() else None
