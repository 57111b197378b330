"""Read the files of one tag of a DeepSpeed checkpoint, and tell how it was saved. Nothing here communicates."""

from __future__ import annotations

import json
import logging
import os
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

import torch

from decent_opt.config.method import SavedMethod, resumes_from_average
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.checkpoint import OPTIONS_FILE, load_part, parts_in
from decent_opt.local_steps.state.saved_method import saved_method

logger = logging.getLogger(__name__)

_KEEPS_AVERAGING = "_decent_keeps_averaging"  # An attribute of an engine.


def keep_averaging(engine: Any) -> None:
    """Make an engine resume local steps from their average, even if its options name no method."""
    vars(engine)[_KEEPS_AVERAGING] = True


def wants_average(engine: Any) -> bool:
    """Return whether an engine that averages gradients resumes a checkpoint of local steps from the average."""
    decent = vars(engine).get("decent")
    return decent is not None and (
        _KEEPS_AVERAGING in vars(engine) or resumes_from_average(decent.requested, SavedMethod({}))
    )


def saved_replicas(folder: Path, shards: int | None) -> tuple[int, int] | None:
    """Return the numbers of replicas in a checkpoint of local steps and of their shards, or None for any other.

    Args:
        shards: the result of `saved_shards`. Files that contradict it remain from an overwritten checkpoint.
    """
    for file in parts_in(folder.parent, folder.name)[:1]:
        part = load_part(file)
        if shards in (None, part["shards"]):
            return part["replicas"] if part.get("exact", True) else 1, part["shards"]
    return None


def model_file(engine: Any, folder: Path, rank: int) -> Path:
    """Return the file with a rank's module, scheduler and client state. Below stage 3 all ranks share one."""
    prefix = f"zero_pp_rank_{rank}_" if engine.zero_optimization_partition_weights() else ""
    return folder / f"{prefix}mp_rank_00_model_states.pt"


def optimizer_file(engine: Any, folder: Path, rank: int) -> Path:
    """Return the file with a rank's ZeRO state. Like DeepSpeed, fall back to that of a run with another dtype."""
    prefixes = ("bf16_", "") if engine.bfloat16_enabled() else ("", "bf16_")
    files = [folder / f"{prefix}zero_pp_rank_{rank}_mp_rank_00_optim_states.pt" for prefix in prefixes]
    return next(filter(os.path.exists, files), files[0])


def read(file: Path) -> dict[str, Any]:
    """Load a file, memory-mapped unless it has torch's legacy format. Callers must copy the tensors that they keep.

    Raises:
        ConfigError: if the file is missing or damaged.
    """
    try:
        # The files hold objects such as the loss scaler, and DeepSpeed unpickles them in the same way.
        state: dict[str, Any] = torch.load(file, map_location="cpu", weights_only=False, mmap=zipfile.is_zipfile(file))
    except Exception as error:  # unpickling can raise anything
        raise ConfigError(f"{os.fspath(file)!r} must be readable on every host, got {error!r}") from error
    return state


def saved_shards(engine: Any, folder: Path) -> int | None:
    """Return over how many ranks ZeRO had sharded the checkpoint, or None if this rank's model file does not say.

    The other files are no evidence: a host's disk may lack those of other hosts, or keep some of an older checkpoint.
    """
    try:
        state = read(model_file(engine, folder, engine.global_rank))
    except ConfigError:
        return None
    is_plain_zero = state.get("param_shapes") and state.get("mp_world_size") == 1
    return state.get("dp_world_size") if is_plain_zero else None


def check_method(engine: Any, folder: Path, shards: int | None) -> None:
    """Raise `ConfigError` if the checkpoint has the state of m/n blocks, or replicas that the engine does not average.

    Args:
        shards: the result of `saved_shards`. Files that contradict it remain from an overwritten checkpoint.
    """
    if shards is None:  # m/n blocks run only in stage 0
        if any(folder.glob("decent_blocks_rank_*.pt")):
            _reject(folder, "m/n blocks", "its decent_opt_blocks in the DeepSpeed config")
        file = folder / OPTIONS_FILE
        options = json.loads(file.read_text("utf-8")) if file.is_file() else {}
        if options.get("algorithm") == "blocks" and options.get("estimator") != "cyclic":
            _reject(folder, "m/n blocks", _formatted(options, stage=0))
    for file in parts_in(folder.parent, folder.name)[:1]:
        part = load_part(file)
        if part["replicas"] == 1 or shards not in (None, part["shards"]) or wants_average(engine):
            return
        method = saved_method(part["carrier"]["groups"][0])
        options = dict(method.options) if method and method.options else {"algorithm": "onebit"}
        if part["stage"]:
            options["shard_group_size"] = part["shards"]
        advice = _formatted(options, part["stage"])
        if part.get("exact", True):
            advice += ', set algorithm="sparse" or "allreduce" to continue from their average'
            _reject(folder, f"local steps on {part['replicas']} different replicas", advice)
        if engine.global_rank == 0:
            logger.warning(
                "%s holds the average of replicas that took local steps, and this run continues without local steps. "
                "To keep them, resume with %s.",
                folder,
                advice,
            )


def _formatted(options: Mapping[str, Any], stage: int) -> str:
    return ", ".join(f"{name}={json.dumps(value)}" for name, value in options.items()) + f" in ZeRO stage {stage}"


def _reject(folder: Path, method: str, advice: str) -> NoReturn:
    raise ConfigError(
        f"The checkpoint in {os.fspath(folder)!r} must come from an all-reduce to resume this run, got one of "
        f"{method}. Resume with {advice}, or pass load_module_only=True to start from its weights."
    )
