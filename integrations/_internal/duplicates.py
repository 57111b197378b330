"""Find the parameters of which each tensor-parallel rank has a whole copy, such as norms and routers.

Nothing synchronizes these copies. Their gradients may differ by a rounding error, because NCCL orders the sums of each
communicator in its own way. Quantization would turn that into a difference of 14 %, so they are sent exactly.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from torch import Tensor


def unmarked_parameters(parameters: Iterable[Tensor], tensor_parallel_size: int) -> set[Tensor]:
    """Return the duplicates of a Megatron or DeepSpeed model, whose layers mark split weights and experts."""
    dense = {parameter for parameter in parameters if getattr(parameter, "allreduce", True)}
    split = {p for p in dense if getattr(p, "tensor_model_parallel", False) or getattr(p, "model_parallel", False)}
    return dense - split if split and tensor_parallel_size > 1 else set()


def duplicates_of_engine(engine: Any) -> set[Tensor]:
    """Return the duplicates of a DeepSpeed engine."""
    return unmarked_parameters(engine.module.parameters(), engine.mp_world_size)


def duplicates_of_fsdp2(parameters: Iterable[Any]) -> set[Any]:
    """Return the `FSDPParam`s that a tensor-parallel plan replicates, or leaves out and so on a smaller mesh."""
    meshes = {parameter: parameter.sharded_param.device_mesh for parameter in parameters}
    duplicates = set()
    parallel_ranks = 0
    for parameter, mesh in meshes.items():
        info = parameter.mesh_info
        if mesh.size() > info.mesh.size():
            parallel_ranks = max(parallel_ranks, mesh.size())
        placements = zip(mesh.shape, parameter.sharded_param.placements, strict=True)
        copies = math.prod(size for size, placement in placements if placement.is_replicate())
        if copies > (1 if info.replicate_mesh_dim is None else info.mesh.size(info.replicate_mesh_dim)):
            duplicates.add(parameter)
    return duplicates | {parameter for parameter, mesh in meshes.items() if mesh.size() < parallel_ranks}
