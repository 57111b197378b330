"""Apply a function to whole matrices that are sharded over a mesh, each on only one of the ranks that shard it.

    1. deal out the matrices to owners, in batches of bounded size
    2. gather each matrix on its owner, one mesh dimension after the other
    3. all owners apply the function at the same time
    4. the results return along the same path

Nothing is sent along replicated dimensions. With shards on n hosts, each host sends 2 (n - 1) / n^2 of the elements.
Computing every matrix on every host would save step 4, but send (n - 1) / n, which is never less.

The function must commute with permutations of rows and of columns, because the interleaved shards of a fused
tensor-parallel weight are simply concatenated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor, Shard

from decent_opt.allreduce.sharded.matrix_exchange import (
    CollectiveExchange,
    DirectExchange,
    Owner,
    Split,
    Transfer,
    assign_owners,
)
from decent_opt.communication.transport import global_rank
from decent_opt.exchange.sharded import ShardedCollectives

_Exchange = CollectiveExchange | DirectExchange


class _Layout(NamedTuple):
    """The groups that shard a matrix and their splits, in the order of gathering, and the shape of the local shard."""

    groups: tuple[dist.ProcessGroup, ...]
    splits: list[Split]
    shape: torch.Size


def map_whole_matrices(
    function: Callable[[Tensor], Tensor],
    parameters: Mapping[int, DTensor],
    shard_of: Callable[[int], Tensor],
    sharded: ShardedCollectives | None,
) -> Iterator[tuple[int, Tensor]]:
    """Yield each key of `parameters` with this rank's shard of its result. Collective over the ranks that shard them.

    Args:
        parameters: Tensors that are sharded like the matrices, in the same order on all ranks.
        shard_of: Returns this rank's shard of a matrix. It is called once per key, when its batch begins.
        sharded: The model's connections between hosts, if it has any.
    """
    layouts = {key: _layout_of(parameter) for key, parameter in parameters.items()}
    alike: dict[tuple[tuple[dist.ProcessGroup, ...], str, torch.device], dict[int, int]] = {}
    for key, parameter in parameters.items():
        kind = layouts[key].groups, parameter.device_mesh.device_type, parameter.device
        alike.setdefault(kind, {})[key] = parameter.numel()
    for (groups, mesh_device, device), sizes in alike.items():
        exchanges = [_exchange_over(group, sharded) for group in groups]
        for owners in assign_owners(sizes, [group.size() for group in groups]):
            # One buffer, so that offloaded shards wait for the GPU once per batch.
            flat = torch.cat([shard_of(key).flatten() for key in owners]).to(mesh_device, non_blocking=True)
            shapes = {key: layouts[key].shape for key in owners}
            _apply_(function, _unflatten(flat, shapes), layouts, owners, exchanges)
            yield from _unflatten(flat.to(device), shapes).items()


def _apply_(
    function: Callable[[Tensor], Tensor],
    shards: Mapping[int, Tensor],
    layouts: Mapping[int, _Layout],
    owners: Mapping[int, Owner],
    exchanges: Sequence[_Exchange],
    level: int = 0,
) -> None:
    """Run steps 2 to 4 in place, on shards that are gathered over the first `level` groups already."""
    if level == len(exchanges) or not shards:
        for matrix in shards.values():
            matrix.copy_(function(matrix))
        return
    exchange = exchanges[level]
    transfers = [Transfer(shard, layouts[key].splits[level], owners[key][level]) for key, shard in shards.items()]
    matrices = exchange.gather(transfers)
    owned = [key for key in shards if owners[key][level] == exchange.rank]
    _apply_(function, dict(zip(owned, matrices, strict=True)), layouts, owners, exchanges, level + 1)
    exchange.scatter_(transfers, matrices)


def _layout_of(parameter: DTensor) -> _Layout:
    mesh = parameter.device_mesh
    placements: Sequence[Any] = parameter.placements
    dimensions = [index for index in range(mesh.ndim) if mesh.size(index) > 1 and not placements[index].is_replicate()]
    # FSDP2 comes first in the mesh, but splits what tensor parallelism has left. Only equal plain shards nest in order.
    cuts = [placements[index] for index in dimensions]
    if cuts and not (type(cuts[0]) is Shard and cuts[0] in cuts[1:]):
        dimensions.append(dimensions.pop(0))
    layout = _Layout((), [], parameter.shape)
    for index in dimensions:
        group = mesh.get_group(index)
        split = Split(layout.shape, placements[index].dim, group.size())
        layout = _Layout((group, *layout.groups), [split, *layout.splits], split.shard_shape(group.rank()))
    return layout


def _exchange_over(group: dist.ProcessGroup, sharded: ShardedCollectives | None) -> _Exchange:
    if sharded is not None:
        members = dist.get_process_group_ranks(group)
        for connected, _, _ in sharded.active:
            if members == [global_rank(connected.weights, rank) for rank in range(connected.size)]:
                return DirectExchange(connected, sharded.state.meter)
    return CollectiveExchange(group)


def _unflatten(flat: Tensor, shapes: Mapping[int, torch.Size]) -> dict[int, Tensor]:
    parts = flat.split([shape.numel() for shape in shapes.values()])
    return {key: part.view(shape) for (key, shape), part in zip(shapes.items(), parts, strict=True)}
