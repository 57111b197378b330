"""Describe how replicas and shards are laid out over the ranks, in a checkpoint and in the current run.

A replica is one worker's model. It is held by one rank, or by several ranks that each have a shard of it or, with
`hosts=`, a full copy.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decent_opt.communication import DistributedTransport
from decent_opt.config.method_rules import GRADIENT_METHODS
from decent_opt.optim import Decentralized


class ShardSpec(NamedTuple):
    """A rank's shard of a tensor: `size` of the `whole` elements along `dimension`, starting at `first`."""

    dimension: int
    first: int
    size: int
    whole: int


@dataclass
class PartMetadata:
    """The metadata that a part stores next to its rank's state.

    Attributes:
        replica: The ranks that hold this rank's replica, including this one.
        exact: Whether each worker saved its own state. If False, all parts hold the workers' average.
        elsewhere: For each tensor that is stored in another part or under another name, that part's rank and that name.
        zeros: The tensors that are all zeros, as expanded scalars that take no space.
        cuts: The fields of the `ShardSpec` of each sharded tensor.
        machines: The host name of each rank that wrote a part, as far as it is known.
        options: The options of the run, as JSON.
        blocks: The layout of tensors that are sharded along several dimensions, as with tensor parallelism. Such a
            checkpoint can be loaded only if the same ranks hold the same blocks.
        hosts: The ranks of each replica, if they hold full copies, and saved collectively or differ in number.
    """

    replica: list[int]
    exact: bool = True
    elsewhere: dict[str, tuple[int, str]] = field(default_factory=dict)
    zeros: dict[str, Tensor] = field(default_factory=dict)
    cuts: dict[str, tuple[int, ...]] = field(default_factory=dict)
    machines: dict[int, str] = field(default_factory=dict)
    options: str = "{}"
    blocks: str = ""
    hosts: list[list[int]] = field(default_factory=list)

    @classmethod
    def read(cls, saved: dict[str, Any], rank: int) -> PartMetadata:
        """Parse the saved metadata. Parts of earlier releases have none, and have one replica per rank."""
        return cls(**{"replica": [rank], **saved})

    def write(self) -> dict[str, Any]:
        """Return the metadata as a dict to be saved."""
        return {name: getattr(self, name) for name in asdict(self)}

    @property
    def shard_state(self) -> bool:
        """Whether the optimizer state is sharded by parameter across the ranks of a replica."""
        return len(self.replica) > 1 and bool(json.loads(self.options).get("shard_state"))

    @property
    def identical(self) -> bool:
        """Whether all replicas have the same parameters and optimizer state, so that any one stands for all."""
        return json.loads(self.options).get("algorithm") in GRADIENT_METHODS

    @property
    def weight(self) -> float:
        """This replica's factor in the workers' mean, which is 1 unless the hosts had different numbers of ranks."""
        return len(self.replica) * len(self.hosts) / sum(map(len, self.hosts)) if self.hosts else 1.0

    def replicas(self, ranks: int) -> list[list[int]]:
        """Return the ranks of each saved replica."""
        return self.hosts or replicas(self.replica, ranks)

    def needs(self, rank: int) -> set[int]:
        """Return the ranks whose parts are needed to read this rank's state."""
        return {rank, *(other for other, _ in self.elsewhere.values())}


def replicas(one: Sequence[int], ranks: int) -> list[list[int]]:
    """Return the ranks of each replica, given those of one. Meshes and hosts number their ranks regularly."""
    size = len(one)
    if size > 1 and one[1] - one[0] > 1:  # sharded over the first dimension of the mesh
        return [list(range(first, ranks, ranks // size)) for first in range(ranks // size)]
    return [list(range(first, first + size)) for first in range(0, ranks, size)]


@dataclass(frozen=True)
class RankLayout:
    """This rank's position in the current run, and the sharding of its tensors.

    Attributes:
        rank, ranks: This rank and the number of ranks.
        replica: The ranks that hold this rank's replica, including this one.
        cuts: This rank's shards, keyed by name for the model's tensors and by index for the optimizer's parameters.
        blocks: See `PartMetadata`.
        unequal: The ranks of each replica if their numbers differ.
    """

    rank: int
    ranks: int
    replica: list[int]
    cuts: dict[str, ShardSpec]
    blocks: str = ""
    unequal: list[list[int]] = field(default_factory=list)

    @classmethod
    def of(cls, model: nn.Module | None, optimizer: torch.optim.Optimizer | None, rank: int, ranks: int) -> RankLayout:
        """Describe this rank from its model and optimizer. The model must be unwrapped (see `bare`)."""
        tensors: dict[str, Any] = {}
        if model is not None:
            tensors.update({f"/model/{name}": tensor for name, tensor in model.state_dict().items()})
        if optimizer is not None:
            parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
            tensors.update({f"/optimizer/state/{i}": getattr(p, "whole", p) for i, p in enumerate(parameters)})
        tensors = {name: tensor for name, tensor in tensors.items() if isinstance(tensor, DTensor)}
        sharded = {name: tensor for name, tensor in tensors.items() if len(_cut_over(tensor)) == 1}
        replica = _ranks_of_host(optimizer)
        if replica is None and sharded:
            replica = _holders(next(iter(sharded.values())))
        blocks = sorted({_block(tensor) for tensor in tensors.values() if len(_cut_over(tensor)) > 1})
        cuts = {name: _cut(tensor) for name, tensor in sharded.items()}
        unequal = getattr(optimizer.rounds.transport, "hosts", []) if isinstance(optimizer, Decentralized) else []
        return cls(rank, ranks, replica or [rank], cuts, ", ".join(blocks), unequal)

    @property
    def place(self) -> int:
        """The index of this rank within its replica."""
        return self.replica.index(self.rank)

    @property
    def replicas(self) -> list[list[int]]:
        """The ranks of each replica."""
        return self.unequal or replicas(self.replica, self.ranks)

    @property
    def index(self) -> int:
        """The index of this rank's replica."""
        return next(index for index, ranks in enumerate(self.replicas) if self.rank in ranks)

    def cut_of(self, name: str) -> ShardSpec | None:
        """Return this rank's shard of a tensor. Optimizer state is sharded like its parameter."""
        return self.cuts.get(name) or self.cuts.get(name.rpartition("/")[0])

    def cuts_as_numbers(self, name: str) -> tuple[int, ...]:
        """Return `cut_of(name)` as a plain tuple, because checkpoints cannot store classes."""
        return tuple(self.cut_of(name) or ())

    def is_cut(self, name: str, tensor: Tensor) -> bool:
        """Return whether a tensor is a shard, unlike a step counter in the state of a sharded parameter."""
        cut = self.cut_of(name)
        return cut is not None and tensor.dim() > cut.dimension and tensor.shape[cut.dimension] == cut.size


def _ranks_of_host(optimizer: torch.optim.Optimizer | None) -> list[int] | None:
    """Return the ranks of this host, which hold copies or shards of one replica, or None without hosts."""
    for inside in optimizer.rounds.transports[1:] if isinstance(optimizer, Decentralized) else ():
        if isinstance(inside, DistributedTransport):
            return dist.get_process_group_ranks(inside.group)
    return None


def bare(model: nn.Module) -> nn.Module:
    """Return the model without its DDP and `torch.compile` wrappers."""
    model = getattr(model, "_orig_mod", model)
    return model.module if isinstance(model, nn.parallel.DistributedDataParallel) else model


def _cut_over(tensor: DTensor) -> list[int]:
    """Return the mesh dimensions over which a tensor is sharded."""
    mesh, over = (
        tensor.device_mesh,
        [i for i, placement in enumerate(tensor.placements) if not placement.is_replicate()],
    )
    return [i for i in over if mesh.size(i) > 1] or over[:1]


def _holders(tensor: DTensor) -> list[int]:
    """Return the ranks, including this one, whose shards make up one full copy of a tensor."""
    mesh, over = tensor.device_mesh, _cut_over(tensor)
    place = tuple(slice(None) if i in over else mesh.get_local_rank(i) for i in range(mesh.ndim))
    return [int(rank) for rank in mesh.mesh[place].flatten()]


def _block(tensor: DTensor) -> str:
    over = _cut_over(tensor)
    return " x ".join(f"{tensor.placements[i]} of {tensor.device_mesh.size(i)}" for i in over)


def _cut(tensor: DTensor) -> ShardSpec:
    """Return this rank's shard. As with `torch.chunk`, all shards but the last ones have the same size."""
    ((over,), mesh) = _cut_over(tensor), tensor.device_mesh
    placement: Any = tensor.placements[over]
    dimension = placement.dim % tensor.dim()
    whole = tensor.shape[dimension]
    step = -(-whole // mesh.size(over))
    first = min(step * mesh.get_local_rank(over), whole)
    return ShardSpec(dimension, first, min(step, whole - first), whole)
