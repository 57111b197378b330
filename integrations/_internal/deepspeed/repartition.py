"""Load a ZeRO checkpoint that is sharded within one host into an engine that is sharded over all ranks.

With one replica per host, a checkpoint is DeepSpeed's own for the ranks of one host (`plain_checkpoint.py`). DeepSpeed
rejects it on more ranks, and its universal checkpoints are not exact. So `load_checkpoint` takes three steps:

1. The ranks agree on how the checkpoint is sharded. Unless it is over a divisor of their number, DeepSpeed loads it.
2. Each rank assembles, from the memory-mapped files, the state that it would have saved itself (`partitions.py`).
3. Once all have succeeded, DeepSpeed's own `load_checkpoint` receives this state in place of the files.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import wraps
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from decent_opt._patching import replaced
from decent_opt._private_api import DEEPSPEED_REPARTITIONING
from decent_opt._signatures import signature
from decent_opt.communication import agreement, control
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed import saved_files
from decent_opt.integrations._internal.deepspeed.checkpoint import tag_of
from decent_opt.integrations._internal.deepspeed.global_settings import warn_if_batch_changed
from decent_opt.integrations._internal.deepspeed.partitions import Partition, repartition, repartition_frozen
from decent_opt.integrations._internal.distributed import raise_on_all_ranks

_FROZEN = "frozen_param_fragments"
_SAMPLE = 1024  # the number of master weights by which hosts compare their copies of a checkpoint


def load_host_checkpoints(engine: Any) -> None:
    """Make this engine's `load_checkpoint` also accept checkpoints that are sharded within a host. Not collective.

    `load_checkpoint` becomes collective, except with `load_module_only` below stage 3. It raises `ConfigError` on every
    rank, before it changes the engine, if a checkpoint cannot be repartitioned or needs another method to resume.
    """
    if not _is_data_parallel(engine):
        return
    load = engine.load_checkpoint

    @wraps(load)
    def load_checkpoint(*args: Any, **kwargs: Any) -> Any:
        call = signature(load).bind(*args, **kwargs)
        call.apply_defaults()
        given = call.arguments
        resumes = given["load_optimizer_states"] and not given["load_module_only"]
        if not _needs_inspection(engine, resumes, given["load_module_only"]):
            return load(*args, **kwargs)
        shards = _shards_to_convert(engine, given["load_dir"], given["tag"], resumes)
        if shards is None:
            return load(*args, **kwargs)
        given["load_optimizer_states"] = resumes  # otherwise ZeRO 3 of DeepSpeed 0.18 silently loads no parameters
        with _repartitioned(engine, given["load_dir"], given["tag"], shards, resumes):
            return load(*call.args, **call.kwargs)

    engine.load_checkpoint = load_checkpoint


def _is_data_parallel(engine: Any) -> bool:
    """Return whether the engine trains a dense model, and all ranks form its data-parallel group."""
    if engine.basic_optimizer is None or engine.has_moe_layers or engine.pipeline_parallelism:
        return False
    group = getattr(engine.optimizer, "dp_process_group", engine.data_parallel_group)
    return dist.get_world_size(group) == dist.get_world_size()


def _needs_inspection(engine: Any, resumes: bool, module_only: bool) -> bool:
    """Return whether a load depends on how the checkpoint was saved."""
    if engine.load_universal_checkpoint():
        return False
    if not engine.zero_optimization():
        return resumes and not hasattr(engine, "decent")  # which checks the method itself
    return not module_only or bool(engine.zero_optimization_partition_weights())


def _shards_to_convert(engine: Any, load_dir: Any, tag: Any, resumes: bool) -> int | None:
    """Return the saved number of shards, or None if the checkpoint is left to DeepSpeed. Collective."""
    shards = None
    transport = control()
    with agreement(transport):
        if (tag := tag_of(load_dir, tag)) is not None:
            shards = saved_files.saved_shards(engine, Path(load_dir, tag))
            if resumes:
                saved_files.check_method(engine, Path(load_dir, tag), shards)
    found = transport.gather(shards)
    if not engine.zero_optimization():
        return None
    return next((count for count in found if count and count < len(found) and len(found) % count == 0), None)


@contextmanager
def _repartitioned(engine: Any, load_dir: Any, tag: Any, shards: int, resumes: bool) -> Iterator[None]:
    """Make the engine read this rank's repartitioned state instead of files inside the context. Collective."""
    rank = dist.get_rank()
    ranks = dist.get_world_size()
    with raise_on_all_ranks() as fingerprint, _with_advice(load_dir, shards):
        DEEPSPEED_REPARTITIONING.check()
        if (tag := tag_of(load_dir, tag)) is None:
            raise ConfigError("the file 'latest' must exist on every host, got none")
        folder = Path(load_dir, tag)
        if engine.zero_nvme_offload_optimizer() or (folder / "offloaded_tensors").exists():
            raise ConfigError('offload_optimizer.device must be "cpu" or "none", got "nvme"')
        model = _model_state(engine, folder, shards)
        saved = _saved_partitions(engine, folder, model["param_shapes"], shards)
        target = Partition(engine.optimizer.state_dict(), engine._get_zero_param_shapes(), rank, ranks)
        optimizer = repartition(saved, target, resumes)
        fingerprint["step of the checkpoint"] = str(model["global_steps"])
        fingerprint["digest of the checkpoint's weights"] = _digest(saved[0])
    warn_if_batch_changed(engine, model.get("ds_config", {}), shards)
    del saved, target  # unmap the files, and let the optimizer free its previous state
    with replaced(
        engine,
        checkpoint_engine=SimpleNamespace(load=lambda *_, **__: model),
        _get_all_ckpt_names=lambda *_: [os.fspath(saved_files.model_file(engine, folder, rank % shards))],
        _get_all_zero_checkpoint_names=lambda *_: [],  # `pipeline_loading_checkpoint` takes None for missing files
        _get_all_zero_checkpoints=lambda *_: [optimizer if other == rank else None for other in range(ranks)],
    ):
        yield


def _model_state(engine: Any, folder: Path, shards: int) -> dict[str, Any]:
    """Return the contents of this rank's model file. Buffers and client state are those of its place in the host."""
    rank = dist.get_rank()
    ranks = dist.get_world_size()
    state = saved_files.read(saved_files.model_file(engine, folder, rank % shards))
    if state["dp_world_size"] != shards:
        raise ConfigError(f"all hosts must have the same checkpoint, got one of {state['dp_world_size']} ranks")
    changes: dict[str, Any] = {"dp_world_size": ranks}
    if engine.zero_optimization_partition_weights() and state.get(_FROZEN):
        saved = [saved_files.read(saved_files.model_file(engine, folder, shard))[_FROZEN] for shard in range(shards)]
        changes[_FROZEN] = {
            name: repartition_frozen([fragments[name] for fragments in saved], shape.numel(), rank, ranks)
            for name, shape in state["frozen_param_shapes"].items()
        }
    # The script may keep any of these tensors, and a later save to the same tag truncates the mapped file.
    return deepcopy({key: value for key, value in state.items() if key not in changes}) | changes


def _saved_partitions(engine: Any, folder: Path, shapes: Any, shards: int) -> list[Partition]:
    partitions = []
    for shard in range(shards):
        file = saved_files.optimizer_file(engine, folder, shard)
        state = saved_files.read(file)["optimizer_state_dict"]
        if state["partition_count"] not in (shards, [shards] * len(shapes)):
            raise ConfigError(f"partition_count must be {shards} in {file.name}, got {state['partition_count']}")
        partitions.append(Partition(state, shapes, shard, shards))
    return partitions


def _digest(partition: Partition) -> str:
    """Hash a sample of the first parameter. Padding is left out, because it may be uninitialized."""
    _, piece = next(partition.pieces(0))
    sample = partition.masters[0][: min(piece.stop, _SAMPLE)]
    return blake2b(repr(sample.tolist()).encode(), digest_size=8).hexdigest()


@contextmanager
def _with_advice(load_dir: Any, shards: int) -> Iterator[None]:
    """Turn any failure into a `ConfigError` that names the option which avoids repartitioning."""
    try:
        yield
    except Exception as error:
        reason = str(error).rstrip(".") if isinstance(error, ConfigError) else repr(error)
        raise ConfigError(
            f"The checkpoint in {os.fspath(load_dir)!r} cannot be repartitioned from {shards} to "
            f"{dist.get_world_size()} ranks: {reason}. Set shard_group_size={shards} to resume with its own sharding."
        ) from error
