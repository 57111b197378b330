"""Average the gradients of a Horovod optimizer in buckets, on a thread that overlaps with the backward pass.

Each step has three parts:

1. With the first gradient, the ranks all-reduce some flags, such as whether they take part and need to connect.
2. In the first step, and after the workers of an elastic run have changed, they wait for all gradients and connect.
   Gradients become ready in different orders on different ranks, so all form their buckets from the order of rank 0.
3. A bucket is averaged as soon as its gradients are ready and all earlier buckets are done.

A rank that has called `hvd.join` takes part in all-reduces only, with zeros. The first flag then tells the others, and
they average the step's gradients with Horovod's own all-reduce.
"""

from __future__ import annotations

from collections import deque
from concurrent.futures import Future, wait
from contextlib import nullcontext
from functools import partial

import torch
from torch import Tensor

from decent_opt.collectives.buckets import buckets_of
from decent_opt.collectives.scratch import batched
from decent_opt.communication import agreement
from decent_opt.communication.message_thread import MessageThread
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.errors import PeerLost
from decent_opt.exchange.allreduce import QuantizedAllReduce, method_fingerprint
from decent_opt.integrations._internal.horovod.hosts import split_by_host
from decent_opt.integrations._internal.horovod.in_flight import patch_interruptions
from decent_opt.integrations._internal.horovod.transport import HorovodTransport, ProcessSet, hvd
from decent_opt.integrations._internal.horovod.unnamed import start_naming, stop_naming
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.replica.fingerprint import describe
from decent_opt.sparse.method import Sparse, wait_for_all_slices

TIMEOUT = 1800.0  # Seconds. Horovod itself waits without a limit.


class Reducer:
    """Averages named gradients in place. In every step, call `add` for each parameter and then `finish_step`.

    Args:
        parameters: The parameters by name.
        process_set: The processes that average their gradients.
        config: The options of a method that averages gradients.
        monitor: Receives one record per step.

    Attributes:
        sparse: The state of `sparse`, if that is the method. It outlasts the connections.
        counts_steps: False if an attachment counts them.
    """

    counts_steps = True

    def __init__(
        self, parameters: dict[str, Tensor], process_set: ProcessSet, config: DecentConfig, monitor: Monitor
    ) -> None:
        self.parameters = dict(sorted(parameters.items()))
        self._names = list(parameters)  # in the optimizer's order
        self.process_set = process_set
        self.config = config
        # With m/n blocks, the ranks of a host may make different calls, which `Subgroup` cannot carry.
        self.host_size: int | str = 1 if config.has_random_blocks else config.host_size or "auto"
        self.timeout = config.timeout or TIMEOUT
        self.monitor = monitor
        self.bucket_bytes = bytes_of_buckets(config)
        self.sparse = Sparse(config) if config.has_schedule else None
        if config.slices > 1:
            patch_interruptions()
        self._thread = MessageThread()
        self._futures: list[Future[None]] = []
        self._steps = 0
        # The connection, which lasts until the workers change.
        self._allreduce: QuantizedAllReduce | None = None
        self._connection: HorovodTransport | None = None
        self._buckets: list[list[str]] = []
        # The step in progress, which belongs to the thread until all futures are done.
        self._name = ""
        self._ready: dict[str, Tensor | None] = {}
        self._remaining: deque[list[str]] = deque()
        self._has_joined_rank = False
        self._exact_bytes = 0
        self._has_failed = False

    def add(self, name: str, gradient: Tensor | None) -> None:
        """Hand over a complete gradient, or None if all ranks exchange it in another way. This does not block."""
        if not self._futures:
            # A new worker of an elastic run has created fewer reducers than the others, so numbers would not match.
            self._name = start_naming(self, f"quantized.{self.process_set.process_set_id}.{min(self.parameters)}")
        # The thread queues its kernels behind those that compute the gradient.
        stream = torch.cuda.current_stream(gradient.device) if gradient is not None and gradient.is_cuda else None
        self._futures.append(self._thread(partial(self._run, name, gradient, stream)))

    def finish_step(self) -> None:
        """Wait until all gradients are averaged, and emit the step's record. Further calls do nothing.

        Raises:
            hvd.HorovodInternalError: If an operation of Horovod failed.
            PeerLost: If a rank did not take part in time.
            ConfigError, Disagreement: On every rank, if the configuration is invalid or differs between ranks.
        """
        if not self._futures:
            return
        try:
            for future in self._futures:
                future.result()
        except PeerLost as error:
            if isinstance(error.__cause__, hvd.HorovodInternalError):
                raise error.__cause__ from None  # `hvd.elastic.run` recovers only from this exception.
            if self._steps == 0:
                raise PeerLost(
                    f"{error}. Check that every rank uses decent-opt.", rank=error.rank, round=error.round
                ) from error
            raise
        finally:
            stop_naming(self)
        self._emit_record()
        self._futures.clear()
        self._ready.clear()

    def discard_step(self) -> None:
        """Forget the step in progress, if there is one. The ranks then connect again in the next step."""
        if not self._futures:
            return
        wait(self._futures)
        stop_naming(self)
        self._futures.clear()
        self._ready.clear()
        self._has_failed = False
        self._disconnect()

    def _run(self, name: str, gradient: Tensor | None, stream: torch.cuda.Stream | None) -> None:
        if self._has_failed:  # The ranks are out of step, so every further operation would wait for the timeout.
            return
        try:
            with nullcontext() if stream is None else torch.cuda.stream(stream):
                self._advance(name, gradient)
        except BaseException:
            self._has_failed = True
            raise

    def _advance(self, name: str, gradient: Tensor | None) -> None:
        """Take a gradient, and do whatever the step was waiting for."""
        if not self._ready:
            self._begin_step()
        self._ready[name] = gradient
        is_last = len(self._ready) == len(self.parameters)
        if self._has_joined_rank:
            if is_last:
                self._exact_bytes = self._transport().average_(self._gradients(list(self.parameters)))
            return
        if self._allreduce is None:
            if not is_last:
                return
            self._allreduce = self._connect()
        while self._remaining and all(member in self._ready for member in self._remaining[0]):
            names = [name for name in self._remaining.popleft() if self._ready[name] is not None]
            keys = [self.parameters[name] for name in names]
            for bucket in buckets_of(self._gradients(names), keys, self.bucket_bytes, self._allreduce.combines):
                self._allreduce.add(bucket)
        if is_last:
            self._allreduce.finish()

    def _begin_step(self) -> None:
        wait_for_all_slices()  # Those of another reducer may travel under this step's name.
        transport = self._transport()
        must_connect = self._allreduce is None
        if self._connection is not None:
            self._connection.name = self._name
            must_connect |= (self._connection.rank, self._connection.size) != (transport.rank, transport.size)
        # A joined rank contributes its zeros on one device, so the flags must be where the gradients are.
        device = next(iter(self.parameters.values())).device
        has_no_sums = self._allreduce is None or not self._allreduce.running_sums.has_any()
        flags = torch.tensor([True, must_connect, has_no_sums], dtype=torch.float32, device=device)
        transport.average_([flags])
        share_present, share_connecting, share_without_sums = flags.tolist()
        # A GPU divides by multiplying with the reciprocal, so n / n may be less than 1.
        self._has_joined_rank = round(share_present * transport.size) < transport.size
        # A joined rank's step counter falls behind, so all ranks restart `sparse` in the next step that they share.
        if share_connecting > 0 or (self._has_joined_rank and self.sparse is not None):
            self._disconnect()
        if self._allreduce is not None:
            self._allreduce.running_sums.are_on_all_ranks = share_without_sums == 0
        self._remaining = deque(self._buckets)

    def _connect(self) -> QuantizedAllReduce:
        """Compare the ranks' settings, form the buckets, and return the all-reduce. This is a collective."""
        transport = self._transport()
        with agreement(transport) as fingerprint:
            fingerprint["host_size"] = repr(self.host_size)
            fingerprint["bucket_bytes"] = repr(self.bucket_bytes)
            fingerprint.update(method_fingerprint(self.config))
            fingerprint.update(describe(self.parameters))
        order = transport.gather(list(self._ready) if transport.rank == 0 else [])[0]
        self._buckets = list(batched(order, lambda name: self.parameters[name].nbytes, self.bucket_bytes))
        self._remaining = deque(self._buckets)
        self._connection = transport
        allreduce = QuantizedAllReduce.from_config(self.config, split_by_host(transport, self.host_size), self.monitor)
        if self.config.has_random_blocks:  # so that it draws the same blocks as the other engines
            allreduce.index(self.parameters[name] for name in transport.gather(self._names)[0])
        if self.sparse is not None:
            self.sparse.reconnect(max(transport.gather(self._steps)))
            allreduce.state.sparse = self.sparse
        allreduce.running_sums.are_on_all_ranks = False
        if not self.counts_steps:
            allreduce.state.steps.follow_engine()
        return allreduce

    def _disconnect(self) -> None:
        if self._allreduce is not None:
            self._allreduce.running_sums.clear()
        self._allreduce = None

    def _transport(self) -> HorovodTransport:
        return HorovodTransport(self.process_set, self.timeout, name=self._name)

    def _gradients(self, names: list[str]) -> list[Tensor]:
        return [gradient for name in names if (gradient := self._ready[name]) is not None]

    def _emit_record(self) -> None:
        if self._has_joined_rank:
            traffic = {-1: self._exact_bytes}
            self.monitor.emit(RoundRecord("gradient", self._steps + 1, -1, traffic, traffic, self._exact_bytes))
        else:
            assert self._allreduce is not None
            self._allreduce.step = self._steps
            self._allreduce.end_step()
        self._steps += 1
