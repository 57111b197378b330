"""Who holds what: what a part says of itself and of the other ranks, and how sharded tensors are cut.

A replica is one worker's model: of one rank, or of several that hold shards of it, or each a copy (`hosts=`).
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
from decent_opt.optim import Decentralized


class Cut(NamedTuple):
    """A rank's shard of a tensor: `size` of the `whole` elements along one dimension, from the `first` on."""

    dimension: int
    first: int
    size: int
    whole: int


@dataclass
class About:
    """What a part says besides the state of its rank.

    Attributes:
        replica: the ranks of this one's replica, itself included.
        exact: is it each worker's own state? Else all have the workers' average.
        elsewhere: name of a tensor -> the rank whose part has it, and its name there.
        zeros: name -> a tensor of zeros that takes no room.
        cuts: name -> how it is cut, of sharded tensors.
        machines: who has written which part, as far as that is known.
        options: those that were in force, as JSON.
        blocks: how tensors are cut that are cut along several dimensions, as with tensor parallelism; a rank's part
            of these opens where the same ranks hold the same blocks alone.
        hosts: the ranks of every replica, where they hold copies and have saved together.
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
    def read(cls, saved: dict[str, Any], rank: int) -> About:
        """From a part; those of earlier releases say nothing, and a replica was a rank."""
        return cls(**{"replica": [rank], **saved})

    def write(self) -> dict[str, Any]:
        """For a part."""
        return {name: getattr(self, name) for name in asdict(self)}

    @property
    def shard_state(self) -> bool:
        """Does each rank of a replica have the optimizer's state of other parameters?"""
        return len(self.replica) > 1 and bool(json.loads(self.options).get("shard_state"))

    @property
    def identical(self) -> bool:
        """Whether all replicas have the same parameters and optimizer state, so that any one stands for all."""
        return bool(json.loads(self.options).get("algorithm") == "allreduce")

    def replicas(self, ranks: int) -> list[list[int]]:
        """The ranks of every saved replica."""
        return self.hosts or replicas(self.replica, ranks)

    def needs(self, rank: int) -> set[int]:
        """The ranks without whose parts this rank's own is not whole."""
        return {rank, *(other for other, _ in self.elsewhere.values())}


def replicas(one: Sequence[int], ranks: int) -> list[list[int]]:
    """The ranks of every replica, from those of one: meshes and hosts number their ranks regularly."""
    size = len(one)
    if size > 1 and one[1] - one[0] > 1:  # sharded over the first dimension of the mesh
        return [list(range(first, ranks, ranks // size)) for first in range(ranks // size)]
    return [list(range(first, first + size)) for first in range(0, ranks, size)]


@dataclass(frozen=True)
class Here:
    """This rank among those of its run.

    Attributes:
        rank, ranks: which it is, and of how many.
        replica: the ranks of this one's replica, itself included.
        cuts: how its tensors are cut: a model's by name, those of an optimizer's parameters by their place.
        blocks: see `About`.
    """

    rank: int
    ranks: int
    replica: list[int]
    cuts: dict[str, Cut]
    blocks: str = ""

    @classmethod
    def of(cls, model: nn.Module | None, optimizer: torch.optim.Optimizer | None, rank: int, ranks: int) -> Here:
        """Where `model` is a bare one."""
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
        return cls(rank, ranks, replica or [rank], cuts, ", ".join(blocks))

    @property
    def place(self) -> int:
        """Which rank of its replica it is."""
        return self.replica.index(self.rank)

    @property
    def replicas(self) -> list[list[int]]:
        """The ranks of every replica."""
        return replicas(self.replica, self.ranks)

    @property
    def index(self) -> int:
        """Which replica it holds."""
        return next(index for index, ranks in enumerate(self.replicas) if self.rank in ranks)

    def cut_of(self, name: str) -> Cut | None:
        """That of a tensor in a state; an optimizer's entries are cut as the parameter that they belong to."""
        return self.cuts.get(name) or self.cuts.get(name.rpartition("/")[0])

    def cuts_as_numbers(self, name: str) -> tuple[int, ...]:
        """The same for a file, which takes no classes."""
        return tuple(self.cut_of(name) or ())

    def is_cut(self, name: str, tensor: Tensor) -> bool:
        """Is this tensor one of the shards, and not a number beside them?"""
        cut = self.cut_of(name)
        return cut is not None and tensor.dim() > cut.dimension and tensor.shape[cut.dimension] == cut.size


def _ranks_of_host(optimizer: torch.optim.Optimizer | None) -> list[int] | None:
    """With hosts: the ranks of this one's, which hold copies of one replica, or shards of it."""
    for inside in optimizer.rounds.transports[1:] if isinstance(optimizer, Decentralized) else ():
        if isinstance(inside, DistributedTransport):
            return dist.get_process_group_ranks(inside.group)
    return None


def bare(model: nn.Module) -> nn.Module:
    """Without what DDP and the compiler have put around it."""
    model = getattr(model, "_orig_mod", model)
    return model.module if isinstance(model, nn.parallel.DistributedDataParallel) else model


def _cut_over(tensor: DTensor) -> list[int]:
    """The dimensions of its mesh over which it is cut."""
    mesh, over = (
        tensor.device_mesh,
        [i for i, placement in enumerate(tensor.placements) if not placement.is_replicate()],
    )
    return [i for i in over if mesh.size(i) > 1] or over[:1]


def _holders(tensor: DTensor) -> list[int]:
    """The ranks that hold one copy of it together with this one."""
    mesh, over = tensor.device_mesh, _cut_over(tensor)
    place = tuple(slice(None) if i in over else mesh.get_local_rank(i) for i in range(mesh.ndim))
    return [int(rank) for rank in mesh.mesh[place].flatten()]


def _block(tensor: DTensor) -> str:
    over = _cut_over(tensor)
    return " x ".join(f"{tensor.placements[i]} of {tensor.device_mesh.size(i)}" for i in over)


def _cut(tensor: DTensor) -> Cut:
    """As `torch.chunk` does it: all shards are of one size, but for the last ones."""
    ((over,), mesh) = _cut_over(tensor), tensor.device_mesh
    placement: Any = tensor.placements[over]
    dimension = placement.dim % tensor.dim()
    whole = tensor.shape[dimension]
    step = -(-whole // mesh.size(over))
    first = min(step * mesh.get_local_rank(over), whole)
    return Cut(dimension, first, min(step, whole - first), whole)
