"""The reduce-scatter of gradients: exact inside a host, and quantized once between hosts.

    1. the ranks of a host sum each row, on its owner or on the owner's counterpart       `host.py`
    2. counterparts hold their sums, and add those of later micro-batches                 `held.py`
    3. in the last micro-batch they send them to the owners, quantized                    `schedule.py`, `messages.py`
    4. each owner adds what it receives to its own host's sum, which is never quantized

The owner's own part is returned in every micro-batch, and the framework accumulates it as usual. While anything is
held, the framework's gradient is incomplete, so its adapter must send the rest before anyone reads it.

With `sparse`, step 3 sends one slice of each matrix, and step 4 spreads it over the next steps (`sparse/carry.py`).

On a GPU, step 1, the copies of step 2 and the network each have a side stream, and the current one runs the codec. The
first message leaves once its host's rows are summed, and the next one is encoded while it travels. On a long link,
and for an engine that can take its results later, messages go through a queue instead (`collectives/transfers.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence, Set
from contextlib import nullcontext
from functools import partial
from itertools import groupby
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from decent_opt._pinned import host_empty
from decent_opt.allreduce.sharded.group import Operation, ShardGroup
from decent_opt.allreduce.sharded.held import HeldSums, Terms
from decent_opt.allreduce.sharded.host import stages
from decent_opt.allreduce.sharded.layout import BufferLayout, LayoutCache
from decent_opt.allreduce.sharded.messages import Batch
from decent_opt.allreduce.sharded.schedule import Schedule, Section
from decent_opt.collectives.memory import MemoryPool
from decent_opt.collectives.meter import Meter
from decent_opt.collectives.transfers import Steps, TransferQueue
from decent_opt.collectives.turns import WHOLE, Places, Turn
from decent_opt.communication import Transport
from decent_opt.communication.side_stream import SideWork
from decent_opt.communication.survey import measure_round_trip
from decent_opt.communication.transfer_sizes import bytes_in_flight

Messages = Iterable[tuple[Batch, Tensor]]


class Slicing(Protocol):
    """Selects the slices that are sent, and delays the others. `Sparse` implements it, and documents its members."""

    def reserve(
        self, gradients: Set[Hashable], sent: Places, own: Places, device: torch.device, levels: Sequence[Transport]
    ) -> None: ...
    def turn(self, keys: Iterable[Hashable]) -> Turn: ...
    def delay_(self, values: Tensor, places: Places, turn: Turn) -> None: ...
    def spread_(self, values: Tensor, places: Places, turn: Turn) -> None: ...


class Quantization(Protocol):
    """How gradients are sent now, which a checkpoint may change. `ExchangeState` implements and documents it."""

    lossless: bool
    meter: Meter

    @property
    def bits(self) -> int: ...

    @property
    def is_exact(self) -> bool: ...
    @property
    def sparse(self) -> Slicing | None: ...


class QuantizedReduceScatter:
    """The reduce-scatter over one group, and its held gradients. Construction is collective.

    Attributes:
        is_long_link: Whether it pays to combine transfers. The value is the same on all ranks.
    """

    def __init__(self, group: ShardGroup, memory: MemoryPool, state: Quantization) -> None:
        self._group = group
        self._state = state
        self._meter = state.meter
        self._device = torch.device("cpu")
        self._held = HeldSums(group, memory)
        self._posted: list[Messages] = []  # on their way into host memory
        self._schedules: WeakKeyDictionary[BufferLayout, dict[Hashable, Schedule]] = WeakKeyDictionary()
        self._packed_layouts = LayoutCache(BufferLayout.packed)
        round_trip = measure_round_trip(group.control, sorted({*group.counterparts, *group.represented}))
        in_flight = bytes_in_flight(round_trip, max(map(len, group.hosts)))
        self._queue = TransferQueue(lambda: group.gradients, self._meter, in_flight)
        self.is_long_link = in_flight > 0

    @property
    def is_holding(self) -> bool:
        """Whether any gradient is incomplete. The answer is the same on all ranks."""
        return bool(self._held.gradients or self._posted or self._queue.is_busy)

    def holds(self, key: Hashable) -> bool:
        """Return whether this gradient is incomplete."""
        return key in self._held.gradients

    @torch.no_grad()
    def reduce_(
        self,
        layout: BufferLayout,
        buffer: Tensor,
        output: Tensor,
        scale: float,
        hold: bool,
        is_extra: bool = False,
        then: Callable[[], object] | None = None,
        is_copy: bool = False,
    ) -> None:
        """Write `scale` times the sum of this rank's row over all ranks to `output`. Collective.

        Args:
            buffer: It is overwritten. `output` may be its row of this rank.
            hold: Whether to leave out the other hosts' parts. They are added in the next call that does not hold.
                They are sent at once if some rank lacks the memory, or after `held.MAX_MICRO_BATCHES`.
            is_extra: Whether this call only completes held gradients, so that the plain job would not make it.
            then: Lets a call that does not hold leave `output` incomplete. This call, a later one or `finish`, all on
                one stream, completes it and calls this function. Otherwise the current stream waits for all work.
            is_copy: Whether `output` takes extra memory until then, which the queue bounds.
        """
        group = self._group
        device = self._device = buffer.device
        group.use_device(device)
        schedule = self._schedule(layout, self._state.lossless)
        if (sparse := self._state.sparse) is not None:
            sent = (place for batch in schedule.outgoing for place in batch.places())
            own = (place for one in schedule.exchanges if one.incoming is not None for place in one.incoming.places())
            sparse.reserve(layout.by_key.keys(), sent, own, device, [group.control])
        hold = hold and self._held.can_hold(layout, schedule.outgoing, device, self._state.lossless)
        if buffer.dtype == torch.float16 and scale != 1:  # The sum could overflow where the mean does not.
            buffer.mul_(scale)
            scale = 1

        # 1.
        def sum_rows(hosts: Sequence[int]) -> None:
            if group.has_host_connections:
                with self._meter.inside_host():
                    group.host_gradients.reduce_scatter_(buffer, layout.bounds, *hosts)
            if group.host in hosts and scale == 1:
                output.copy_(layout.row(buffer, group.rank))
            elif group.host in hosts:
                torch.mul(layout.row(buffer, group.rank), scale, out=output)

        sums: dict[int, SideWork] = {}
        for hosts in stages((*group.other_hosts, group.host), buffer):
            sums |= dict.fromkeys(hosts, SideWork("sums inside the host", device, partial(sum_rows, hosts)))

        def terms(batch: Batch) -> tuple[Tensor, float]:
            sums[group.host_of[batch.owner]].wait()
            return layout.row(buffer, batch.owner)[batch.span], scale

        if hold:  # 2.
            self._held.add(layout, schedule.outgoing, terms, device)
        else:
            schedule = self._due_schedule(layout)
            if then is not None or (self.is_long_link and len(schedule.sections) > 1):
                self._enqueue(schedule.sections, terms, output, sums[group.host])
            else:
                totals = self._held.totals(schedule.outgoing, terms, device)
                self._add_(output, self._exchange(schedule, totals), sums[group.host])  # 3. and 4.
            self._held.drop(layout.by_key.keys())
        sums[group.host].wait()
        if then is None:
            self.finish()
        else:
            self._queue.then(then, layout.nbytes // group.size if is_copy else 0)
            with self._meter.blocking():
                self._queue.send_if_due()

        self._meter.costs.has_gradients = True
        if not is_extra:
            shares = group.size * len(group.local_ranks)
            self._meter.costs.other_plain_bytes += layout.nbytes * (group.size - 1) // shares

    @torch.no_grad()
    def finish(self) -> None:
        """Complete the outputs that `reduce_` has left incomplete. Collective."""
        with self._meter.blocking() if self._queue.is_busy else nullcontext():
            self._queue.finish()

    def on_any_rank(self, flag: bool) -> bool:
        """Return the logical OR over the group, in one round trip between hosts. Collective."""
        return any(total for (total,) in self._group.sum_by_host(Operation.REDUCTION, [int(flag)], 0))

    def check_collective_access(self) -> None:
        """Raise unless all ranks access their gradients at this point."""
        self._group.check_collective_access()

    @torch.no_grad()
    def post_held(self, keys: Iterable[Hashable]) -> None:
        """Start sending what is held for these gradients. `send_held` completes them. Collective."""
        for layout in self._layouts_of_held(keys):
            outbox = self._group.outbox  # Its first use needs all ranks, also those without a message.
            schedule = self._due_schedule(layout)
            totals = self._held.totals(schedule.outgoing, None, self._device)
            received = []
            for outgoing, sender, incoming, _ in schedule.exchanges:
                if incoming is not None:
                    message = host_empty([incoming.nbytes], torch.uint8, self._device)
                    outbox.receive(sender, message)
                    received.append((incoming, message))
                for batch in outgoing:
                    message = torch.empty(batch.nbytes, dtype=torch.uint8, device=self._device)
                    outbox.send(batch.owner, self._encode(batch, next(totals), message))
            self._posted.append(received)
            self._held.drop(layout.by_key.keys())

    def send_held(self) -> Iterator[tuple[Any, Tensor]]:
        """Send all that is held, and yield each key with the part that this rank's shard has lacked. Collective."""
        self.finish()
        if self._posted:
            with self._meter.blocking(), self._meter.waiting():
                self._meter.costs.traffic.include(self._group.outbox.wait())
        while self._posted:
            uploaded = ((batch, message.to(self._device, non_blocking=True)) for batch, message in self._posted.pop(0))
            yield from self._whole_shards(uploaded)
        for layout in self._layouts_of_held(self._held.gradients):
            schedule = self._due_schedule(layout)
            totals = self._held.totals(schedule.outgoing, None, self._device)
            yield from self._whole_shards(self._exchange(schedule, totals))
        self.drop()

    def drop(self, keys: Iterable[Hashable] | None = None) -> None:
        """Forget what is held for these gradients, or for all. Every rank must do the same."""
        self._held.drop(self._held.gradients.keys() if keys is None else keys)
        if keys is None and self._queue.is_busy:  # A backward pass has failed.
            self._queue.clear()

    def clear(self) -> None:
        """Release the memory of a model whose training has ended."""
        self._held.clear()
        self._posted.clear()
        self._queue.clear()
        self._schedules.clear()
        self._packed_layouts.clear()

    def _schedule(self, layout: BufferLayout, is_exact: bool, turn: Turn = WHOLE) -> Schedule:
        bits = None if is_exact else self._state.bits
        schedules = self._schedules.setdefault(layout, {})
        if (bits, turn) not in schedules:
            schedules[bits, turn] = Schedule(self._group, layout, bits, turn)
        return schedules[bits, turn]

    def _due_schedule(self, layout: BufferLayout) -> Schedule:
        """Return the schedule of what is sent now."""
        sparse = self._state.sparse
        return self._schedule(layout, self._state.is_exact, WHOLE if sparse is None else sparse.turn(layout.by_key))

    def _layouts_of_held(self, keys: Iterable[Hashable]) -> list[BufferLayout]:
        """Return one layout for each dtype."""
        held = [self._held.gradients[key] for key in keys if key in self._held.gradients]
        dtypes = dict.fromkeys(dtype for _, dtype in held)
        return [self._packed_layouts(tuple(one for one, its in held if its == dtype), dtype) for dtype in dtypes]

    def _enqueue(self, sections: Sequence[Section], terms: Terms, output: Tensor, own_sum: SideWork) -> None:
        """Queue steps 3 and 4. They keep only the messages and `output`, so the framework can free its buffer."""

        def new_message(batch: Batch) -> Tensor:
            return output.new_empty(batch.nbytes, dtype=torch.uint8)

        def steps(section: Section, sends: list[tuple[int, Tensor]]) -> Steps:
            messages = list(map(new_message, section.incoming))
            yield sends, [(section.sender, message) for message in messages]
            arrived.extend(zip(section.incoming, messages, strict=True))
            if self._state.sparse is None or section.sender == sections[-1].sender:  # The spread needs all senders.
                self._add_(output, sorted(arrived, key=lambda pair: pair[0].span.start), own_sum)
                arrived.clear()

        arrived: list[tuple[Batch, Tensor]] = []
        totals = self._held.totals([batch for section in sections for batch in section.outgoing], terms, self._device)
        for section in sections:
            sends = [(batch.owner, self._encode(batch, next(totals), new_message(batch))) for batch in section.outgoing]
            with self._meter.blocking():
                self._queue.add(steps(section, sends), section.nbytes, self._device)

    def _exchange(self, schedule: Schedule, totals: Iterator[Tensor]) -> Iterator[tuple[Batch, Tensor]]:
        """Send the totals to their owners, and yield each message for this rank, which is valid until the next."""
        slots = self._group.staging(self._device, [schedule.message_bytes] * 2)
        in_flight: deque[tuple[SideWork, Batch | None, Tensor]] = deque()
        for index, (outgoing, sender, incoming, spans) in enumerate(schedule.exchanges):
            received, *messages = [slots[index % 2][span] for span in spans]
            pairs = zip(outgoing, messages, strict=True)
            sends = {batch.owner: self._encode(batch, next(totals), message) for batch, message in pairs}
            transfer = SideWork("gradients between hosts", self._device, partial(self._send, sends, {sender: received}))
            in_flight.append((transfer, incoming, received))
            # One transfer stays in flight, so that the link works while the codec does.
            while len(in_flight) > (index + 1 < len(schedule.exchanges)):
                transfer, batch, message = in_flight.popleft()
                transfer.wait()
                if batch is not None:
                    yield batch, message

    def _send(self, sends: dict[int, Tensor], receives: dict[int, Tensor]) -> None:
        with self._meter.blocking():
            self._meter.send_and_receive(self._group.gradients, sends, receives)

    def _encode(self, batch: Batch, values: Tensor, message: Tensor) -> Tensor:
        with self._meter.encoding():
            if self._state.sparse is not None:
                self._state.sparse.delay_(values, batch.places(), batch.turn)
            batch.encode(values, message, sender=self._group.host)
        return message

    def _decode(self, batch: Batch, message: Tensor) -> Tensor:
        with self._meter.decoding():
            return batch.decode(message)

    def _add_(self, output: Tensor, messages: Messages, own_sum: SideWork) -> None:
        """Run step 4. With `sparse`, the messages of each batch must be consecutive."""
        decoded = ((batch, self._decode(batch, message)) for batch, message in messages)
        for batch, values in decoded if self._state.sparse is None else self._totals(messages):
            own_sum.wait()
            output[batch.span].add_(values)
            del values  # before the next message is decoded

    def _totals(self, messages: Messages) -> Iterator[tuple[Batch, Tensor]]:
        """Yield what the other hosts add to each batch in this exchange."""
        for _, received in groupby(messages, lambda pair: pair[0].pieces):  # The senders' turns may differ.
            decoded = ((batch, self._decode(batch, message)) for batch, message in received)
            batch, total = next(decoded)
            for _, values in decoded:
                total += values
                del values  # before the next message is decoded
            if self._state.sparse is not None:
                with self._meter.decoding():
                    self._state.sparse.spread_(total, batch.places(), batch.turn)
            yield batch, total

    def _whole_shards(self, messages: Messages) -> Iterator[tuple[Hashable, Tensor]]:
        """Yield each gradient's shard as soon as it is complete."""
        parts: list[Tensor] = []
        for batch, total in self._totals(messages):
            for gradient, matrix, start in batch.pieces:
                parts.append(total.narrow(0, start - batch.span.start, matrix.numel))
                if matrix.offset + matrix.numel == gradient.sizes[self._group.rank]:
                    yield gradient.key, _concatenated(parts)
                    parts = []


def _concatenated(parts: Sequence[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))
