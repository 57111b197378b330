"""Gather small objects in at most two round trips between hosts, however many ranks they have.

    1. the ranks of each host exchange their items
    2. the first ranks of all hosts exchange their hosts' items
    3. each of them passes the result on to the other ranks of its host

torch's `all_gather_object` sends two messages around a ring, and gloo takes a round trip for each of their steps.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

_Item = TypeVar("_Item")
# Sends a buffer to each peer in the first mapping, fills one from each peer in the second, and waits.
Exchange = Callable[[Mapping[int, bytearray], Mapping[int, bytearray]], None]

_LENGTH_BYTES = 8
_HEAD_BYTES = 1024  # A message of up to this size takes one round trip, because its receiver need not learn its length.


def gather_by_host(item: _Item, rank: int, hosts: Sequence[Sequence[int]], exchange: Exchange) -> list[_Item]:
    """Return the item of every rank, in rank order, given the ranks of each host. Collective."""
    first, *others = next(ranks for ranks in hosts if rank in ranks)
    local_peers = [peer for peer in (first, *others) if peer != rank]
    remote_peers = [ranks[0] for ranks in hosts if rank not in ranks]

    items = {rank: pickle.dumps(item)}
    items |= _swap(items, local_peers, local_peers, exchange)
    if remote_peers and rank == first:
        remote = _swap(items, remote_peers, remote_peers, exchange)
        _swap(remote, others, [], exchange)
        items |= remote
    elif remote_peers:
        items |= _swap({}, [], [first], exchange)
    return [pickle.loads(items[member]) for member in sorted(items)]


def _swap(
    items: Mapping[int, bytes], targets: Sequence[int], sources: Sequence[int], exchange: Exchange
) -> dict[int, bytes]:
    """Send the pickled items of some ranks to the targets, and return those that the sources send."""
    if not (targets or sources):
        return {}
    distinct = {data: data for data in items.values()}  # Most votes are equal, and pickle writes one object only once.
    body = pickle.dumps({rank: distinct[data] for rank, data in items.items()})
    message = bytearray((_LENGTH_BYTES + len(body)).to_bytes(_LENGTH_BYTES, "little") + body).ljust(_HEAD_BYTES, b"\0")

    heads = {peer: bytearray(_HEAD_BYTES) for peer in sources}
    exchange(dict.fromkeys(targets, message[:_HEAD_BYTES]), heads)
    lengths = {peer: int.from_bytes(head[:_LENGTH_BYTES], "little") for peer, head in heads.items()}
    tails = {peer: bytearray(length - _HEAD_BYTES) for peer, length in lengths.items() if length > _HEAD_BYTES}
    exchange(dict.fromkeys(targets if len(message) > _HEAD_BYTES else [], message[_HEAD_BYTES:]), tails)

    received: dict[int, bytes] = {}
    for peer, head in heads.items():
        received |= pickle.loads(head[_LENGTH_BYTES:] + tails.get(peer, b""))
    return received
