"""Find the shard groups of a run with ZeRO or FSDP2. The ranks of a shard group hold one replica together."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from decent_opt.config import DecentConfig, Source
from decent_opt.config.merge import merge
from decent_opt.integrations._internal.deepspeed.block_options import stage_of, with_block
from decent_opt.integrations._internal.distributed import group_size, raise_on_all_ranks, shard_ranks

if TYPE_CHECKING:
    from accelerate import Accelerator

# The dimensions of Accelerate's device mesh.
REPLICATE = "dp_replicate"
SHARD = "dp_shard"

_KEEPS = "_decent_keeps_sharding"  # An attribute of an accelerator.


def load_options(source: Source, deepspeed_plugin: Any) -> DecentConfig:
    """Merge `source` with the block in DeepSpeed's config and with the sources of this process."""
    return merge(with_plugin(source, deepspeed_plugin))


def with_plugin(source: Source, deepspeed_plugin: Any) -> Source:
    """Return `source` together with the block in DeepSpeed's config, if there is one."""
    return with_block(source, {} if deepspeed_plugin is None else deepspeed_plugin.deepspeed_config)


def is_fsdp1(accelerator: Accelerator) -> bool:
    """Return whether the accelerator uses FSDP1, whose sharding always stays the script's own."""
    return bool(accelerator.distributed_type == "FSDP" and not accelerator.is_fsdp2)


def is_sharded(accelerator: Accelerator) -> bool:
    """Return whether several processes train with FSDP, or with ZeRO stage 1, 2 or 3."""
    plugin = accelerator.state.deepspeed_plugin
    uses_zero = plugin is not None and stage_of(plugin.deepspeed_config) > 0
    return bool(accelerator.num_processes > 1 and (uses_zero or accelerator.is_fsdp2 or is_fsdp1(accelerator)))


def has_own_parallelism(accelerator: Accelerator, model: object = None) -> bool:
    """Return whether tensors or sequences are split, or transformers has sharded this model or a prepared one."""
    parallel = accelerator.parallelism_config
    if parallel is not None and parallel.non_data_parallel_size > 1:
        return True
    # This attribute is available from transformers 5.19.
    models = (model, *getattr(accelerator, "_models", ()))  # A Trainer gets here before the check of private APIs.
    return any(getattr(one, "is_distributed_loading_by_transformers", False) for one in models)


def choose_sharding(accelerator: Accelerator, keep: bool, model: object = None) -> None:
    """Decide whether a model that the script shards over all ranks stays so, or gets shard groups."""
    mesh = accelerator.torch_device_mesh
    has_replicas = accelerator.is_fsdp2 and mesh is not None and REPLICATE in mesh.mesh_dim_names
    is_one_replica = is_sharded(accelerator) and not has_replicas
    vars(accelerator)[_KEEPS] = keep and (is_one_replica or has_own_parallelism(accelerator, model))


def keeps_sharding(accelerator: Accelerator) -> bool:
    """Return whether `choose_sharding` has left the model in the script's layout. It then has no shard groups."""
    return bool(vars(accelerator).get(_KEEPS)) or is_fsdp1(accelerator)


def has_one_shard_group(accelerator: Accelerator, source: Source) -> bool:
    """Return whether the model is sharded over all ranks, so that there are no replicas. This is a collective call."""
    if not is_sharded(accelerator):
        return False
    if accelerator.is_fsdp2 and not keeps_sharding(accelerator):
        return bool(accelerator.parallelism_config.dp_replicate_size == 1)
    return len(shard_groups(accelerator, source)) == 1


def shard_groups(accelerator: Accelerator, source: Source) -> list[list[int]]:
    """Return the ranks of each shard group: `shard_group_size` consecutive ones, or a host's. Collective.

    Raises:
        ConfigError, Disagreement: On every rank, if the ranks cannot be divided into such groups.
    """
    with raise_on_all_ranks():
        size = group_size(load_options(source, accelerator.state.deepspeed_plugin))
    return shard_ranks(size)
