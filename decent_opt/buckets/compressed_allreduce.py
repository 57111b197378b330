"""The mean of all workers' messages, as by reduce-scatter and all-gather: each bucket is owned by one worker.

All send their message q_k about a bucket to its owner, and the owner sends b, the encoded mean, to all:

    d = (rate / n) sum_k q_k;    u <- mu u + d;    s <- s + d + mu u;    b = Q(s);    s <- s - b

u is Nesterov's momentum, as in DiLoCo's outer step (arXiv 2311.08105), but only the owner keeps it.
The residual s is sent later: error feedback on both sides, as in DoubleSqueeze (arXiv 1905.05957). A worker sends
2 (n - 1) / n messages about each bucket, however many workers there are. Messages are sent from and received in host
memory; the arithmetic is done where the parameters are.

Signs fall behind a move that keeps its direction, and all workers then take their gradients where the mean was some
steps ago. An owner that leads sends b = Q(s + d), as if the next mean had come and were the same.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.fused_ops import CpuSignOps
from decent_opt.buckets.host_copy import copying
from decent_opt.buckets.message import check, flag_idle, is_empty, is_idle, say_the_same, seal, stamp
from decent_opt.communication import Pending, Traffic, Transport
from decent_opt.compression import Compressor, Key, Sign
from decent_opt.native import cpu

LOOKAHEAD_GAIN = 0.8
"""At most, of an owner that leads. With the usual gain, weights that are set by hand after each step would explode."""


class CompressedAllReduce:
    """Of the buckets of a round, worker i owns those with the numbers i, n + i, 2 n + i ...

    Args:
        transport: this worker's access to the others.
        key: (sender, bucket) -> seed of a random compressor. For a mean the sender is n.

    Attributes:
        residuals: of the buckets that this worker owns: place of the bucket -> s, (numel,); 0 if it is missing.
        velocities: the same for u.
        rate: the outer rate.
        momentum: mu of the next round; None: there is no u.
        gain: of signs that this worker sends as an owner.
        leads: in the next round, where messages are signs?
        empty_from: workers whose values in this worker's buckets were not finite in the last round.
        idle: places of all buckets in which a worker had not stepped every parameter before the last round.
    """

    def __init__(
        self,
        transport: Transport,
        key: Callable[[int, BucketState], Key],
        encode_mean: Callable[[Sequence[Tensor], Tensor, int], None],
    ) -> None:
        self._encode_appended_mean = encode_mean
        self._transport, self._key, self.empty_from, self._equal = transport, key, list[int](), list[bool]()
        self.residuals, self.velocities = dict[int, Tensor](), dict[int, Tensor]()
        self.rate, self.gain, self.leads = 1.0, 1.0, False
        self.momentum: float | None = None
        self.idle = set[int]()
        # (number of the bucket, sender) -> message. Kept from round to round, since new memory costs page faults.
        self._buffers: dict[tuple[int, int], Tensor] = {}

    def forget(self) -> None:
        """s <- 0, u <- 0, for buckets that may be others."""
        self.residuals.clear()
        self.velocities.clear()

    def restart(self) -> None:
        """The same in place, so that a saved state has the entries of any other."""
        for kept in (*self.residuals.values(), *self.velocities.values()):
            kept.zero_()

    def own(self, states: Sequence[BucketState]) -> list[BucketState]:
        """The buckets of a round that this worker owns."""
        return list(states[self._transport.rank :: self._transport.size])

    @property
    def identical(self) -> bool:
        """In the first round: did all workers send the same about this worker's buckets?"""
        return bool(self._equal) and all(self._equal)

    @property
    def in_pair(self) -> bool:
        """Are there two workers, without momentum? Then each gets the other's q_k in place of b, which is as long.

        So they know the exact mean, and there is no residual.
        """
        return self._transport.size == 2 and self.momentum is None

    def exchange(
        self, states: Sequence[BucketState], messages: Sequence[Tensor], round: int
    ) -> tuple[list[Tensor], Traffic]:
        """Send q_k of each bucket to its owner; return b of each bucket, in a pair the other's q_k, and the traffic.

        Args:
            messages: one for each bucket, sealed, in host memory.

        Raises:
            PeerLost: a peer did not answer in time, or sent something else.
        """
        n, me, traffic = self._transport.size, self._transport.rank, Traffic()
        self.empty_from, self._equal = [], []
        # In a wave each owner has one bucket.
        waves = [range(first, min(first + n, len(states))) for first in range(0, len(states), n)]
        to_owners, to_all = list[Pending](), list[Pending]()
        for wave in waves:
            sends = {i % n: messages[i] for i in wave if i % n != me}
            to_owners.append(self._transport.post(sends, self._buffers_for(wave, messages), round))
        for wave, pending in zip(waves, to_owners, strict=True):
            traffic.include(pending.wait())
            sends = {}
            if (mine := wave.start + me) in wave:
                received = self._buffers_for(wave, messages)
                for sender, message in received.items():
                    check(message, round, sender, self._transport)
                answer = self._buffer(messages[mine], mine, n)
                self._answer(states[mine], {**received, me: messages[mine]}, answer, round)
                sends = {peer: answer for peer in range(n) if peer != me}
            answers = {i % n: self._buffer(messages[i], i, n) for i in wave if i % n != me}
            to_all.append(self._transport.post(sends, answers, round))
        for pending in to_all:
            traffic.include(pending.wait())
        means = [self._buffer(message, i, n) for i, message in enumerate(messages)]
        self.idle = {state.bucket_id for state, answer in zip(states, means, strict=True) if is_idle(answer)}
        if self.in_pair:
            means[me::n] = [self._buffer(messages[i], i, 1 - me) for i in range(me, len(messages), n)]
        for i, message in enumerate(means):
            if i % n != me:
                check(message, round, i % n, self._transport)
        return means, traffic

    def _answer(self, state: BucketState, received: dict[int, Tensor], answer: Tensor, round: int) -> None:
        """Fill `answer` with b; in a pair with this worker's q_k."""
        me, device = self._transport.rank, state.bucket.device
        self.empty_from += [sender for sender, message in received.items() if is_empty(message)]
        if round == 0 and self._has_moved(state, received[me]):  # later rounds say nothing about the workers' data
            self._equal.append(all(bool(say_the_same(message, received[me])) for message in received.values()))
        if self.in_pair:
            answer.copy_(received[me])
        else:
            with copying(device):
                # In the order of the ranks, so that a repeated run gives the same bits.
                finite = {k: received[k].to(device) for k in sorted(received) if k not in self.empty_from}
                there = torch.empty_like(answer, device=device) if device.type != "cpu" else answer
                self._encode_mean(state, finite, there)
                if len(moments := state.appended(there)):
                    self._encode_appended_mean(list(map(state.appended, finite.values())), moments, round)
                answer.copy_(there)
        stamp(answer, round, me)
        if any(map(is_idle, received.values())):
            flag_idle(answer)
        seal(answer)

    def _has_moved(self, state: BucketState, message: Tensor) -> bool:
        with copying(device := state.bucket.device):
            q = torch.zeros(state.bucket.numel, dtype=state.bucket.compute_dtype, device=device)
            self._add(state, state.compressor, q, {self._transport.rank: message.to(device)}, 1.0)
            return bool(q.any())

    def _encode_mean(self, state: BucketState, messages: dict[int, Tensor], out: Tensor) -> None:
        n, s, compressor = self._transport.size, _of_bucket(self.residuals, state), state.compressor
        before = s.clone() if self.leads and isinstance(compressor, Sign) else None
        if self.momentum is None:
            self._add(state, compressor, s, messages, self.rate / n)
        else:
            u = _of_bucket(self.velocities, state)
            s.sub_(u.mul_(self.momentum))  # d is what u grows by in the next line
            self._add(state, compressor, u, messages, self.rate / n)
            s.add_(u, alpha=1 + self.momentum)
        wanted, gain = (s, self.gain) if before is None else (before.lerp_(s, 2), min(self.gain, LOOKAHEAD_GAIN))
        if isinstance(compressor, Sign):
            compressor = replace(compressor, gain=gain)
        if (ops := _passes(state, compressor)) is not None:
            ops.encode([wanted], [], 0.0, [], out, self._key(n, state), update_copies=False)
        else:
            compressor.encode(wanted, state.layout, state.encoded(out), self._key(n, state))
        self._add(state, compressor, s, {n: out}, -1.0)

    def _add(
        self, state: BucketState, compressor: Compressor, total: Tensor, messages: dict[int, Tensor], weight: float
    ) -> None:
        """total <- total + weight sum_k q_k"""
        if (ops := _passes(state, compressor)) is not None:
            ops.accumulate([total], list(messages.values()), [weight] * len(messages))
            return
        weight *= compressor.damping(state.layout)
        for k, message in messages.items():
            compressor.decode_add_(total, state.layout, state.encoded(message), weight, self._key(k, state))

    def _buffers_for(self, wave: range, messages: Sequence[Tensor]) -> dict[int, Tensor]:
        """Buffers for the others' messages about this worker's bucket in a wave."""
        n, me = self._transport.size, self._transport.rank
        if (mine := wave.start + me) not in wave:
            return {}
        return {k: self._buffer(messages[mine], mine, k) for k in range(n) if k != me}

    def _buffer(self, message: Tensor, bucket: int, sender: int) -> Tensor:
        """A buffer as long as this message; the sender of a mean is n."""
        buffer = self._buffers.get((bucket, sender))
        if buffer is None or buffer.numel() != message.numel():
            buffer = self._buffers[bucket, sender] = torch.empty(message.numel(), dtype=torch.uint8)
        return buffer


def _of_bucket(kept: dict[int, Tensor], state: BucketState) -> Tensor:
    """What is kept for this bucket, at first 0."""
    bucket = state.bucket
    if state.bucket_id not in kept or len(kept[state.bucket_id]) != bucket.numel:
        kept[state.bucket_id] = torch.zeros(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
    kept[state.bucket_id] = kept[state.bucket_id].to(
        bucket.device, bucket.compute_dtype
    )  # all are saved as one tensor, of one dtype
    return kept[state.bucket_id]


def _passes(state: BucketState, compressor: Compressor) -> CpuSignOps | None:
    """Compiled code, if it can do the arithmetic for this bucket."""
    if type(compressor) is Sign and state.bucket.device.type == "cpu" and state.bucket.compute_dtype == torch.float32:
        return CpuSignOps(compressor, state.layout) if cpu.available() else None
    return None
