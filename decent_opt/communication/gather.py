"""Gather small objects in at most two round trips between hosts, however many ranks they have.

    1. the ranks of each host exchange their items
    2. the first ranks of all hosts exchange their hosts' items
    3. each of them passes the result on to the other ranks of its host

torch's `all_gather_object` sends two messages around a ring, and gloo takes a round trip for each of their steps.
It also runs whatever a peer has pickled, so the package never calls it: the functions below take its place.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from decent_opt.communication.objects import decode, encode

# Sends a buffer to each peer in the first mapping, fills one from each peer in the second, and waits.
Exchange = Callable[[Mapping[int, bytearray], Mapping[int, bytearray]], None]

_LENGTH_BYTES = 8
_HEAD_BYTES = 1024  # A message of up to this size takes one round trip, because its receiver need not learn its length.


def gather_by_host[Item](item: Item, rank: int, hosts: Sequence[Sequence[int]], exchange: Exchange) -> list[Item]:
    """Return the item of every rank, in rank order, given the ranks of each host. Collective."""
    first, *others = next(ranks for ranks in hosts if rank in ranks)
    local_peers = [peer for peer in (first, *others) if peer != rank]
    remote_peers = [ranks[0] for ranks in hosts if rank not in ranks]

    items = {rank: encode(item)}
    items |= _swap(items, local_peers, local_peers, exchange)
    if remote_peers and rank == first:
        remote = _swap(items, remote_peers, remote_peers, exchange)
        _swap(remote, others, [], exchange)
        items |= remote
    elif remote_peers:
        items |= _swap({}, [], [first], exchange)
    return [decode(items[member]) for member in sorted(items)]


def gather_in_group[Item](item: Item, group: dist.ProcessGroup | None = None) -> list[Item]:
    """Return the item of every rank of a process group for which there is no transport. Collective."""
    if not dist.is_initialized():
        return [item]
    data = torch.frombuffer(bytearray(encode(item)), dtype=torch.uint8).to(_device_of(group))
    lengths = [data.new_zeros(1, dtype=torch.int64) for _ in range(dist.get_world_size(group))]
    dist.all_gather(lengths, data.new_full((1,), len(data), dtype=torch.int64), group=group)
    longest = int(torch.cat(lengths).max())
    rows = [data.new_empty(longest) for _ in lengths]
    dist.all_gather(rows, torch.nn.functional.pad(data, (0, longest - len(data))), group=group)
    return [decode(row.cpu().numpy().tobytes()) for row in rows]


def broadcast_in_world[Item](item: Item, source: int) -> Item:
    """Return the item of one rank of the default process group. Collective."""
    data = torch.frombuffer(bytearray(encode(item)), dtype=torch.uint8).to(_device_of(None))
    length = data.new_full((1,), len(data), dtype=torch.int64)
    dist.broadcast(length, source)
    if dist.get_rank() != source:
        data = data.new_empty(int(length))
    dist.broadcast(data, source)
    received: Item = decode(data.cpu().numpy().tobytes())
    return received


def _device_of(group: dist.ProcessGroup | None) -> str:
    """Return the type of device on which a group carries objects: the CPU, unless it has no backend for it."""
    world: Any = dist.group.WORLD
    types: list[str] = [device.type for device in (world if group is None else group)._device_types]
    return "cpu" if "cpu" in types or not types else types[0]


def _swap(
    items: Mapping[int, bytes], targets: Sequence[int], sources: Sequence[int], exchange: Exchange
) -> dict[int, bytes]:
    """Send the encoded items of some ranks to the targets, and return those that the sources send."""
    if not (targets or sources):
        return {}
    distinct = {data: data for data in items.values()}  # Most votes are equal, and pickle writes one object only once.
    body = encode({rank: distinct[data] for rank, data in items.items()})
    message = bytearray((_LENGTH_BYTES + len(body)).to_bytes(_LENGTH_BYTES, "little") + body).ljust(_HEAD_BYTES, b"\0")

    heads = {peer: bytearray(_HEAD_BYTES) for peer in sources}
    exchange(dict.fromkeys(targets, message[:_HEAD_BYTES]), heads)
    lengths = {peer: int.from_bytes(head[:_LENGTH_BYTES], "little") for peer, head in heads.items()}
    tails = {peer: bytearray(length - _HEAD_BYTES) for peer, length in lengths.items() if length > _HEAD_BYTES}
    exchange(dict.fromkeys(targets if len(message) > _HEAD_BYTES else [], message[_HEAD_BYTES:]), tails)

    received: dict[int, bytes] = {}
    for peer, head in heads.items():
        received |= decode(head[_LENGTH_BYTES:] + tails.get(peer, b""))
    return received
