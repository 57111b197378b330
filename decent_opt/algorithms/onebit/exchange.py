"""One round with a common model: all workers hold the same C, and each sends only its difference to C, compressed.

    mix:      x_k  <- x_k + late_k,  late_k = b - q_k    of the last round
    send:     q_k   = Q(x_k - C)                         to the owners, who send back the encoded mean b (owners.py)
    absorb:   C    <- C + b                              while the next steps compute

What Q leaves out stays in x_k - C, and is sent later. So the workers' average moves by their steps alone, with the
owners' rate and momentum, up to their residuals. A worker sends 2 (n - 1) / n messages for each bucket, whatever n.

A round runs as one of CPD-SGDM (compressed.py) in its order "paper", with C as the public copy and late_k as the pull.
But the pull is decoded from the two messages when it is added, and stored only where a state is saved.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

import torch
from torch import Tensor

from decent_opt.algorithms.cpd_sgdm.gossip import CompressedGossip, Norms
from decent_opt.algorithms.onebit import second_moment_sync
from decent_opt.algorithms.onebit.first_moment import FirstMomentCorrection, pull_
from decent_opt.algorithms.onebit.sgd_momentum import follow_
from decent_opt.buckets.bucket import Bucket
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.compressed_allreduce import CompressedAllReduce
from decent_opt.buckets.fused_ops import CpuSignOps
from decent_opt.buckets.host_copy import HostCopy, host_buffer, to_device, wait_for_copies
from decent_opt.buckets.message import address, flag_idle
from decent_opt.buckets.stats import RoundStats
from decent_opt.communication.message_thread import MessageThread
from decent_opt.compression import Sign
from decent_opt.monitoring.ranges import phase
from decent_opt.native.cpu import Drift, Moments
from decent_opt.topology import Peers

Pulled = TypeVar("Pulled", bound=Moments | Drift | None)
Pull = Callable[[Sequence[Pulled], Sequence[Tensor], Bucket], None]


class SecondMoments(Protocol):
    """Adam's second moments on this worker; `common_moment.py` says what is sent about them."""

    def encode(self, state: BucketState, fragment: int, out: Tensor) -> None:
        """Fill `out` with this worker's message about a bucket."""
        ...

    def receive(self, state: BucketState, fragment: int, sent: Tensor, mean: Tensor, since: int) -> None:
        """Put the workers' mean in the place of what this one has sent `since` steps ago."""
        ...


class Term(NamedTuple):
    """A message in a sum; the sender of a mean is n."""

    sender: int
    message: Tensor
    weight: float


class OneBitExchange(CompressedGossip):
    """Arguments are those of `CompressedGossip`; of the topology only the size counts.

    Attributes:
        first_moments: Adam's, which are pulled to their mean; None: they are left alone.
        drifts: returns SGD's, for each piece of a bucket (`drift.py`); None: there are none.
        second_moments: Adam's, which are averaged now and then; None: there are none.
        parts: the number of rounds in which all of the model is exchanged once.
        late: late_k of the last round, as the messages that it consists of, by bucket. If other parameters are mixed
            now, a bucket's is left out: it stays in x_k - C, and so in the next message.
        received_moments: of the last round: (bucket, what this worker has sent, the answer), for `average_moments`.
    """

    first_moments: FirstMomentCorrection | None = None
    drifts: Callable[[BucketState], list[Drift | None]] | None = None
    second_moments: SecondMoments | None = None
    parts = 1
    moves_copies = False

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.peers = Peers(0.0, {}, ())  # there are no neighbours
        self.owners = CompressedAllReduce(self.transport, self._key, second_moment_sync.encode_mean)
        self._thread = getattr(self.transport, "message_thread", None) or MessageThread()
        self._sent = list[tuple[BucketState, Tensor, HostCopy]]()  # (bucket, q_k, its copy for the host)
        self._means = list[Tensor]()
        self.late = dict[object, list[Term]]()
        self.received_moments = list[tuple[BucketState, Tensor, Tensor]]()
        self._asked = -1  # the round for which the optimizer was asked
        self._idle = set[int]()  # places of the buckets in which this worker has left out a parameter

    @property
    def _pass(self) -> int:
        """How often the buckets of this round were exchanged before."""
        return self._round // self.parts

    @property
    def in_flight(self) -> int | None:
        return self._round if self._sent or self._absorbing is not None else None

    def forget(self) -> None:
        """Forget what is late, what owners keep, and the second moments that were received."""
        self.late = {}
        self.owners.forget()
        self.owners.idle.clear()
        self.received_moments.clear()
        self._asked = -1

    def run_in_thread(self, states: Sequence[BucketState], round: int, gamma: float) -> bool:
        self._ask_optimizer(states, round)  # not in the thread, while which the next step may begin
        return super().run_in_thread(states, round, gamma)

    def send(self, states: Sequence[BucketState], round: int, gamma: float = 0.0) -> RoundStats:
        if self._asked != round:
            self._ask_optimizer(states, round)
        if gamma:
            self.mix(states, gamma)
        self.late = {}  # its messages are written over
        return super().send(states, round)

    def _ask_optimizer(self, states: Sequence[BucketState], round: int) -> None:
        """Note where this worker was idle."""
        self._asked = round
        if self.first_moments is not None:
            self._idle = {state.bucket_id for state in states if self.first_moments.is_idle(state)}

    def mix_parameters(self, states: Sequence[BucketState]) -> None:
        """x_k <- x_k + late_k alone, for an exact average that may be undone."""
        self._scratch.reserve(states)
        for state in states:
            self._mix_late(state, 1.0, [], pull_)

    def _mix(self, state: BucketState, gamma: float) -> bool:
        if self.drifts is not None:
            return self._mix_late(state, gamma, self.drifts(state), follow_)
        if self.first_moments is None or state.bucket_id in self.owners.idle:
            return self._mix_late(state, gamma, [], pull_)
        return self._mix_late(state, gamma, self.first_moments.for_bucket(state), pull_)

    def _mix_late(self, state: BucketState, gamma: float, moments: list[Pulled], pull: Pull[Pulled]) -> bool:
        """x_k <- x_k + late_k, and pull these first moments or drifts by it."""
        if state.ops is not None and not state.corrections:
            terms = self.late.get(_identity(state), [])
            messages, weights = [term.message for term in terms], [term.weight for term in terms]
            if isinstance(state.ops, CpuSignOps):
                return state.ops.mix_messages(state.bucket.pieces, messages, weights, state.copies, moments, self.slack)
            if not any(moments):
                return state.ops.mix_messages(state.bucket.pieces, messages, weights, state.copies)
            late = state.bucket.split(self._scratch.of(state).zero_())
            self.add_late(state, late)
            torch._foreach_add_(state.bucket.pieces, late)
            pull(moments, late, state.bucket)
            return True
        if not (state.corrections or any(moments) or isinstance(state.compressor, Sign)):
            if terms := self.late.get(_identity(state), []):
                state.bucket.add(self._decoded(state, terms))
            return True
        if not state.corrections:
            state.corrections = [torch.zeros_like(copy) for copy in state.copies]
            self.add_late(state, state.corrections)
        finite = super()._mix(state, gamma)
        if any(moments):
            pull(moments, state.corrections, state.bucket)
        state.corrections = []
        return finite

    def add_late(self, state: BucketState, corrections: list[Tensor]) -> None:
        """z <- z + late_k of the last round, if it was about this bucket."""
        if terms := self.late.get(_identity(state)):
            self._add(state, corrections, terms)

    def receive_in_thread(self) -> None:
        """Have the message thread exchange the messages and, on the CPU, do the arithmetic of `absorb`, too."""
        if self._sent and self._absorbing is None:
            self._absorbing = self._thread(self._take_in)

    def receive(self) -> RoundStats:
        """Wait for b of each bucket;  C <- C + b. Return what the round did."""
        stats = super().receive()
        for (state, message, _), mean in zip(self._sent, self._means, strict=True):
            if (device := state.bucket.device).type != "cpu":
                wait_for_copies(device)
                self._absorb(state, message, mean)
            if self._moment_bytes(state):
                self.received_moments.append((state, state.appended(message), state.appended(mean)))
        self._sent = []
        return stats

    def average_moments(self, fragment: int, since: int) -> None:
        """Hand `received_moments` to the optimizer, before the next round writes over them."""
        received, self.received_moments = self.received_moments, []
        for state, *messages in received if self.second_moments is not None else ():
            sent, answer = map(second_moment_sync.decode, messages)
            mean = answer.lerp_(sent, 0.5) if self.owners.in_pair else answer
            self.second_moments.receive(state, fragment, sent, mean, since)  # type: ignore[union-attr]

    def _moment_bytes(self, state: BucketState) -> int:
        """Bytes about second moments at the end of a message about a bucket."""
        if self.second_moments is None:
            return 0
        return second_moment_sync.nbytes(second_moment_sync.span(self._pass, state.bucket.numel))

    def over_usual(self, states: Sequence[BucketState]) -> float:
        """The length of the last round's messages over that of later ones: early turns send all second moments."""
        if self.second_moments is None or not states:
            return 1.0
        sent, moments = sum(map(self._length, states)), sum(map(self._moment_bytes, states))
        return sent / (sent - moments + sum(state.bucket.numel for state in states) / second_moment_sync.EVERY)

    def _length(self, state: BucketState) -> int:
        return super()._length(state) + self._moment_bytes(state)

    def _buffers(self, state: BucketState) -> list[Tensor]:
        """On an accelerator with a buffer for b, too, to which the message thread copies it."""
        buffers = super()._buffers(state)
        if state.bucket.device.type != "cpu" and len(buffers) == 1:
            buffers.append(torch.empty_like(buffers[0]))
        return buffers

    def _encode(self, state: BucketState, message: Tensor, gamma: float) -> Norms:
        if self.second_moments is not None and (length := self._moment_bytes(state)):
            self.second_moments.encode(state, self._pass, message[-length:])
        return super()._encode(state, message, gamma)

    def _post(self, state: BucketState, message: Tensor, others: Sequence[Tensor]) -> None:
        """Keep the message until all buckets are encoded: an owner waits for all workers anyway."""
        self._sent.append((state, message, HostCopy(message)))

    def _take_in(self) -> None:
        states, messages = [state for state, _, _ in self._sent], list[Tensor]()
        for state, _, copied in self._sent:
            messages.append(copied.read())
            if state.bucket.device.type != "cpu":
                address(messages[-1], self._round, self.transport.rank)
            if state.bucket_id in self._idle:
                flag_idle(messages[-1])
        with phase("wait"):
            means, traffic = self.owners.exchange(states, messages, self._round)
        self._stats.count(traffic)
        self._stats.empty_from += self.owners.empty_from
        began = time.perf_counter()
        self._means = [self._where_parameters_are(state, mean) for state, mean in zip(states, means, strict=True)]
        for (state, message, _), mean in zip(self._sent, self._means, strict=True):
            if state.bucket.device.type == "cpu":
                with phase("decode"):
                    self._absorb(state, message, mean)
        self._stats.decode_seconds += time.perf_counter() - began
        if self._stats.error is not None:
            self._stats.spread = self._stats.error.sqrt().float()
            if self._round == 0:
                self._stats.identical = (self._stats.error > 0) & self.owners.identical

    def _where_parameters_are(self, state: BucketState, mean: Tensor) -> Tensor:
        """A message from host memory, on the device of the bucket."""
        if state.bucket.device.type == "cpu":
            return mean
        _, there = self._messages[state.bucket_id]
        to_device(host_buffer(there).copy_(mean), there)
        return there

    def _absorb(self, state: BucketState, message: Tensor, mean: Tensor) -> None:
        """C <- C + b, and note late_k = b - q_k. In a pair `mean` is the other's q_j, b = rate (q_j + q_k) / 2."""
        me, half = self.transport.rank, self.owners.rate / 2
        b = [Term(self.transport.size, mean, 1.0)]
        if self.owners.in_pair:  # in the same order on both, whose C are equal to the bit
            b = sorted([Term(me, message, half), Term(1 - me, mean, half)], key=lambda term: term.sender)
        self._add(state, state.copies, b)
        self.late[_identity(state)] = [*b, Term(me, message, -1.0)]

    def _add(self, state: BucketState, total: list[Tensor], terms: Sequence[Term]) -> None:
        """total <- total + sum_j w_j q_j"""
        if state.ops is not None:
            state.ops.accumulate(total, [term.message for term in terms], [term.weight for term in terms])
        else:
            torch._foreach_add_(total, state.bucket.split(self._decoded(state, terms)))

    def _decoded(self, state: BucketState, terms: Sequence[Term]) -> Tensor:
        """sum_j w_j q_j, in scratch memory"""
        added, damping = self._scratch.of(state).zero_(), state.compressor.damping(state.layout)
        for sender, message, weight in terms:
            key = self._key(sender, state)
            state.compressor.decode_add_(added, state.layout, state.encoded(message), weight * damping, key)
        return added


def _identity(state: BucketState) -> object:
    """The same as long as a bucket has the same elements; parameters may get other memory, their copies do not."""
    return state.bucket_id, state.copies[0].data_ptr(), state.layout
