"""The reduce-scatter of gradients: exact inside a host and over micro-batches, and quantized once between hosts.

    1. the ranks of a host sum each shard exactly, on its owner or on the owner's counterpart
    2. counterparts hold their sums, and add those of later micro-batches
    3. in the last micro-batch they send them to the owners, quantized
    4. each owner adds what it receives to its own host's sum, which is never quantized

The owner's own part is returned in every micro-batch, and the framework accumulates it as usual. While anything is
held, the framework's gradient is incomplete, so its adapter must send the rest before anyone reads it.

Host h sends to host h + 1, then to h + 2, and so on. Every link is thus busy in both directions, and the staging memory
does not grow with the number of hosts.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.algorithms.sharded.group import ShardGroup
from decent_opt.algorithms.sharded.memory import MemoryPool
from decent_opt.algorithms.sharded.messages import Batch, plan
from decent_opt.communication.transport import send_and_receive


class Gradient(NamedTuple):
    """One parameter's gradient on this rank.

    Attributes:
        key: Identifies the parameter across micro-batches. It need not agree between ranks.
        shards: For each rank, the flat part that it owns. They are consecutive parts of a tensor of this `shape`.
        accumulation_dtype: The dtype in which the framework sums micro-batches.
    """

    key: Hashable
    shape: Sequence[int]
    shards: Sequence[Tensor]
    accumulation_dtype: torch.dtype


class _Layout(NamedTuple):
    """What is kept of a `Gradient` after its tensors are freed."""

    key: Hashable
    shape: tuple[int, ...]
    sizes: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device


class _Posted(NamedTuple):
    """Gradients that are on their way: this rank's batch of each round, with its messages in host memory."""

    layouts: list[_Layout]
    rounds: list[tuple[Batch, list[Tensor]]]


class QuantizedReduceScatter:
    """The reduce-scatter over one group, and its held gradients. All work is ordered on the current stream.

    Args:
        allreduce: Provides the number of bits, which a checkpoint may change, and the meter.
    """

    def __init__(self, group: ShardGroup, memory: MemoryPool, allreduce: QuantizedAllReduce) -> None:
        self._group = group
        self._memory = memory
        self._allreduce = allreduce
        self._meter = allreduce.meter
        self._held: dict[Hashable, _Layout] = {}  # in the same order on all ranks
        self._has_room: dict[Hashable, bool] = {}  # on all ranks
        self._buffers: dict[tuple[Hashable, int, int], Tensor] = {}  # by key, owner and offset
        self._posted: list[_Posted] = []

    @property
    def is_holding(self) -> bool:
        """Whether any gradient is incomplete. The answer is the same on all ranks."""
        return bool(self._held or self._posted)

    def holds(self, key: Hashable) -> bool:
        """Return whether this gradient is incomplete."""
        return key in self._held

    @torch.no_grad()
    def reduce_(self, gradients: Sequence[Gradient], scale: float, hold: bool, is_extra: bool = False) -> None:
        """Replace this rank's shard of each gradient with `scale` times its sum over the ranks. Collective.

        Args:
            gradients: At least one, and all of one dtype.
            hold: Whether to leave out the other hosts' parts. They are added in the next call that does not hold.
                If some rank lacks the memory, they are sent at once.
            is_extra: Whether this call only completes held gradients, so that the plain job would not make it.
        """
        group = self._group
        layouts = [_layout_of(gradient) for gradient in gradients]
        group.use_device(layouts[0].device)
        rounds = self._plan(layouts)
        hold = hold and self._reserve(gradients, rounds)
        for batches in rounds:
            total = self._sum_inside_host(gradients, batches, group.host, scale)[group.rank]
            for target, source in self._host_pairs():
                sums = self._sum_inside_host(gradients, batches, target, scale)
                self._add_held_(sums, layouts, batches)
                if hold:
                    self._hold(sums, layouts, batches)
                else:
                    total += self._exchange(sums, batches, source, total)
            own = batches[group.rank]
            if own.pieces:
                torch._foreach_copy_(_values(gradients, own, group.rank), total.split(own.sizes))
        if hold:
            self._held |= {layout.key: layout for layout in layouts}
        else:
            self.drop(layout.key for layout in layouts)
        self._meter.costs.has_gradients = True
        if not is_extra:
            nbytes = sum(sum(layout.sizes) * layout.dtype.itemsize for layout in layouts)
            self._meter.costs.other_plain_bytes += nbytes * (group.size - 1) // (group.size * len(group.local_ranks))

    @torch.no_grad()
    def post_held(self, keys: Iterable[Hashable]) -> None:
        """Start sending what is held for these gradients of one dtype. `send_held` completes them. Collective."""
        group = self._group
        layouts = [self._held[key] for key in keys if key in self._held]
        if not layouts:
            return
        outbox = group.outbox
        device = layouts[0].device
        rounds = []
        for batches in self._plan(layouts):
            own = batches[group.rank]
            received = []
            for target, source in self._host_pairs():
                if own.pieces:
                    received.append(
                        torch.empty(own.nbytes, dtype=torch.uint8, device="cpu", pin_memory=device.type == "cuda")
                    )
                    outbox.receive(group.counterpart_on(source), received[-1])
                for owner, values in self._held_sums(layouts, batches, target).items():
                    if len(values):
                        message = values.new_empty(batches[owner].nbytes, dtype=torch.uint8)
                        with self._meter.encoding():
                            batches[owner].encode(values, message, sender=group.host)
                        outbox.send(owner, message)
            rounds.append((own, received))
        self._posted.append(_Posted(layouts, rounds))
        self.drop(layout.key for layout in layouts)

    def send_held(self) -> Iterator[tuple[Any, Tensor]]:
        """Send all that is held, and yield each key with the part that this rank's shard has lacked. Collective."""
        if self._posted:
            with self._meter.blocking(), self._meter.waiting():
                self._meter.costs.traffic.include(self._group.outbox.wait())
        while self._posted:
            posted = self._posted.pop(0)
            yield from self._whole_shards(posted.layouts, self._decode_posted(posted))
        for dtype in dict.fromkeys(layout.dtype for layout in self._held.values()):
            layouts = [layout for layout in self._held.values() if layout.dtype == dtype]
            yield from self._whole_shards(layouts, self._receive_held(layouts))
        self.drop()

    def drop(self, keys: Iterable[Hashable] | None = None) -> None:
        """Forget what is held for these gradients, or for all. Every rank must do the same."""
        for key in list(self._held) if keys is None else keys:
            self._held.pop(key, None)

    def clear(self) -> None:
        """Release the memory of a model whose training has ended."""
        self._held.clear()
        self._posted.clear()
        self._has_room.clear()
        self._buffers.clear()

    def _whole_shards(
        self, layouts: Sequence[_Layout], rounds: Iterable[tuple[Batch, Tensor]]
    ) -> Iterator[tuple[Hashable, Tensor]]:
        """Unpack this rank's batches, and yield each gradient's shard as soon as it is complete."""
        parts: dict[int, list[Tensor]] = {}
        for own, total in rounds:
            for piece, values in sorted(zip(own.pieces, total.split(own.sizes), strict=True), key=lambda pair: pair[0]):
                layout = layouts[piece.gradient]
                parts.setdefault(piece.gradient, []).append(values)
                if piece.matrix.offset + len(values) == layout.sizes[self._group.rank]:
                    yield layout.key, torch.cat(parts.pop(piece.gradient))

    def _receive_held(self, layouts: Sequence[_Layout]) -> Iterator[tuple[Batch, Tensor]]:
        """Run steps 3 and 4 alone."""
        for batches in self._plan(layouts):
            own = batches[self._group.rank]
            total = torch.zeros(own.numel, dtype=own.sum_dtype, device=layouts[0].device)
            for target, source in self._host_pairs():
                total += self._exchange(self._held_sums(layouts, batches, target), batches, source, total)
            yield own, total

    def _decode_posted(self, posted: _Posted) -> Iterator[tuple[Batch, Tensor]]:
        for own, messages in posted.rounds:
            total = torch.zeros(own.numel, dtype=own.sum_dtype, device=posted.layouts[0].device)
            with self._meter.decoding():
                for message in messages:
                    total += own.decode(message.to(total.device, non_blocking=True))
            yield own, total

    def _held_sums(self, layouts: Sequence[_Layout], batches: Sequence[Batch], host: int) -> dict[int, Tensor]:
        """Return what this rank holds for the owners on `host`."""
        rank = self._group.rank
        owners = [turn[rank] for turn in self._group.turns(host) if rank in turn]
        zeros = partial(torch.zeros, dtype=batches[0].sum_dtype, device=layouts[0].device)
        sums = {owner: zeros(batches[owner].numel) for owner in owners}
        self._add_held_(sums, layouts, batches)
        return sums

    def _sum_inside_host(
        self, gradients: Sequence[Gradient], batches: Sequence[Batch], host: int, scale: float
    ) -> dict[int, Tensor]:
        """Return this host's sums for the owners on `host` that this rank represents."""
        group = self._group
        sums = {}
        for turn in group.turns(host):
            numel = batches[turn[group.rank]].numel if group.rank in turn else 0
            peers = [peer for peer in turn if peer != group.rank]
            sizes = [len(group.local_ranks) * numel, *(batches[turn[peer]].numel for peer in peers)]
            incoming, *outgoing = group.staging(gradients[0].shards[0], sizes)
            terms = incoming.view(len(group.local_ranks), numel)
            receives = dict(zip(group.local_ranks, terms, strict=True))
            sends = dict(zip(peers, outgoing, strict=True))
            for rank, packed in {**sends, group.rank: receives.pop(group.rank)}.items():
                if len(packed):
                    torch.cat(_values(gradients, batches[turn[rank]], turn[rank]), out=packed)
            send_and_receive(group.gradients, sends, receives)
            if group.rank in turn:
                total = terms[0].to(batches[0].sum_dtype, copy=True)
                for term in terms[1:]:  # in rank order, so that the rounding does not depend on the batch
                    total += term
                sums[turn[group.rank]] = total.mul_(scale)
        return sums

    def _exchange(self, sums: Mapping[int, Tensor], batches: Sequence[Batch], source: int, like: Tensor) -> Tensor:
        """Send the sums to their owners, and return the sum that the host `source` has for this rank."""
        group = self._group
        sizes = [batches[owner].nbytes for owner in (group.rank, *sums)]
        received, *outgoing = group.staging(like.new_empty(0, dtype=torch.uint8), sizes)
        messages = dict(zip(sums, outgoing, strict=True))
        with self._meter.encoding():
            for owner, message in messages.items():
                batches[owner].encode(sums[owner], message, sender=group.host)
        with self._meter.blocking():
            self._meter.send_and_receive(group.gradients, messages, {group.counterpart_on(source): received})
        with self._meter.decoding():
            return batches[group.rank].decode(received)

    def _add_held_(self, sums: Mapping[int, Tensor], layouts: Sequence[_Layout], batches: Sequence[Batch]) -> None:
        for name, values in _named_pieces(sums, layouts, batches):
            if name[0] in self._held:
                values.add_(self._buffers[name].to(values.device, non_blocking=True))

    def _hold(self, sums: Mapping[int, Tensor], layouts: Sequence[_Layout], batches: Sequence[Batch]) -> None:
        for name, values in _named_pieces(sums, layouts, batches):
            self._buffers[name].copy_(values, non_blocking=True)

    def _reserve(self, gradients: Sequence[Gradient], rounds: Sequence[Sequence[Batch]]) -> bool:
        """Return whether all ranks can hold these gradients. The first call for a gradient is collective."""
        if new := {gradient.key for gradient in gradients} - self._has_room.keys():
            has_room = all(self._group.control.gather(self._allocate(new, gradients, rounds)))
            self._has_room |= dict.fromkeys(new, has_room)
        return all(self._has_room[gradient.key] for gradient in gradients)

    def _allocate(self, keys: set[Hashable], gradients: Sequence[Gradient], rounds: Sequence[Sequence[Batch]]) -> bool:
        for owner in self._group.represented:
            for index, matrix in (piece for batches in rounds for piece in batches[owner].pieces):
                key, _, shards, dtype = gradients[index]
                if key in keys:
                    if (buffer := self._memory.allocate(matrix.numel, dtype, shards[0].device)) is None:
                        return False
                    self._buffers[key, owner, matrix.offset] = buffer
        return True

    def _host_pairs(self) -> list[tuple[int, int]]:
        """Return the host to send to and the host to receive from, for each exchange of a round."""
        host = self._group.host
        hosts = len(self._group.hosts)
        return [((host + shift) % hosts, (host - shift) % hosts) for shift in range(1, hosts)]

    def _plan(self, layouts: Sequence[_Layout]) -> list[list[Batch]]:
        bits = None if self._allreduce.lossless else self._allreduce.bits
        return plan(tuple((layout.shape, layout.sizes) for layout in layouts), bits, layouts[0].dtype)


def _layout_of(gradient: Gradient) -> _Layout:
    first = gradient.shards[0]
    sizes = tuple(shard.numel() for shard in gradient.shards)
    return _Layout(gradient.key, tuple(gradient.shape), sizes, first.dtype, first.device)


def _values(gradients: Sequence[Gradient], batch: Batch, owner: int) -> list[Tensor]:
    return [piece.of(gradients[piece.gradient].shards[owner]) for piece in batch.pieces]


def _named_pieces(
    sums: Mapping[int, Tensor], layouts: Sequence[_Layout], batches: Sequence[Batch]
) -> Iterator[tuple[tuple[Hashable, int, int], Tensor]]:
    """Yield each piece of the packed sums, with the name of the buffer that holds it."""
    for owner, packed in sums.items():
        for piece, values in zip(batches[owner].pieces, packed.split(batches[owner].sizes), strict=True):
            yield (layouts[piece.gradient].key, owner, piece.matrix.offset), values
