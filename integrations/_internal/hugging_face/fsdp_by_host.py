"""Turn Accelerate's FSDP2 over all ranks into HSDP with one replica per host."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from accelerate import Accelerator
from accelerate.parallelism_config import ParallelismConfig

from decent_opt._private_api import FSDP
from decent_opt.config import Source
from decent_opt.config.merge import merge
from decent_opt.integrations._internal.distributed import (
    add_memory_advice,
    mesh_of_shard_groups,
)
from decent_opt.integrations._internal.hugging_face.fsdp_loading import loading_on_every_host
from decent_opt.integrations._internal.hugging_face.layout import (
    REPLICATE,
    SHARD,
    is_sharded,
    keeps_sharding,
    shard_groups,
)

logger = logging.getLogger(__name__)


def install_mesh(accelerator: Accelerator, source: Source) -> None:
    """Give an FSDP2 Accelerator a mesh of shard groups, unless it already has replicas. This is a collective call."""
    if not (accelerator.is_fsdp2 and is_sharded(accelerator)) or keeps_sharding(accelerator):
        return
    present = accelerator.torch_device_mesh
    if present is not None and present.mesh_dim_names != (SHARD,):
        return
    FSDP.check()
    groups = shard_groups(accelerator, source)
    mesh = mesh_of_shard_groups(accelerator.device.type, groups, (REPLICATE, SHARD))
    # Accelerate's own builder would assume consecutive ranks, and leave out a dimension of size 1.
    mesh[SHARD]._flatten("dp_shard_cp")
    if present is not None:  # The script has configured a mesh, and may use its other dimension names.
        mesh._flatten("dp")
        mesh._flatten("dp_cp")
    parallelism = ParallelismConfig(dp_replicate_size=len(groups), dp_shard_size=len(groups[0]))
    parallelism.device_mesh = mesh
    if not hasattr(parallelism, "sp_size"):  # Accelerate 1.11 lacks these attributes, which transformers 5 reads.
        vars(parallelism).update(sp_size=1, sp_enabled=False, sp_backend=None)
    accelerator.state.parallelism_config = parallelism
    accelerator.state.device_mesh = mesh
    if len(groups) == 1 and accelerator.is_main_process:
        logger.warning(
            "All %d ranks form one shard group, so this run is plain FSDP2 and nothing is compressed. If their "
            "connection is slow, set a smaller shard_group_size.",
            accelerator.num_processes,
        )


@contextmanager
def fsdp_by_host(accelerator: Accelerator, source: Source) -> Iterator[None]:
    """Make Accelerate shard models within hosts inside the context. This is a collective call."""
    install_mesh(accelerator, source)
    try:
        with loading_on_every_host(merge(source), fills_cache=False):
            yield
    except torch.OutOfMemoryError as error:
        add_memory_advice(error, accelerator.parallelism_config.dp_shard_size)
        raise
