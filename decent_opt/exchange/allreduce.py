"""The all-reduce of a model's replicas, as the engines call it: blocking, queued or in the background.

An engine adds the buckets of a backward pass, and then finishes them. This class checks that all ranks have the same
layout, and passes each bucket to the model's present method:

    allreduce    quantizes it                                                           `allreduce/quantized.py`
    sparse       lets it wait for `finish`, and sends low-rank factors and a slice      `sparse/fresh_and_late.py`
    blocks       samples m/n blocks of it                                               `sparsification/allreduce.py`

Every integration thus has all three, and a run can change to the method of its checkpoint while it is attached to a
model. Each method gets only what is new in a gradient that was averaged before (`running_sums.py`). On a long link,
the messages of several buckets travel together (`collectives/transfers.py`).
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from numbers import Integral
from typing import TYPE_CHECKING, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt._private_api import ALLREDUCE
from decent_opt.allreduce.quantized import QuantizedReduction
from decent_opt.collectives.flatten import buckets_of, flattened
from decent_opt.collectives.gradient_access import expecting_access
from decent_opt.collectives.scratch import Scratch
from decent_opt.collectives.transfers import Steps, TransferQueue, together
from decent_opt.communication import Traffic, Transport, agreement
from decent_opt.communication.background import Background
from decent_opt.communication.survey import measure_round_trip, survey
from decent_opt.communication.transfer_sizes import bytes_in_flight, transfer_bytes
from decent_opt.communication.transport import send_and_receive
from decent_opt.communication.two_levels import connect_two_levels
from decent_opt.communication.warm_up import connect_sends
from decent_opt.compression import hadamard
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.method import ResolvedMethod
from decent_opt.errors import ConfigError
from decent_opt.exchange.running_sums import Difference, Earlier, RunningSums
from decent_opt.exchange.state import ExchangeState
from decent_opt.monitoring import Monitor

if TYPE_CHECKING:
    from decent_opt.sparse.fresh_and_late import FreshAndLate, Schedule
    from decent_opt.sparse.method import Sparse
    from decent_opt.sparsification.allreduce import BlockAllReduce, BufferBlocks


logger = logging.getLogger(__name__)

BUCKET_BYTES = 25_000_000


class _Bucket(NamedTuple):
    """A flat buffer of gradients, and what the ranks have agreed on for it.

    Attributes:
        keys: The parameter of each matrix.
        earlier: The means of earlier exchanges that the gradients include.
        schedule: That of `sparse`, if it is the method.
    """

    buffer: Tensor
    matrices: tuple[Matrix, ...]
    keys: Sequence[Hashable]
    earlier: list[Earlier]
    schedule: Schedule | None


class QuantizedAllReduce:
    """Averages gradients over the workers. Construction and the methods that average are collective.

    Args:
        transport: The connection to the other workers. With `intra_node`, to this rank's counterparts on other hosts.
        bits: The bits per element: 2, 3 or 4.
        intra_node: The connection to the ranks of this host, if they are to be averaged exactly first.
        monitor: Receives one record per `end_step`.
        bucket_bytes: Bounds the scratch memory. One exchange covers at most this many elements, so that its two
            messages together take about this many bytes.
        state: That of a model without replicas, if this object only represents it to the user.

    Attributes:
        state: The method and the records, which the model's sharded collectives share.
        running_sums: Keeps the earlier means that the script's gradients still include.
        closes_transports: Whether `close` closes the transports, which it must not if they serve others too.
        on_close: Functions that release the model's other connections.
        timer: Times the exchanges where the host does not wait for them, as with NCCL. A caller that averages on a
            side stream of its own wraps the wait for that stream in `timer.span("exposed")`.

    Raises:
        ConfigError, Disagreement: On every rank, if `bits` is invalid or differs between ranks.
    """

    def __init__(
        self,
        transport: Transport,
        bits: int = 4,
        *,
        intra_node: Transport | None = None,
        monitor: Monitor | None = None,
        bucket_bytes: int = BUCKET_BYTES,
        state: ExchangeState | None = None,
    ) -> None:
        self.transport = transport
        self.intra_node = intra_node if intra_node is not None and intra_node.size > 1 else None
        self.bucket_bytes = bucket_bytes
        for level in self.levels:
            with agreement(level) as fingerprint:
                fingerprint.update(_checked_options(bits, bucket_bytes))
        if state is None:
            state = ExchangeState(int(bits), monitor=monitor)
            state.has_replicas = self.size > 1
            state.connect(survey(transport, self.intra_node))
        self.state = state
        self.monitor = self.state.monitor
        self.meter = self.state.meter
        self.timer = self.meter.timer
        self.running_sums = RunningSums(self.levels)
        self.closes_transports = True
        self.on_close: list[Callable[[], None]] = []
        self._background = Background(transport)
        self._scratch = Scratch()
        state.make_blocks = partial(_make_blocks, transport, self.intra_node, self._scratch)
        self._indices: dict[Hashable, int] = {}
        self._check_layout = lru_cache(maxsize=4096)(self._compare_layout)
        self._quantized = QuantizedReduction(transport, self.intra_node, self.meter, self._scratch, bucket_bytes)
        self._devices: set[torch.device] = set()
        self._peers = [peer for peer in range(transport.size) if peer != transport.rank]
        self._queue = TransferQueue(lambda: transport, self.meter, self._measure_bytes_in_flight())
        self._delayed: FreshAndLate | None = None  # which has taken the latest bucket that waits
        self._deferred: Tensor | None = None  # the latest buffer that `start` has left unfinished

    @classmethod
    def connect(
        cls,
        process_group: dist.ProcessGroup | None = None,
        bits: int = 4,
        *,
        host_size: int | str | None = "auto",
        timeout: float | None = None,
        monitor: Monitor | None = None,
        bucket_bytes: int = BUCKET_BYTES,
    ) -> QuantizedAllReduce:
        """Connect the ranks of a process group. See `connect_two_levels` for `host_size` and `timeout`."""
        options = partial(_checked_options, bits, bucket_bytes)
        transport, intra_node = connect_two_levels(process_group, host_size, timeout, options)
        return cls(transport, bits, intra_node=intra_node, monitor=monitor, bucket_bytes=bucket_bytes)

    @classmethod
    def from_config(
        cls,
        config: DecentConfig,
        ranks: dist.ProcessGroup | tuple[Transport, Transport | None] | None = None,
        monitor: Monitor | None = None,
        host_size: int | str | None = None,
        buffers: BufferBlocks | None = None,
    ) -> QuantizedAllReduce:
        """Create the all-reduce that the options describe.

        Args:
            ranks: A process group, whose hosts are then detected, or the transports across hosts and inside this one.
            host_size: Replaces that option, for a group that has only some ranks of each host.
            buffers: Makes m/n blocks sample from whole buffers.
        """
        if not isinstance(ranks, tuple):
            options = partial(method_fingerprint, config)
            ranks = connect_two_levels(ranks, host_size or config.host_size, config.timeout, options)
        allreduce = cls(
            ranks[0], config.bits, intra_node=ranks[1], monitor=monitor, bucket_bytes=bytes_of_buckets(config)
        )
        allreduce.state.buffer_blocks = buffers
        allreduce.monitor.report.configure(config)
        allreduce.state.configure(config)
        return allreduce

    def resume_with(self, method: ResolvedMethod) -> None:
        """Change to the method of a checkpoint. All ranks must do so between the same two steps."""
        self.state.resume_with(method)

    def index(self, parameters: Iterable[Hashable]) -> list[int]:
        """Return the indices by which m/n blocks know these parameters. Pass all of a model's first, in its order."""
        return [self._indices.setdefault(parameter, len(self._indices)) for parameter in parameters]

    @property
    def bits(self) -> int:
        """The bits per element."""
        return self.state.bits

    @property
    def blocks(self) -> BlockAllReduce | None:
        """The exchange and the state of m/n blocks, or None if gradients are quantized."""
        return self.state.blocks

    @property
    def method(self) -> str:
        """The method and its rate, as in the records."""
        return self.state.method

    @property
    def step(self) -> int:
        """The number of calls of `end_step`. It only labels the records."""
        return self.state.step

    @step.setter
    def step(self, step: int) -> None:
        self.state.step = step

    @property
    def size(self) -> int:
        """The number of ranks whose gradients are averaged."""
        return self.transport.size * (1 if self.intra_node is None else self.intra_node.size)

    @property
    def combines(self) -> bool:
        """Whether buckets share their transfers, because the link is long or `sparse` may slice them."""
        may_slice = self._sparse is not None and self._sparse.config.slices > 1
        return may_slice or (self._queue.in_flight > 0 and self.blocks is None)

    @property
    def is_busy(self) -> bool:
        """Whether a reduction waits for `finish`. The answer is the same on all ranks."""
        return self._queue.is_busy or (self._delayed is not None and self._delayed.is_busy)

    # -- a bucket's way ------------------------------------------------------------------------------------------

    def _bucket(
        self,
        buffer: Tensor,
        matrices: Sequence[Matrix],
        keys: Sequence[Hashable],
        sums: tuple[Sequence[Hashable], Sequence[Matrix], float] | None,
    ) -> _Bucket:
        """Take the votes for a bucket. Collective, and in program order.

        Args:
            sums: If the buffer holds whole `.grad`s and no new gradients: their tensors, their places and their factor.
        """
        earlier = []
        if sums is not None and self.transport.size > 1 and not (self.state.lossless and self._sparse is None):
            tensors, places, factor = sums
            spans = (slice(place.offset, place.offset + place.numel) for place in places)
            earlier = self.running_sums.take(tensors, spans, factor)
        return _Bucket(buffer.detach(), tuple(matrices), keys, earlier, self._schedule(keys, bool(earlier)))

    def _add(
        self, bucket: _Bucket, is_queued: bool, then: Callable[[], object] | None = None, copied_bytes: int = 0
    ) -> None:
        """Begin a bucket's reduction. `TransferQueue.then` documents the last two arguments."""
        buffer, matrices, keys, earlier, schedule = bucket
        self._check_layout(matrices, buffer.dtype, buffer.device)
        self.meter.costs.has_gradients = True
        difference = Difference(buffer, earlier, self._exact_mean, self.size)
        is_waiting = False
        if self.blocks is not None:
            self._queue.add(difference.subtract(), 0, buffer.device)
            self._queue.finish()
            self._average_blocks(self.blocks, buffer, matrices, keys)
            difference.add()
        else:
            bits = None if self.state.is_exact else self.bits
            parts = self._quantized.partitions(matrices, self.bits, buffer.dtype, buffer.device)
            self.meter.costs.gradient_bytes += sum(part.numel for part in parts) * buffer.itemsize
            if schedule is not None and self._sparse is not None:
                is_waiting = self._offer(self._sparse, bucket, schedule)
                bits = schedule.whole_bits
            if earlier:
                steps = difference.around(self._reduction(buffer, matrices, bits))
                self._queue.add(steps, len(buffer) * self.bits // 8, buffer.device)
            elif not is_waiting:
                self._quantize(buffer, matrices, bits, is_queued)
        if then is not None:
            (self._delayed if is_waiting and self._delayed is not None else self._queue).then(then, copied_bytes)

    def _finish(self) -> None:
        if self._delayed is not None:
            self._delayed.finish()
        self._queue.finish()

    def _offer(self, sparse: Sparse, bucket: _Bucket, schedule: Schedule) -> bool:
        """Return whether `sparse` takes a bucket. It never delays a running sum."""
        from decent_opt.sparse.fresh_and_late import Replicas  # The default method never loads it.

        sparse.count(bucket.buffer, bucket.matrices)
        self._delayed = sparse.delayed_of(Replicas(self._reduction, self._queue, self.transport, self.size, self.meter))
        self._delayed.free_link()
        keys = [None if key in sparse.dense_keys else key for key in bucket.keys]
        matrices = list(zip(keys, bucket.matrices, strict=True))
        return not bucket.earlier and self._delayed.add(bucket.buffer, matrices, schedule)

    def _quantize(self, buffer: Tensor, matrices: tuple[Matrix, ...], bits: int | None, is_queued: bool) -> None:
        """Run the default method, at once unless it `is_queued`."""
        is_exact = bits is None
        for part in self._quantized.partitions(matrices, bits or self.bits, buffer.dtype, buffer.device):
            if is_queued:
                numel = max(span.stop - span.start for span in part.spans)
                nbytes = numel * buffer.itemsize if bits is None else numel * bits // 8
                self._queue.add(self._quantized.steps(buffer, part, is_exact, _new_bytes), nbytes, buffer.device)
            else:
                for sends, receives in self._quantized.steps(buffer, part, is_exact, self._scratch.take):
                    self.meter.send_and_receive(self.transport, dict(sends), dict(receives))
            self.meter.costs.message_bytes += 0 if is_exact else part.layout.nbytes

    def _exact_mean(self, vector: Tensor) -> Steps:
        return self._reduction(vector, [Matrix(0, 1, len(vector))], None)

    def _reduction(self, buffer: Tensor, matrices: Sequence[Matrix], bits: int | None) -> Steps:
        parts = self._quantized.partitions(tuple(matrices), bits or self.bits, buffer.dtype, buffer.device)
        return together(self._quantized.steps(buffer, part, bits is None, _new_bytes) for part in parts)

    def _average_blocks(
        self, blocks: BlockAllReduce, buffer: Tensor, matrices: Sequence[Matrix], parameters: Sequence[Hashable]
    ) -> None:
        gradients = [buffer.narrow(0, matrix.offset, matrix.numel) for matrix in matrices]
        by_index = dict(zip(self.index(parameters), gradients, strict=True))
        ends = [0, *(matrix.offset + matrix.numel for matrix in matrices)]
        has_gaps = ends != [*(matrix.offset for matrix in matrices), len(buffer)]
        with self.timer.span("transfer"):
            self.meter.costs.traffic.include(blocks.average_(by_index, None if has_gaps else buffer))
        self.meter.costs.gradient_bytes += (
            sum(gradient.nbytes for gradient in gradients) * self.transport.size // self.size
        )

    # -- entry points --------------------------------------------------------------------------------------------

    @untraced
    def average_(self, tensors: Sequence[Tensor], parameters: Sequence[Hashable] = ()) -> None:
        """Replace each tensor with its mean over the workers. COO tensors are averaged exactly.

        Args:
            parameters: The parameter of each gradient. Here and below, only m/n blocks and `sparse` need them.
        """
        self.average_groups_([(tensors, parameters)])

    @torch.no_grad()
    def average_groups_(self, groups: Sequence[tuple[Sequence[Tensor], Sequence[Hashable]]]) -> None:
        """Run `average_` for several pairs of its arguments, which on a long link share their transfers."""
        if self.size == 1:
            return
        with self._blocking():
            for tensors, parameters in groups:
                parameter_of = dict(zip(tensors, parameters or range(len(tensors)), strict=True))
                for members in buckets_of([t for t in tensors if not t.is_sparse], self.bucket_bytes):
                    buffer, matrices, copy_back = flattened(members)
                    keys = [parameter_of[tensor] for tensor in members]
                    bucket = self._bucket(buffer, matrices, keys, (keys, matrices, 1.0))
                    self._add(bucket, self.combines, copy_back, buffer.nbytes)
                    if self._queue.in_flight == 0:
                        self._queue.send_if_due()
                for tensor in tensors:
                    if tensor.is_sparse:
                        self._average_coo(tensor)
            self._finish()

    @untraced
    def average_flat_(
        self,
        buffer: Tensor,
        matrices: Sequence[Matrix],
        parameters: Sequence[Hashable] = (),
        accumulator: tuple[Tensor, float] | None = None,
    ) -> None:
        """Replace the matrices in a contiguous one-dimensional buffer with their means over the workers.

        Gaps between the matrices must be padding, because they may be averaged inside a host.

        Args:
            accumulator: If the buffer has no new gradient but the whole `.grad` of a tensor times a factor, those two.
        """
        if self.size > 1:
            with self._blocking():
                sums = None if accumulator is None else (accumulator[:1], [Matrix(0, 1, len(buffer))], accumulator[1])
                self._add(self._bucket(buffer, matrices, parameters, sums), self.combines)
                self._finish()

    @untraced
    def skip_buffer(self) -> None:
        """Stand in for `average_flat_` if this rank's shard is empty, because `sparse` may ask all shards to vote."""
        if self.size > 1:
            self._schedule((), False)

    @untraced
    def enqueue_(
        self,
        buffer: Tensor,
        matrices: Sequence[Matrix],
        parameters: Sequence[Hashable],
        then: Callable[[], object],
        is_copy: bool = False,
    ) -> None:
        """Begin `average_flat_`. This call, a later one or `finish`, on one stream, completes it and calls `then`."""
        with self._blocking():
            self._add(self._bucket(buffer, matrices, parameters, None), True, then, buffer.nbytes if is_copy else 0)
            self._queue.send_if_due()

    @untraced
    def finish(self) -> None:
        """Complete what `enqueue_` has begun."""
        with self._blocking():
            self._finish()

    @untraced
    def start(
        self, buffer: Tensor, matrices: Sequence[Matrix], parameters: Sequence[Hashable] = (), may_defer: bool = False
    ) -> torch.futures.Future[Tensor]:
        """Run `average_flat_` in the background, after those started earlier. The future's value is the buffer.

        Args:
            may_defer: Whether the future may stay incomplete until `wait`, so that later buffers can share a transfer.
        """
        is_deferred = may_defer and self.combines
        if self._deferred is not None and self._deferred.device != buffer.device:
            self._finish_deferred()
        self._deferred = buffer if is_deferred else None
        bucket = self._bucket(buffer, matrices, parameters, (parameters, matrices, 1.0))
        average = partial(self._add, bucket, self.combines)
        send = self._queue.send_if_due if is_deferred else self._finish

        def exchange() -> None:
            average()
            send()

        return self._background.run(exchange, buffer, finishes=not is_deferred)

    def fills_transfer(self, waiting: int, total: int, remaining: int) -> bool:
        """Return whether enough of a pass's buckets wait for `average_groups_`. The arguments count their elements."""
        if self._sparse is not None and self._sparse.period > 1:
            return False
        size = self.bits / 8 * self.transport.size / self.size
        return waiting * size >= transfer_bytes(self._queue.in_flight, total * size, remaining * size)

    def wait(self) -> None:
        """Wait for everything that was started. With NCCL, only the current stream waits.

        Raises:
            PeerLost: If a peer did not answer in time.
        """
        with self.meter.blocking():
            self._finish_deferred()
            self._background.wait()

    def end_step(self) -> None:
        """Emit a record of the traffic between workers since the last call. Traffic inside a host is not counted."""
        self.wait()
        costs = self.meter.costs
        if self.running_sums.has_accumulated:
            self.monitor.report.count_accumulation()
        self.running_sums.end_exchange()
        self.state.end_step()
        if self.step == 1 and self.transport.rank == 0 and costs.message_bytes >= costs.gradient_bytes > 0:
            logger.warning(
                "The quantized all-reduce saves no traffic for this model, because vectors and tiny matrices are not "
                "quantized: %d bytes of gradients take %d bytes. Use %s.",
                costs.gradient_bytes,
                costs.message_bytes,
                self.monitor.report.info.baseline,
            )

    def use_device(self, device: torch.device) -> None:
        """Make all connections for tensors on this device. The first call is collective."""
        if device not in self._devices:
            self._devices.add(device)
            for level in self.levels:
                connect_sends(level, device)

    def check_same(self, values: Mapping[str, str]) -> None:
        """Raise `Disagreement` on every rank unless all ranks make this call, with the same named values."""
        for level in self.levels:
            with agreement(level) as fingerprint:
                fingerprint.update(values)

    def on_any_rank(self, flag: bool) -> bool:
        """Return the logical OR over the ranks, in one round trip between hosts. No reduction may be unfinished."""
        with self._blocking():
            for level in self.levels:
                flags = torch.full((level.size, 1), flag, dtype=torch.uint8, device="cpu")
                receives = {peer: flags[peer] for peer in range(level.size) if peer != level.rank}
                send_and_receive(level, dict.fromkeys(receives, flags[level.rank]), receives)
                flag = bool(flags.any())
        return flag

    def check_collective_access(self) -> None:
        """Raise unless all ranks access their gradients at this point."""
        for level in self.levels:
            with expecting_access(level), agreement(level) as fingerprint:
                fingerprint["the next action of decent-opt"] = "completing gradients"

    def close(self) -> None:
        """Print the run's summary, and release the thread, the scratch memory and the transports."""
        self.monitor.report.finish()
        self._background.close()
        self._queue.clear()
        self._delayed = None
        self._scratch.clear()
        self._indices.clear()
        self.running_sums.clear()
        if self.state.sparse is not None:
            self.state.sparse.close()
        if self.closes_transports:
            for level in self.levels:
                level.close()
        while self.on_close:
            self.on_close.pop()()

    # -- helpers -------------------------------------------------------------------------------------------------

    @property
    def levels(self) -> list[Transport]:
        """The transports that, one after the other, reach all ranks."""
        return [self.transport] if self.intra_node is None else [self.intra_node, self.transport]

    @property
    def _sparse(self) -> Sparse | None:
        return self.state.sparse if self.transport.size > 1 else None

    def _measure_bytes_in_flight(self) -> float:
        if not self._peers:
            return 0.0
        seconds = measure_round_trip(self.transport, self._peers)
        if self.intra_node is not None:  # The transfers also decide the order of the host's collectives.
            seconds = min(self.intra_node.gather(seconds))
        return bytes_in_flight(seconds, self.size // self.transport.size)

    def _finish_deferred(self) -> None:
        if self._deferred is not None:
            self._background.run(self._finish, self._deferred)
            self._deferred = None

    def _schedule(self, keys: Sequence[Hashable], are_sums: bool) -> Schedule | None:
        if self._sparse is None:
            return None
        return self._sparse.schedule(keys, self.levels, lambda: self.state.is_exact, are_sums)

    def _compare_layout(self, matrices: tuple[Matrix, ...], dtype: torch.dtype, device: torch.device) -> None:
        """Check that all ranks have this layout and the same method. Called once per layout."""
        for level in self.levels:
            with agreement(level) as fingerprint:
                fingerprint["method"] = self.method
                fingerprint["gradients to average"] = _describe(matrices, dtype)
        self.use_device(device)
        self.meter.time_on(device, self.transport)

    def _average_coo(self, tensor: Tensor) -> None:
        for level in self.levels:
            # A copy, because ranks that are threads would otherwise see this rank overwrite the tensor.
            parts = level.gather(tensor.coalesce().to("cpu", copy=True))
            tensor.copy_(sum(parts[1:], parts[0]).coalesce() / level.size)
        sizes = [part.indices().nbytes + part.values().nbytes for part in parts]
        sent = dict.fromkeys(self._peers, sizes[self.transport.rank])
        self.meter.costs.traffic.include(Traffic(sent, {peer: sizes[peer] for peer in self._peers}))
        self.meter.costs.other_plain_bytes += sum(sent.values())

    @contextmanager
    def _blocking(self) -> Iterator[None]:
        self.wait()  # all ranks must send their messages in the same order
        with self.meter.blocking():
            yield


def method_fingerprint(config: DecentConfig) -> dict[str, str]:
    """Return the options of a method that averages gradients, to compare between ranks."""
    names = ("algorithm", "bits", "lossless", "tau", "estimator", "seed", "warmup_steps", "weight_share", "bucket_mb")
    return {name: str(getattr(config, name)) for name in names}


def _new_bytes(like: Tensor, nbytes: int) -> Tensor:
    return like.new_empty(nbytes, dtype=torch.uint8)


def _make_blocks(
    transport: Transport,
    intra_node: Transport | None,
    scratch: Scratch,
    config: DecentConfig,
    buffers: BufferBlocks | None,
) -> BlockAllReduce:
    from decent_opt.sparsification.allreduce import BlockAllReduce  # The default method never loads it.

    return BlockAllReduce(config, transport, intra_node, scratch, buffers)


def _checked_options(bits: object, bucket_bytes: int) -> dict[str, str]:
    """Validate the options, and return them as a fingerprint to compare between ranks."""
    ALLREDUCE.check()
    if not isinstance(bits, Integral) or int(bits) not in hadamard.BITS:
        raise ConfigError(f"bits must be 2, 3 or 4, got {bits!r}")
    return {"bits": str(bits), "bucket size": f"{bucket_bytes} bytes"}


def _describe(matrices: Sequence[Matrix], dtype: torch.dtype) -> str:
    digest = hashlib.sha256(repr(matrices).encode()).hexdigest()[:8]
    numel = sum(matrix.numel for matrix in matrices)
    return f"{len(matrices)} tensors with {numel} elements of {dtype} (hash of the shapes: {digest})"
