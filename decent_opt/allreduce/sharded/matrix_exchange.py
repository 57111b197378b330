"""Bring each sharded matrix to one rank of its group, the owner, and return the shards of the owner's result.

Both exchanges are ordered on the current stream.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.scratch import Scratch
from decent_opt.communication.transport import send_and_receive

_BATCH_ELEMENTS = 2**24  # per owner, unless one matrix is larger

Owner = tuple[int, ...]  # its rank in each group


def assign_owners(sizes: Mapping[int, int], group_sizes: Sequence[int]) -> Iterator[dict[int, Owner]]:
    """Yield the owner of each matrix of a batch. Similar matrices share a batch, so that no owner waits for long."""
    owners = list(product(*map(range, group_sizes)))
    # Neighboring ranks share a host's link. In bit-reversed order, even a few matrices are spread over all hosts.
    owners = [owners[index] for index in sorted(range(len(owners)), key=lambda index: f"{index:032b}"[::-1])]
    loads = dict.fromkeys(owners, 0)
    batch: dict[int, Owner] = {}
    for key in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if min(loads.values()) + sizes[key] > max(_BATCH_ELEMENTS, sizes[key], *loads.values()):
            yield batch
            loads = dict.fromkeys(owners, 0)
            batch = {}
        batch[key] = min(loads, key=loads.__getitem__)
        loads[batch[key]] += sizes[key]
    yield batch


class Split(NamedTuple):
    """A matrix of this shape that is divided along `dim` as by `torch.chunk`, so that the last shards may be empty."""

    shape: torch.Size
    dim: int
    ranks: int

    def shard_shape(self, rank: int) -> torch.Size:
        """Return the shape of a rank's shard."""
        shape = list(self.shape)
        shape[self.dim] = self._start(rank + 1) - self._start(rank)
        return torch.Size(shape)

    def shard(self, matrix: Tensor, rank: int) -> Tensor:
        """Return a view of a rank's shard."""
        return matrix.narrow(self.dim, self._start(rank), self.shard_shape(rank)[self.dim])

    def _start(self, rank: int) -> int:
        length = self.shape[self.dim]
        return min(length, rank * -(-length // self.ranks))


class Transfer(NamedTuple):
    """This rank's contiguous shard of a matrix, and the rank in the group that gets all its shards."""

    shard: Tensor
    split: Split
    owner: int


class CollectiveExchange:
    """Uses the mesh's own group, inside a host. Point-to-point calls would make NCCL allocate gigabytes there."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.rank = group.rank()
        self._group = group

    def gather(self, transfers: Sequence[Transfer]) -> list[Tensor]:
        """Return the matrices that this rank owns."""
        matrices = []
        for shard, split, owner in transfers:
            padded = [shard.new_empty(split.shard_shape(0)) for _ in range(split.ranks)]
            shards = [part.narrow(split.dim, 0, split.shard_shape(rank)[split.dim]) for rank, part in enumerate(padded)]
            shards[self.rank].copy_(shard)
            dist.all_gather(padded, padded[self.rank], group=self._group)
            if owner == self.rank:
                matrices.append(torch.cat(shards, split.dim))
        return matrices

    def scatter_(self, transfers: Sequence[Transfer], matrices: Sequence[Tensor]) -> None:
        """Overwrite all shards with their parts of the owners' matrices."""
        owned = iter(matrices)
        for shard, split, owner in transfers:
            matrix = next(owned) if owner == self.rank else shard.new_empty(split.shape)
            dist.broadcast(matrix, group=self._group, group_src=owner)
            shard.copy_(split.shard(matrix, self.rank))


class DirectExchange:
    """Sends each shard only to its owner, for a group that spans hosts. The methods are as in `CollectiveExchange`."""

    def __init__(self, group: ShardGroup, meter: Meter) -> None:
        self.rank = group.rank
        self._group = group
        self._meter = meter
        self._scratch = Scratch()

    def gather(self, transfers: Sequence[Transfer]) -> list[Tensor]:
        matrices = [shard.new_empty(split.shape) for shard, split, owner in transfers if owner == self.rank]
        shards, parts = self._by_peer(transfers, matrices)
        self._all_to_all_(shards, parts, transfers[0].shard)
        return matrices

    def scatter_(self, transfers: Sequence[Transfer], matrices: Sequence[Tensor]) -> None:
        shards, parts = self._by_peer(transfers, matrices)
        self._all_to_all_(parts, shards, transfers[0].shard)

    def _by_peer(
        self, transfers: Sequence[Transfer], matrices: Sequence[Tensor]
    ) -> tuple[list[list[Tensor]], list[list[Tensor]]]:
        """Return, for each rank, this rank's shards of its matrices, and its parts of this rank's matrices."""
        ranks = range(self._group.size)
        owned = list(zip((split for _, split, owner in transfers if owner == self.rank), matrices, strict=True))
        shards = [[shard for shard, _, owner in transfers if owner == rank] for rank in ranks]
        return shards, [[split.shard(matrix, rank) for split, matrix in owned] for rank in ranks]

    def _all_to_all_(self, sources: list[list[Tensor]], targets: list[list[Tensor]], like: Tensor) -> None:
        """Send each rank its sources in one message, and fill its targets from its message."""
        group = self._group
        group.use_device(like.device)
        sizes = [sum(map(torch.numel, tensors)) for tensors in (*sources, *targets)]
        memory = self._scratch.take(like, max(1, sum(sizes)) * like.itemsize).view(like.dtype)
        messages = memory[: sum(sizes)].split(sizes)
        sends = dict(enumerate(messages[: group.size]))
        receives = dict(enumerate(messages[group.size :]))
        for rank, message in sends.items():
            for part, source in _parts(message, sources[rank]):
                part.copy_(source)
        del receives[self.rank]
        own = sends.pop(self.rank)
        self._send_and_receive(sends, dict(receives), like.device)
        for rank, message in (receives | {self.rank: own}).items():
            for part, target in _parts(message, targets[rank]):
                target.copy_(part)

    def _send_and_receive(self, sends: dict[int, Tensor], receives: dict[int, Tensor], device: torch.device) -> None:
        group = self._group
        meter = self._meter
        if group.has_host_connections:
            places = {group.local_ranks.index(peer): peer for peer in group.local_peers}
            local_sends = {place: sends.pop(peer) for place, peer in places.items()}
            local_receives = {place: receives.pop(peer) for place, peer in places.items()}
            with meter.inside_host():
                send_and_receive(group.host_messages(device), local_sends, local_receives)
        with meter.blocking(), meter.waiting():
            traffic = send_and_receive(group.weights, sends, receives)
        meter.costs.traffic.include(traffic)
        # A lower bound, because what DTensor would send depends on the shapes and on the version of torch.
        meter.costs.other_plain_bytes += sum(traffic.sent.values())


def _parts(message: Tensor, tensors: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Pair each tensor with its place in a flat message."""
    parts = message.split_with_sizes([tensor.numel() for tensor in tensors])
    return [(part.view(tensor.shape), tensor) for part, tensor in zip(parts, tensors, strict=True)]
