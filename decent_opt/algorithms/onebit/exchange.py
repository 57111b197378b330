"""The arithmetic and the messages of 1-bit sync, bucket by bucket. `algorithm.py` has the steps of the method.

The pending correction b - q_k is not stored as a tensor. It is decoded from the round's two messages when it is
applied, or when the state is saved.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.algorithms.onebit import second_moment_sync, whole_moments
from decent_opt.algorithms.onebit.correction import MomentumCorrection, correct_
from decent_opt.algorithms.onebit.second_moment import SecondMomentEstimator
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.compressed_allreduce import CompressedAllReduce, ReducerSettings
from decent_opt.buckets.delta import BackgroundRound, DeltaCodec, Term, encoded_bytes, record_norms
from decent_opt.buckets.host_copy import HostCopy, release_pinned_memory, to_host, wait_for_copies
from decent_opt.buckets.message import address, flag_idle, flag_jump, seal, stamp
from decent_opt.buckets.stats import RoundStats
from decent_opt.buckets.transfer import HostBuffers, Transfer
from decent_opt.communication import Transport
from decent_opt.communication.hosts import HostTransport
from decent_opt.communication.message_thread import MessageThread
from decent_opt.compression import PHILOX, Sign
from decent_opt.monitoring.ranges import phase


@dataclass(frozen=True)
class RoundPlan:
    """The settings of one round. They are fixed on the training thread, so the message thread can read them safely.

    Attributes:
        round: the round's number.
        pass_index: how often the round's buckets have been exchanged before.
        draws: the generator of random compressors, see `compression.Key`.
        idle: the ids of the buckets in which this worker had a parameter without a gradient.
        jumped: a boolean that tells whether this worker's weights have jumped (`weight_jumps.py`); None for False.
    """

    round: int = -1
    pass_index: int = 0
    reducer: ReducerSettings = ReducerSettings()  # noqa: RUF009 (it is immutable)
    draws: str = PHILOX
    idle: Set[int] = frozenset()
    jumped: HostCopy | None = None


class OneBitExchange:
    """Encodes, reduces and applies the messages of one worker.

    Args:
        transport: the transport to the other workers.
        seed: the seed of random compressors, the same on all ranks.
        second_moment: if given, parts of Adam's second moment travel in a trailer of each message.

    Attributes:
        all_reduce: holds the residuals of the buckets that this worker reduces.
        pending: the last round's pending correction by bucket, as the messages that it consists of. If the buckets
            have changed since, it is not applied. It then stays in x_k - C, and is part of the next message.
        received_moments: (bucket, sent trailer, received trailer) of the last round, for `average_second_moments`.
            Trailers with whole second moments are in host memory.
    """

    def __init__(self, transport: Transport, seed: int, second_moment: SecondMomentEstimator | None) -> None:
        self.transport = transport
        self._second_moment = second_moment
        self._codec = DeltaCodec(transport.rank, seed)
        self.all_reduce = CompressedAllReduce(transport, self._codec.key, whole_moments.encode_mean)
        self.pending: dict[object, list[Term]] = {}
        self.received_moments: list[tuple[BucketState, Tensor, Tensor]] = []
        self._thread = getattr(transport, "message_thread", None) or MessageThread()
        self._background = BackgroundRound()
        self._plan = RoundPlan()
        self._stats = RoundStats()
        self._sent: list[Transfer] = []
        self._host_buffers = HostBuffers()
        self._had_long_trailers = False

    @property
    def in_flight(self) -> int | None:
        """The number of the round that was sent and not yet received, or None."""
        return self._plan.round if self._sent or self._background.is_running else None

    def clear(self) -> None:
        """Drop the pending correction, the reducer's state and the received second moments."""
        self.pending = {}
        self.received_moments = []
        self.all_reduce.clear()

    # -- step 1: apply the pending correction --------------------------------------------------------------------

    def apply_correction(
        self, states: Sequence[BucketState], zero_slack: float, momentum: MomentumCorrection | None = None
    ) -> bool:
        """Apply x_k <- x_k + b - q_k, and the momentum correction if one is given.

        A correction that was restored from a saved state is taken from `state.corrections`.

        Args:
            zero_slack: the tolerance for elements that must stay 0, see `buckets/fused_ops.py`.

        Returns:
            False if the parameters are not finite. Only the fused CPU kernel detects this.
        """
        pending = [self.pending.get(bucket_identity(state), []) for state in states]
        return correct_(self._codec, states, pending, zero_slack, momentum)

    def cancel_correction(self, states: Sequence[BucketState], condition: Tensor) -> None:
        """Zero the pending correction of sign-compressed buckets if a boolean scalar is true, without a host sync."""
        if condition.is_cpu and not condition:
            return
        keep = condition.logical_not()
        for state in states:
            if isinstance(state.compressor, Sign):  # other compressors may not decode zero bytes as zeros
                messages = {id(term.message): term.message for term in self.pending.get(bucket_identity(state), [])}
                for tensor in (*map(state.encoded, messages.values()), *state.corrections):
                    tensor.mul_(keep.to(tensor.device))

    def add_pending(self, state: BucketState, total: list[Tensor]) -> None:
        """Add the bucket's pending correction, if it has one, to `total`."""
        if terms := self.pending.get(bucket_identity(state)):
            self._codec.accumulate(state, total, terms)

    # -- step 2: encode ------------------------------------------------------------------------------------------

    def send(self, states: Sequence[BucketState], plan: RoundPlan) -> RoundStats:
        """Encode q_k = Q(x_k - C) of each bucket. `receive` completes the returned statistics.

        On an accelerator this only queues the work, and each bucket's download behind it.
        """
        self._plan = plan
        self._stats = RoundStats()
        self.pending = {}  # its messages are about to be overwritten
        self._codec.begin_round(states, plan.round, plan.draws)
        scratch: dict[torch.device, Tensor] = {}
        norms = []
        for index, state in enumerate(states):
            message, host_message, mean = self._buffers(index, state)
            began = time.perf_counter()
            with phase("encode"):
                stamp(message, plan.round, self.transport.rank)
                self._encode_trailer(state, message, host_message, scratch)
                norms.append(self._codec.encode(state, message))
            self._stats.encode_seconds += time.perf_counter() - began
            download = HostCopy(message, None if mean is None else host_message[: len(message)])
            self._sent.append(Transfer(state, message, host_message, download, mean))
        record_norms(self._stats, norms)
        return self._stats

    def _buffers(self, index: int, state: BucketState) -> tuple[Tensor, Tensor, Tensor | None]:
        """Return `message`, `host_message` and `mean` for the `Transfer` of the round's bucket with this index."""
        trailer_bytes = self._trailer_bytes(state)
        if state.bucket.device.type == "cpu":
            (message,) = self._codec.buffers(state, 1, trailer_bytes)
            return message, message, None
        # The device's buffers have the same size in every pass, including those that send whole second moments.
        usual_span = slice(0, -(-state.bucket.numel // second_moment_sync.EVERY))
        room = 0 if self._second_moment is None else second_moment_sync.nbytes(usual_span)
        message, mean = self._codec.buffers(state, 2, room)
        without_trailer = len(message) - room
        host_message = self._host_buffers.get(index, without_trailer + trailer_bytes, message.device)
        length = len(host_message) if trailer_bytes <= room else without_trailer
        return message[:length], host_message, mean[:length]

    def _encode_trailer(
        self, state: BucketState, message: Tensor, host_message: Tensor, scratch: dict[torch.device, Tensor]
    ) -> None:
        """Encode the bucket's second moments. A trailer that is too long for `message` passes through `scratch`."""
        if self._second_moment is None or not (nbytes := self._trailer_bytes(state)):
            return
        if len(message) == len(host_message):
            self._second_moment.encode(state, self._plan.pass_index, message[-nbytes:])
            return
        if len(scratch.get(message.device, ())) < nbytes:
            scratch[message.device] = message.new_empty(nbytes)
        trailer = scratch[message.device][:nbytes]
        self._second_moment.encode(state, self._plan.pass_index, trailer)
        to_host(trailer, host_message[-nbytes:])  # on the training stream, so before the next bucket overwrites it

    def send_in_thread(self, states: Sequence[BucketState], plan: RoundPlan, disturbed: Callable[[], bool]) -> None:
        """Run steps 2 to 4 on the message thread. The parameters must not change until `wait_until_read` returns.

        Args:
            disturbed: returns whether the program has replaced the parameters nevertheless, for example to evaluate
                other weights. The worker then sends q_k = 0, so its update stays in x_k - C for the next round.
        """

        def send() -> None:
            self.send(states, plan)
            if disturbed():
                for sent in self._sent:
                    sent.state.encoded(sent.message).zero_()
                    seal(sent.message)

        self._plan = plan
        self._background.start(self._thread, self._reduce, send)

    def wait_until_read(self) -> None:
        """Wait until the message thread has finished reading the parameters."""
        self._background.wait_until_read()

    # -- steps 3 and 4: reduce, and update the global model ------------------------------------------------------

    def receive_in_thread(self) -> None:
        """Start step 3 on the message thread, unless it is running. For buckets on the CPU, step 4 follows there."""
        if self._sent and not self._background.is_running:
            self._background.start(self._thread, self._reduce)

    def receive(self) -> RoundStats:
        """Complete steps 3 and 4, and return the statistics of the round."""
        if self._background.is_running:
            waited = self._background.join()  # first: the thread may still replace the statistics
            self._stats.limit_wait(waited)
        else:
            self._reduce()
        for device in {transfer.message.device for transfer in self._sent}:
            wait_for_copies(device)
        for transfer in self._sent:
            if not transfer.message.is_cpu:
                self._update_global_model(transfer)
            if self._trailer_bytes(transfer.state):
                self.received_moments.append((transfer.state, *transfer.trailers()))
        self._release_long_trailers()
        self._sent = []
        if self._stats.error is not None:
            self._stats.spread = self._stats.error.sqrt().float()
            if self._plan.round == 0:
                self._stats.identical = (self._stats.error > 0) & self.all_reduce.identical
        return self._stats

    def _release_long_trailers(self) -> None:
        """Release the pinned memory of whole second moments, one round after the last that has sent them."""
        has_long_trailers = any(transfer.trailer_is_on_host for transfer in self._sent)
        if self._had_long_trailers and not has_long_trailers:
            release_pinned_memory()
        self._had_long_trailers = has_long_trailers

    def _reduce(self) -> None:
        """Run the all-reduce, and update the global model of the buckets on the CPU."""
        plan = self._plan
        messages = self._completed_messages(self._has_jumped(plan))
        with phase("wait"):
            traffic = self.all_reduce.exchange(self._sent, messages, plan.round, plan.reducer)
        self._stats.count(traffic)
        self._stats.empty_from += self.all_reduce.empty_from

        began = time.perf_counter()
        for transfer in self._sent:
            if transfer.message.is_cpu:
                with phase("decode"):
                    self._update_global_model(transfer)
        self._stats.decode_seconds += time.perf_counter() - began

    def _completed_messages(self, jumped: bool) -> Iterator[Tensor]:
        """Yield each message as soon as it is in host memory, with its header completed."""
        for transfer in self._sent:
            transfer.download.read()
            message = transfer.host_message
            if not transfer.message.is_cpu:
                address(message, self._plan.round, self.transport.rank)
            if transfer.state.bucket_id in self._plan.idle:
                flag_idle(message)
            if jumped:
                flag_jump(message)
            yield message

    def _has_jumped(self, plan: RoundPlan) -> bool:
        """Return whether this worker's weights have jumped. The ranks of a host must send the same answer."""
        jumped = plan.jumped is not None and bool(plan.jumped.read())
        if isinstance(self.transport, HostTransport):
            return self.transport.any_on_host(jumped, plan.round)
        return jumped

    def _update_global_model(self, transfer: Transfer) -> None:
        """Apply C <- C + b, and note the pending correction b - q_k."""
        state = transfer.state
        message = transfer.message
        mean = transfer.mean
        assert mean is not None
        me = self.transport.rank
        if self._plan.reducer.is_direct(self.transport.size):
            # `mean` is the other worker's q_j, and b = rate (q_j + q_k) / 2. Rank order keeps C bit-identical on both.
            half = self._plan.reducer.rate / 2
            b = sorted([Term(me, message, half), Term(1 - me, mean, half)], key=lambda term: term.sender)
        else:
            b = [Term(self.transport.size, mean, 1.0)]
        self._codec.accumulate(state, state.copies, b)
        self.pending[bucket_identity(state)] = [*b, Term(me, message, -1.0)]

    # -- second moments ------------------------------------------------------------------------------------------

    def average_second_moments(self, pass_index: int, steps_since: int, direct: bool) -> None:
        """Apply `received_moments` to the optimizer, before the next round overwrites their buffers.

        Args:
            steps_since: the number of steps since they were sent.
            direct: whether each trailer holds the other worker's values rather than the mean.
        """
        received = self.received_moments
        self.received_moments = []
        if self._second_moment is None:
            return
        for state, *trailers in received:
            first = second_moment_sync.span(pass_index, state.bucket.numel).start
            for run, payloads in whole_moments.pieces(trailers, len(trailers[0]), state.bucket.device):
                sent, answer = map(second_moment_sync.decode, payloads)
                mean = answer.lerp_(sent, 0.5) if direct else answer
                self._second_moment.receive(state, slice(first + run.start, first + run.stop), sent, mean, steps_since)

    def relative_message_size(self, states: Sequence[BucketState]) -> float:
        """Return the last round's message size relative to later rounds. Early ones carry whole second moments."""
        if self._second_moment is None or not states:
            return 1.0
        differences = sum(map(encoded_bytes, states))
        usual_trailers = sum(state.bucket.numel for state in states) / second_moment_sync.EVERY
        return (differences + sum(map(self._trailer_bytes, states))) / (differences + usual_trailers)

    def _trailer_bytes(self, state: BucketState) -> int:
        if self._second_moment is None:
            return 0
        return second_moment_sync.nbytes(second_moment_sync.span(self._plan.pass_index, state.bucket.numel))


def bucket_identity(state: BucketState) -> object:
    """Return a key that lasts while a bucket has the same elements. Parameters may move in memory; C does not."""
    return state.bucket_id, tuple(copy.data_ptr() for copy in state.copies), state.layout
