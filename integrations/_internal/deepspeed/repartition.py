"""Load a ZeRO checkpoint that is sharded within one host into an engine that is sharded over all ranks.

With one replica per host, a checkpoint is DeepSpeed's own for the ranks of one host (`plain_checkpoint.py`). DeepSpeed
rejects it on more ranks, and its universal checkpoints are not exact. So `load_checkpoint` takes three steps:

1. The ranks agree on how the checkpoint is sharded. Unless it is over a divisor of their number, DeepSpeed loads it.
2. Each rank assembles, from the memory-mapped files, the state that it would have saved itself (`partitions.py`).
3. Once all have succeeded, DeepSpeed's own `load_checkpoint` receives this state in place of the files.

A checkpoint of local steps has several such replicas. Step 2 then runs for each, and the engine receives their mean.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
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
from decent_opt.checkpoint.disks import fetch_matching
from decent_opt.communication import agreement, control
from decent_opt.config.method import warn_of_average
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed import saved_files
from decent_opt.integrations._internal.deepspeed.checkpoint import replica_folder, tag_of
from decent_opt.integrations._internal.deepspeed.global_settings import warn_if_batch_changed
from decent_opt.integrations._internal.deepspeed.partitions import Partition, repartition, repartition_frozen
from decent_opt.integrations._internal.distributed import raise_on_all_ranks
from decent_opt.local_steps.state.replica_mean import mean_of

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
        context = _conversion(engine, given["load_dir"], given["tag"], resumes)
        if context is None:
            return load(*args, **kwargs)
        given["load_optimizer_states"] = resumes  # otherwise ZeRO 3 of DeepSpeed 0.18 silently loads no parameters
        with context:
            return load(*call.args, **call.kwargs)

    engine.load_checkpoint = load_checkpoint


def loading_average(engine: Any, load_dir: Any, tag: str, replicas: int, shards: int) -> AbstractContextManager[None]:
    """Return a context in which `load_checkpoint` reads the mean of a checkpoint of local steps. Collective.

    Every host first fetches the files of all replicas that it lacks.
    """
    patterns = [replica_folder("", replica) / glob.escape(tag) / "*_states.pt" for replica in range(1, replicas)]
    fetch_matching(Path(load_dir, tag), ["*_states.pt"], control())
    fetch_matching(Path(load_dir), map(str, patterns), control())
    warn_of_average(os.fspath(load_dir))
    if not engine.zero_optimization():
        return _mean_of_files(engine, load_dir, tag, replicas) if replicas > 1 else nullcontext()
    if replicas == 1 and shards == _place(engine)[1]:
        return nullcontext()
    return _repartitioned(engine, load_dir, tag, shards, resumes=True, replicas=replicas)


def _is_data_parallel(engine: Any) -> bool:
    """Return whether the engine trains a dense model, and all ranks form its data-parallel group."""
    if engine.basic_optimizer is None or engine.has_moe_layers or engine.pipeline_parallelism:
        return False
    return _place(engine)[1] == dist.get_world_size()


def _place(engine: Any) -> tuple[int, int]:
    """Return this rank's index in the engine's data-parallel group, and the size of that group."""
    group = getattr(engine.optimizer, "dp_process_group", engine.data_parallel_group)
    return dist.get_rank(group), dist.get_world_size(group)


def _needs_inspection(engine: Any, resumes: bool, module_only: bool) -> bool:
    """Return whether a load depends on how the checkpoint was saved."""
    if engine.load_universal_checkpoint():
        return False
    if not engine.zero_optimization():
        return resumes and not hasattr(engine, "decent")  # which checks the method itself
    return not module_only or bool(engine.zero_optimization_partition_weights())


def _conversion(engine: Any, load_dir: Any, tag: Any, resumes: bool) -> AbstractContextManager[None] | None:
    """Return the context that converts a checkpoint, or None if it is left to DeepSpeed. Collective."""
    shards = None
    layout = None
    transport = control()
    with agreement(transport):
        if (own_tag := tag_of(load_dir, tag)) is not None:
            folder = Path(load_dir, own_tag)
            shards = saved_files.saved_shards(engine, folder)
            if resumes:
                saved_files.check_method(engine, folder, shards)
                layout = saved_files.saved_replicas(folder, shards) if saved_files.wants_average(engine) else None
    found = transport.gather((shards, layout, own_tag))
    for _, layout, saved_tag in found:
        if layout is not None and saved_tag is not None:
            return loading_average(engine, load_dir, saved_tag, *layout)
    if not engine.zero_optimization():
        return None
    shards = next((count for count, _, _ in found if count and count < len(found) and len(found) % count == 0), None)
    return None if shards is None else _repartitioned(engine, load_dir, tag, shards, resumes)


@contextmanager
def _mean_of_files(engine: Any, load_dir: Any, tag: str, replicas: int) -> Iterator[None]:
    """Make an engine in stage 0 read the mean of the replicas' files inside the context. Collective."""
    with raise_on_all_ranks():
        folders = [replica_folder(load_dir, replica) / tag for replica in range(replicas)]
        model = _mean_model([saved_files.read(saved_files.model_file(engine, folder, 0)) for folder in folders])
    with replaced(engine, checkpoint_engine=SimpleNamespace(load=lambda *_, **__: model)):
        yield


@contextmanager
def _repartitioned(
    engine: Any, load_dir: Any, tag: Any, shards: int, resumes: bool, replicas: int = 1
) -> Iterator[None]:
    """Make the engine read this rank's repartitioned state instead of files inside the context. Collective."""
    rank, ranks = _place(engine)
    with raise_on_all_ranks() as fingerprint, _with_advice(load_dir, shards, ranks, replicas):
        DEEPSPEED_REPARTITIONING.check()
        if (tag := tag_of(load_dir, tag)) is None:
            raise ConfigError("the file 'latest' must exist on every host, got none")
        folders = [replica_folder(load_dir, replica) / tag for replica in range(replicas)]
        if engine.zero_nvme_offload_optimizer() or (folders[0] / "offloaded_tensors").exists():
            raise ConfigError('offload_optimizer.device must be "cpu" or "none", got "nvme"')
        model = _mean_model([_model_state(engine, folder, shards) for folder in folders])
        saved = [_saved_partitions(engine, folder, model["param_shapes"], shards) for folder in folders]
        target = Partition(engine.optimizer.state_dict(), engine._get_zero_param_shapes(), rank, ranks)
        states = [repartition(partitions, target, resumes) for partitions in saved]
        optimizer = states[0]
        if replicas > 1:
            optimizer |= {key: mean_of([one[key] for one in states]) for key in (target.masters_key, target.base_key)}
        fingerprint["step of the checkpoint"] = str(model["global_steps"])
        fingerprint["digest of the checkpoint's weights"] = " ".join(_digest(partitions[0]) for partitions in saved)
    warn_if_batch_changed(engine, model.get("ds_config", {}), shards)
    del saved, states, target  # unmap the files, and let the optimizer free its previous state
    with replaced(
        engine,
        checkpoint_engine=SimpleNamespace(load=lambda *_, **__: model),
        _get_all_ckpt_names=lambda *_: [os.fspath(saved_files.model_file(engine, folders[0], rank % shards))],
        _get_all_zero_checkpoint_names=lambda *_: [],  # `pipeline_loading_checkpoint` takes None for missing files
        _get_all_zero_checkpoints=lambda *_: [optimizer if other == rank else None for other in range(ranks)],
    ):
        yield


def _mean_model(states: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the first replica's model file, with the mean of all replicas' module and optimizer.

    The result is a copy, because the script may keep any tensor, and a later save truncates the mapped file.
    """
    if len(steps := {state["global_steps"] for state in states}) > 1:
        raise ConfigError(f"All replicas of a checkpoint must come from one save, got steps {sorted(steps)}.")
    means = {key: mean_of([state[key] for state in states]) for key in ("module", "optimizer") if key in states[0]}
    return deepcopy({key: value for key, value in states[0].items() if key not in means}) | means


def _model_state(engine: Any, folder: Path, shards: int) -> dict[str, Any]:
    """Return the contents of this rank's model file. Buffers and client state are those of its place in the host."""
    rank, ranks = _place(engine)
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
    return state | changes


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
def _with_advice(load_dir: Any, shards: int, ranks: int, replicas: int) -> Iterator[None]:
    """Turn any failure into a `ConfigError` that names the option which avoids repartitioning."""
    try:
        yield
    except Exception as error:
        reason = str(error).rstrip(".") if isinstance(error, ConfigError) else repr(error)
        advice = f"Set shard_group_size={shards} to resume with its own sharding"
        if replicas > 1:
            advice = "Resume its local steps with decent-opt's initialize(), or pass load_module_only=True"
        raise ConfigError(
            f"The checkpoint in {os.fspath(load_dir)!r} cannot be repartitioned from {shards} to {ranks} ranks: "
            f"{reason}. {advice}."
        ) from error
