"""DeepSpeed's own checkpoints for identical replicas: each folder receives the files of one replica.

DeepSpeed knows only its shard group, so every group would write the same files. Instead, the first group that sees a
folder writes them. On a shared file system that is the group of rank 0, and otherwise each host keeps its own copy.
Options other than the default ones, and the state of m/n blocks, are stored beside these files.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from decent_opt._upgrades import FLAT_BLOCKS_FILE, split_flat_blocks
from decent_opt.checkpoint.disk_full import write_together
from decent_opt.checkpoint.disks import begin_shards, fetch_matching
from decent_opt.communication import control
from decent_opt.config.method import SavedMethod, resolve_method
from decent_opt.errors import Disagreement
from decent_opt.integrations._internal.block_files import load_blocks, save_blocks
from decent_opt.integrations._internal.deepspeed.allreduce import AllReduceEngine
from decent_opt.integrations._internal.deepspeed.checkpoint import (
    OPTIONS_FILE,
    bind_load,
    described,
    parts_in,
    save_options,
    saved_method_in,
    tag_of,
    write_latest,
)
from decent_opt.integrations._internal.deepspeed.repartition import loading_average
from decent_opt.integrations._internal.deepspeed.replicas import ranks_sharing, removed_if_full, written_by
from decent_opt.integrations._internal.deepspeed.saved_files import saved_replicas
from decent_opt.integrations._internal.distributed import all_gather_object, raise_on_all_ranks
from decent_opt.monitoring.job_times import timed_save
from decent_opt.replica.initial_sync import differing


class PlainCheckpoints:
    """Wrap the engine's `save_checkpoint` and `load_checkpoint`. Both are collective."""

    def __init__(self, decent: AllReduceEngine) -> None:
        self.decent = decent
        engine = decent.engine
        decent.replacements.wrap(engine, "save_checkpoint", self._save_checkpoint)
        decent.replacements.wrap(engine, "load_checkpoint", self._load_checkpoint)

    @timed_save()
    def _save_checkpoint(self, save: Callable[..., Any], save_dir: Any, *args: Any, **kwargs: Any) -> bool:
        """Save a checkpoint, with the same arguments as DeepSpeed's `save_checkpoint`.

        Raises:
            OSError: On every rank, if any disk is full. Earlier checkpoints are kept.
        """
        engine = self.decent.engine
        rank = engine.global_rank
        sharing = ranks_sharing(Path(save_dir))
        # In stage 0 DeepSpeed sees all ranks and selects the writers itself.
        rivals = dist.get_process_group_ranks(engine.mpu.inter_node) if self.decent.masters.shares else [rank]
        writes = rank == min(set(rivals) & set(sharing))
        return save_on_all_or_none(engine, save, sharing, save_dir, *args, writes=writes, **kwargs)

    def _load_checkpoint(self, load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Load a checkpoint into every replica, with the same arguments as DeepSpeed's `load_checkpoint`.

        A checkpoint of local steps is resumed from the average of its replicas.

        Raises:
            ConfigError, Disagreement: on every rank, if ranks found different checkpoints.
        """
        call = bind_load(load, *args, **kwargs)
        load_dir = call.arguments["load_dir"]
        tag = call.arguments["tag"]
        resumes = call.arguments["load_optimizer_states"]
        with raise_on_all_ranks() as fingerprint:
            if not self.decent.engine.load_universal_checkpoint():  # whose tag DeepSpeed reads from another file
                tag = tag_of(load_dir, tag)
            fingerprint["tag of the checkpoint"] = described(tag)
            fingerprint["folder of the checkpoint"] = "one" if Path(load_dir, str(tag or "")).is_dir() else "none"
        if tag is not None:  # In stage 0, only rank 0 has written.
            fetch_matching(Path(load_dir, tag), ["*mp_rank_*_states.pt", OPTIONS_FILE], control())
        call.arguments.update(load_dir=os.fspath(load_dir), tag=tag)
        saved = saved_method_in(load_dir, tag) if tag is not None and resumes else None
        with self._loading_average(load_dir, str(tag)) if saved and saved.has_rounds else nullcontext():
            result = load(*call.args, **call.kwargs)
        self._check_identical(load_dir)
        if tag is not None and resumes and result[0] is not None:
            self._load_method(saved, load_dir, str(tag))
        return result

    def _loading_average(self, folder: Any, tag: str) -> AbstractContextManager[None]:
        layouts = all_gather_object(saved_replicas(Path(folder, tag), None))  # Some hosts lack the first replica.
        return loading_average(self.decent.engine, folder, tag, *next(filter(None, layouts)))

    def _load_method(self, saved: SavedMethod | None, folder: Any, tag: str) -> None:
        """Continue with the checkpoint's options, unless the user's name another method, and with its state."""
        if saved is not None and not saved.has_rounds:
            method = resolve_method(self.decent.requested, saved=saved)
            self.decent.config = method.config
            self.decent.allreduce.resume_with(method)
        load_blocks(self.decent.allreduce.state, Path(folder, tag))
        if self.decent.allreduce.blocks is not None:
            with raise_on_all_ranks():
                self._load_flat_blocks(Path(folder, tag))

    def _load_flat_blocks(self, folder: Path) -> None:
        """Load the state of m/n blocks that this rank has saved as one flat vector, if it fits this run."""
        engine = self.decent.engine
        allreduce = self.decent.allreduce
        file = folder / FLAT_BLOCKS_FILE.format(rank=engine.global_rank)
        if allreduce.blocks is not None and file.exists():
            saved = torch.load(file, map_location="cpu", weights_only=True)
            memory = split_flat_blocks(saved, allreduce.blocks.memories, list(engine.module.parameters()))
            if memory is not None and saved["workers"] == allreduce.transport.size == allreduce.size:
                allreduce.blocks.restore(engine.global_steps, memory)

    def _check_identical(self, load_dir: Any) -> None:
        """Raise on every rank if hosts have loaded different weights, which no later step would reconcile."""
        self.decent.masters.clean()
        with self.decent.counterparts(cpu_only=True) as transport:
            names = differing(transport, self.decent.master_weights())
        if any(all_gather_object(bool(names))):
            raise Disagreement(
                f"The checkpoint in {os.fspath(load_dir)!r} must be the same on all hosts, got different weights. "
                "Copy one host's checkpoint to the others."
            )


def save_on_all_or_none(
    engine: Any,
    save: Callable[..., Any],
    sharing: tuple[int, ...],
    save_dir: Any,
    tag: Any = None,
    client_state: Any = None,
    save_latest: bool = True,
    exclude_frozen_parameters: bool = False,
    *,
    writes: bool = True,
) -> bool:
    """Write DeepSpeed's files, then ours, then `latest` on each disk. A failure raises on all ranks. Collective.

    Args:
        save: DeepSpeed's `save_checkpoint`, whose arguments start with `save_dir`.
        sharing: the result of `ranks_sharing`.
        writes: whether this rank writes the files that DeepSpeed assigns to it.
    """
    rank = engine.global_rank
    is_first = rank == min(sharing)
    folder = Path(save_dir)
    tag = f"global_step{engine.global_steps}" if tag is None else str(tag)
    # An asynchronous writer finishes during a later step, and DeepSpeed updates `latest` then.
    deferred = save_latest and engine.checkpoint_engine.is_decoupled()
    has_files = engine.zero_optimization() or engine.save_non_zero_checkpoint  # Saving experts clears this flag.
    begin_shards(folder / tag, ["*mp_rank_*_states.pt", "decent_blocks/*"], sharing, control())
    with removed_if_full(folder, tag):
        with written_by(engine, writes, folder):
            save(os.fspath(save_dir), tag, client_state or {}, deferred, exclude_frozen_parameters)
        write_together(control(), folder, lambda: _save_method(engine, folder / tag, writes_options=is_first))

    def mark_complete() -> None:
        if is_first and has_files:
            for stale in parts_in(folder, tag):  # of another method's checkpoint, which was just overwritten
                stale.unlink()
            if save_latest and not deferred:
                write_latest(folder, tag, rank)

    write_together(control(), folder, mark_complete)  # no rank may return before `latest` is written
    return True


def _save_method(engine: Any, folder: Path, writes_options: bool) -> None:
    """Write our own files into a checkpoint."""
    (folder / FLAT_BLOCKS_FILE.format(rank=engine.global_rank)).unlink(missing_ok=True)  # of an overwritten one
    save_blocks(engine.decent.allreduce.state, folder)
    if writes_options:
        save_options(folder, engine.decent.config)
