"""DeepSpeed's own checkpoints for an engine that is sharded across hosts, with or without a shared file system.

Each rank writes its own shards. The files that all ranks read, `latest` and below stage 3 the model file, are written
once per disk instead of only by rank 0. All disks together hold an ordinary checkpoint, and a rank fetches its files
from whichever has them.
"""

from __future__ import annotations

import fnmatch
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist

from decent_opt._patching import replaced
from decent_opt._private_api import ZERO_CHECKPOINTS
from decent_opt._signatures import signature
from decent_opt.checkpoint.disks import fetch_files, files_anywhere
from decent_opt.communication import control
from decent_opt.config.method import resolve_method
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.deepspeed.checkpoint import OPTIONS_FILE, saved_method_in, tag_of
from decent_opt.integrations._internal.deepspeed.plain_checkpoint import save_on_all_or_none
from decent_opt.integrations._internal.deepspeed.repartition import load_host_checkpoints
from decent_opt.integrations._internal.deepspeed.replicas import ranks_sharing
from decent_opt.integrations._internal.deepspeed.saved_files import saved_shards
from decent_opt.integrations._internal.distributed import all_gather_object, raise_on_all_ranks
from decent_opt.monitoring.job_times import timed_save


def wrap_checkpoints(engine: Any, replacements: Replacements) -> None:
    """Wrap `save_checkpoint` and `load_checkpoint` of an engine whose `decent` will be a `ShardedEngine`.

    Both keep their signatures and are collective, except for `load_module_only` below stage 3. If a disk is full,
    `save_checkpoint` raises `OSError` on all ranks.
    """
    ZERO_CHECKPOINTS.check()
    load_host_checkpoints(engine)
    replacements.wrap(engine, "save_checkpoint", partial(_save_checkpoint, engine))
    replacements.wrap(engine, "load_checkpoint", partial(_load_checkpoint, engine))
    replacements.wrap(engine, "_get_all_zero_checkpoint_names", partial(_optimizer_files_to_read, engine))


@timed_save()
def _save_checkpoint(engine: Any, save: Callable[..., Any], save_dir: Any, *args: Any, **kwargs: Any) -> bool:
    sharing = ranks_sharing(Path(save_dir))
    writes_model = engine.save_non_zero_checkpoint
    # A pipeline has layer files too, whose writers do not depend on this flag.
    if not (engine.zero_optimization_partition_weights() or engine.pipeline_parallelism):
        same_model = dist.get_process_group_ranks(engine.seq_data_parallel_group)
        writes_model |= engine.global_rank == min(set(same_model) & set(sharing))
    with replaced(engine, save_non_zero_checkpoint=writes_model):
        return save_on_all_or_none(engine, save, sharing, save_dir, *args, **kwargs)


def _load_checkpoint(
    engine: Any, load: Callable[..., Any], load_dir: Any, tag: Any = None, *args: Any, **kwargs: Any
) -> Any:
    call = signature(type(engine).load_checkpoint).bind(engine, load_dir, tag, *args, **kwargs)
    call.apply_defaults()
    module_only = call.arguments["load_module_only"]
    reads_shards = not module_only or engine.zero_optimization_partition_weights()
    if reads_shards and not engine.load_universal_checkpoint():
        tag = _agree_on_tag(load_dir, tag)
        if tag is not None:
            _fetch_own_files(engine, load_dir, tag)
    result = load(load_dir, tag, *args, **kwargs)
    if call.arguments["load_optimizer_states"] and not module_only:
        with raise_on_all_ranks() as fingerprint:  # Accelerate gives all checkpoints the same tag.
            fingerprint["step of the checkpoint"] = str(engine.global_steps)
        saved = saved_method_in(load_dir, tag)
        if saved is not None and not saved.has_rounds:
            engine.decent.configure(resolve_method(engine.decent.requested, saved=saved))
    return result


def _agree_on_tag(load_dir: Any, tag: Any) -> str | None:
    """Return the tag to load, or raise on every rank if ranks have different ones. Collective.

    A disk may lack `latest`, which plain DeepSpeed and its asynchronous writer create only on rank 0.
    """
    with raise_on_all_ranks():
        own = tag_of(load_dir, tag)
    tags = all_gather_object(own)
    first = next((found for found in tags if found is not None), None)
    with raise_on_all_ranks() as fingerprint:
        fingerprint["tag of the checkpoint"] = repr(first if own is None else own)
    return first


def _fetch_own_files(engine: Any, load_dir: Any, tag: str) -> None:
    """Fetch the files that this rank will read, or raise `ConfigError` on every rank if some shards are lost."""
    folder = Path(load_dir, tag)
    transport = control()
    saved = files_anywhere(folder, ["*_states.pt", OPTIONS_FILE], transport)
    models = set(fnmatch.filter(saved, Path(engine._get_ckpt_name(load_dir, tag, mp_placeholder="*")).name))
    fetch_files(folder, models | saved & {OPTIONS_FILE}, transport)
    needed = set()
    if fnmatch.filter(saved, Path(engine._get_ckpt_name(load_dir, tag, "*", "*")).name):
        needed = models or {Path(engine._get_ckpt_name(load_dir, tag)).name}
    # DeepSpeed 0.18 shards nothing with some settings of stage 1.
    shards = fnmatch.filter(saved, "*zero_pp_rank_*_optim_states.pt")
    if shards and hasattr(engine.optimizer, "dp_process_group"):
        names = {_optimizer_file(engine, load_dir, tag, shard.startswith("bf16_")).name for shard in shards}
        needed |= names & saved or names
    is_lacking = not all(transport.gather(needed <= saved))
    if is_lacking and set(transport.gather(saved_shards(engine, folder))) - {None, engine.seq_dp_world_size}:
        needed = saved  # There are fewer shards, which are repartitioned or rejected later.
    fetch_files(folder, needed, transport)


def _optimizer_files_to_read(engine: Any, find: Callable[..., Any], load_dir: Any, tag: Any, bf16_mode: bool) -> Any:
    """List a file or None for each rank. DeepSpeed's `find` requires all files, even if it reads only this rank's."""
    group = engine.optimizer.dp_process_group
    own = _optimizer_file(engine, load_dir, tag, bf16_mode)
    reads_all = engine.zero_elastic_checkpoint() or engine.loaded_checkpoint_dp_world_size != dist.get_world_size(group)
    if reads_all or not own.exists():
        return find(load_dir, tag, bf16_mode)
    return [os.fspath(own) if rank == dist.get_rank(group) else None for rank in range(dist.get_world_size(group))]


def _optimizer_file(engine: Any, load_dir: Any, tag: Any, bf16: bool) -> Path:
    """Return this rank's file in a checkpoint that was saved with or without bf16, also with model parallelism."""
    file = Path(engine._get_zero_ckpt_name(load_dir, tag))
    prefix = "bf16_" if bf16 else ""
    return file.with_name(prefix + file.name.removeprefix("bf16_"))
