"""The all-reduce of a model's replicas, as the engines call it.

An adapter calls `add` for each bucket of a backward pass, and then `finish`. `average_` makes both calls for a list of
tensors, and `start` makes them in the background. This class checks that all ranks have the same layout, and passes
each bucket to the `Reducer` of the model's present method:

    allreduce    quantizes it                                                           `allreduce/reducer.py`
    sparse       lets it wait for `finish`, and sends low-rank factors and a slice      `sparse/reducer.py`
    blocks       samples m/n blocks of it                                               `sparsification/reducer.py`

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
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt._private_api import ALLREDUCE
from decent_opt.allreduce.quantized import QuantizedReduction
from decent_opt.allreduce.reducer import QuantizedReducer
from decent_opt.collectives.buckets import Bucket, Reducer, buckets_of
from decent_opt.collectives.gradient_access import expecting_access
from decent_opt.collectives.scratch import Scratch
from decent_opt.collectives.transfers import Steps, TransferQueue
from decent_opt.communication import Traffic, Transport, agreement
from decent_opt.communication.background import Background
from decent_opt.communication.survey import measure_round_trip, survey
from decent_opt.communication.transfer_sizes import bytes_in_flight
from decent_opt.communication.transport import send_and_receive
from decent_opt.communication.two_levels import connect_two_levels
from decent_opt.communication.warm_up import connect_sends
from decent_opt.compression import hadamard
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.method import ResolvedMethod
from decent_opt.errors import ConfigError
from decent_opt.exchange.running_sums import Difference, RunningSums
from decent_opt.exchange.state import ExchangeState
from decent_opt.monitoring import Monitor

if TYPE_CHECKING:
    from decent_opt.sparsification.allreduce import BlockAllReduce, BufferBlocks


logger = logging.getLogger(__name__)

BUCKET_BYTES = 25_000_000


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
        self._whole = QuantizedReducer(
            self._quantized, self._queue, transport, self.meter, self._scratch, partial(_bits_of, state)
        )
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
        return self._reducer.combines

    @property
    def is_busy(self) -> bool:
        """Whether a reduction waits for `finish`. The answer is the same on all ranks."""
        return self._reducer.is_busy

    # -- an exchange ---------------------------------------------------------------------------------------------

    @untraced
    def add(self, bucket: Bucket) -> None:
        """Begin to average a bucket. This call, a later one or `finish` completes it, all on one stream."""
        with self._blocking():
            self._prepare(bucket)()

    @untraced
    def finish(self) -> None:
        """Complete all buckets."""
        with self._blocking():
            self._reducer.finish()

    @untraced
    @torch.no_grad()
    def average_(self, tensors: Sequence[Tensor], parameters: Sequence[Hashable] = ()) -> None:
        """Replace each tensor with its mean over the workers. COO tensors are averaged exactly.

        Args:
            parameters: The parameter of each gradient. Only m/n blocks and `sparse` need them.
        """
        if self.size == 1:
            return
        keys = dict(zip(tensors, parameters or range(len(tensors)), strict=True))
        dense = [tensor for tensor in tensors if not tensor.is_sparse]
        with self._blocking():
            for bucket in buckets_of(dense, [keys[tensor] for tensor in dense], self.bucket_bytes):
                self._prepare(bucket)()
            self._reducer.finish()
            for tensor in tensors:
                if tensor.is_sparse:
                    self._average_coo(tensor)

    @untraced
    def start(self, bucket: Bucket) -> torch.futures.Future[Tensor]:
        """Run `add` and `finish` in the background, after earlier buckets. The future's value is the buffer.

        If the bucket `overlaps`, its future may stay incomplete until `wait`, so that later ones can share a transfer.
        """
        reducer = self._reducer
        buffer = bucket.buffer
        is_deferred = bucket.overlaps and reducer.combines
        if self._deferred is not None and self._deferred.device != buffer.device:
            self._finish_deferred()
        self._deferred = buffer if is_deferred else None
        add = self._prepare(bucket._replace(overlaps=is_deferred))

        def exchange() -> None:
            add()
            if not is_deferred:
                reducer.finish()

        return self._background.run(exchange, buffer, finishes=not is_deferred)

    def wait(self) -> None:
        """Wait for everything that was started. With NCCL, only the current stream waits.

        Raises:
            PeerLost: If a peer did not answer in time.
        """
        with self.meter.blocking():
            self._finish_deferred()
            self._background.wait()

    def end_exchange(self) -> None:
        """Let the method start what overlaps with the next step. All buckets must be complete."""
        if self.size > 1:
            self._reducer.end_exchange()

    def end_step(self) -> None:
        """Wait, end the exchange, and emit a record of the traffic between workers, without that inside a host."""
        self.wait()
        self.end_exchange()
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
    def _reducer(self) -> Reducer:
        """That of the present method. The default method loads neither of the others."""
        state = self.state
        if state.blocks is not None:
            from decent_opt.sparsification.reducer import BlockReducer

            return BlockReducer(state.blocks, self._queue, self.meter, self.index, self.size // self.transport.size)
        if state.sparse is not None and self.transport.size > 1:
            from decent_opt.sparse.fresh_and_late import Replicas
            from decent_opt.sparse.reducer import SlicingReducer

            replicas = Replicas(self._whole.steps, self._queue, self.transport, self.size, self.meter)
            return SlicingReducer(state.sparse, self._whole, replicas, self.levels, lambda: state.is_exact)
        return self._whole

    def _prepare(self, bucket: Bucket) -> Callable[[], None]:
        """Take a bucket's votes in program order, and return what begins its reduction."""
        bucket = bucket._replace(buffer=bucket.buffer.detach(), matrices=tuple(bucket.matrices))
        buffer = bucket.buffer
        around = None
        is_lossy = self.transport.size > 1 and not (self.state.lossless and self.state.sparse is None)
        if bucket.sums is not None and is_lossy and (earlier := self.running_sums.take(bucket.sums)):
            around = Difference(buffer, earlier, self._exact_mean, self.size).around
        reduce = self._reducer.prepare(bucket, around)

        def begin() -> None:
            if self.size > 1 and bucket.matrices:
                self._check_layout(bucket.matrices, buffer.dtype, buffer.device)
                self.meter.costs.has_gradients = True
                reduce()
            elif bucket.then is not None:
                bucket.then()

        return begin

    def _exact_mean(self, vector: Tensor) -> Steps:
        return self._whole.steps(vector, [Matrix(0, 1, len(vector))], None)

    def _measure_bytes_in_flight(self) -> float:
        if not self._peers:
            return 0.0
        seconds = measure_round_trip(self.transport, self._peers)
        if self.intra_node is not None:  # The transfers also decide the order of the host's collectives.
            seconds = min(self.intra_node.gather(seconds))
        return bytes_in_flight(seconds, self.size // self.transport.size)

    def _finish_deferred(self) -> None:
        if self._deferred is not None:
            self._background.run(self._reducer.finish, self._deferred)
            self._deferred = None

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


def _bits_of(state: ExchangeState) -> int | None:
    return None if state.is_exact else state.bits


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
