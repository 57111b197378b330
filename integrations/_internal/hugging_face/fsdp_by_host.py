"""Turn Accelerate's FSDP2 over all ranks into HSDP with one replica per host, and load the weights on each host."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import accelerate.accelerator
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.parallelism_config import ParallelismConfig
from accelerate.utils import fsdp_utils
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor

from decent_opt._patching import replaced
from decent_opt._private_api import FSDP
from decent_opt.communication.hosts import find_hosts
from decent_opt.config import Source
from decent_opt.integrations._internal.distributed import (
    add_memory_advice,
    all_gather_object,
    connected,
    mesh_of_shard_groups,
)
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
    prepare_model = partial(_prepare_model, accelerate.accelerator.fsdp2_prepare_model)
    try:
        with replaced(accelerate.accelerator, fsdp2_prepare_model=prepare_model):
            yield
    except torch.OutOfMemoryError as error:
        add_memory_advice(error, accelerator.parallelism_config.dp_shard_size)
        raise


def shard_like(full: Tensor, like: DTensor) -> Tensor:
    """Return this rank's part of a tensor that all ranks hold, on the mesh's device. Nothing is communicated."""
    mesh = like.device_mesh
    sharded = distribute_tensor(full.to(mesh.device_type, like.dtype), mesh, like.placements, src_data_rank=None)
    return sharded.clone()  # A view would keep the whole tensor in memory.


def _prepare_model(prepare: Callable[..., nn.Module], accelerator: Any, model: nn.Module) -> nn.Module:
    """Shard a model. With `cpu_ram_efficient_loading`, each host's first rank provides its weights.

    transformers loads them on that rank of every host, but Accelerate would broadcast those of global rank 0.
    """
    is_prepared = isinstance(getattr(model, "_orig_mod", model), FSDPModule)
    if is_prepared or not accelerator.state.fsdp_plugin.cpu_ram_efficient_loading:
        return prepare(accelerator, model)
    with connected(cpu_only=True) as transport:
        all_hosts = find_hosts(transport)
    rank = dist.get_rank()
    is_first = any(ranks[0] == rank for ranks in all_hosts)
    if any(all_gather_object(is_first and any(p.is_meta for p in model.parameters()))):
        return prepare(accelerator, model)  # The script has loaded the weights on one host only.
    groups = [dist.new_group(ranks) for ranks in all_hosts]
    group = next(group for group, ranks in zip(groups, all_hosts, strict=True) if rank in ranks)
    with replaced(fsdp_utils, fsdp2_load_full_state_dict=partial(_load_within_host, group)):
        model = prepare(_WithMainProcess(accelerator, is_first), model)
    dist.destroy_process_group(group)
    return model


class _WithMainProcess:
    """A view of an Accelerator with another value of `is_main_process`."""

    def __init__(self, accelerator: Accelerator, is_main_process: bool) -> None:
        self._accelerator = accelerator
        self.is_main_process = is_main_process

    def __getattr__(self, name: str) -> Any:
        return getattr(self._accelerator, name)


@torch.no_grad()
def _load_within_host(
    host: dist.ProcessGroup, accelerator: Any, model: nn.Module, weights: dict[str, Tensor], cpu_offload: bool = False
) -> nn.Module:
    """Fill a sharded model on the meta device with the `weights` of the host's first rank, one tensor at a time."""
    state = {}
    for name, empty in model.state_dict().items():
        full = torch.empty(empty.shape, dtype=empty.dtype, device=accelerator.device)
        if accelerator.is_main_process:
            full.copy_(weights[name])
        dist.broadcast(full, dist.get_global_rank(host, 0), group=host)
        if isinstance(empty, DTensor):
            sharded = shard_like(full, empty)
            state[name] = sharded.cpu() if cpu_offload else sharded
        else:
            state[name] = full
    model.load_state_dict(state, assign=True)
    return model
