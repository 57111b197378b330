"""An all-reduce of compressed messages: reduce-scatter and all-gather, with error feedback at the reducers.

Each bucket has one reducer. All n workers send it their message q_k, and it broadcasts the compressed mean b:

    d = (rate / n) sum_k q_k;    u <- mu u + d;    s <- s + d + mu u;    b = Q(s);    s <- s - b

s is the error-feedback residual, so both directions have error feedback, as in DoubleSqueeze (arXiv 1905.05957). u is
Nesterov momentum, as in DiLoCo's outer step (arXiv 2311.08105), but only the reducer keeps it. A worker sends
2 (n - 1) / n messages per bucket for any n. Messages travel through host memory, and the arithmetic runs on the
parameters' device (`transfer.py`). On an accelerator, the buckets form a pipeline: each wave of them is posted as soon
as it is in host memory, and uploaded as soon as it has arrived. A reducer waits for the device once per bucket.

Sign compression lags behind an update that keeps its direction, so the workers compute their gradients where the mean
was some steps ago. With lookahead, the reducer sends b = Q(s + d), as if the next mean had arrived and were the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

import torch
from torch import Tensor

from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.fused_ops import CpuSignOps, TritonSignOps
from decent_opt.buckets.host_copy import copying, finish_copying, on_device, to_host
from decent_opt.buckets.message import (
    check,
    flag_idle,
    flag_jump,
    has_jump,
    is_empty,
    is_idle,
    say_the_same,
    seal,
    stamp,
)
from decent_opt.buckets.transfer import HostBuffers, Transfer
from decent_opt.communication import Pending, Traffic, Transport
from decent_opt.compression import Compressor, Key, Sign
from decent_opt.native import cpu

LOOKAHEAD_GAIN = 0.8
"""The largest gain with lookahead. With the usual gain, weights that the user sets after each step would diverge."""


@dataclass(frozen=True)
class ReducerSettings:
    """How reducers compute b in one round.

    Attributes:
        rate: the outer learning rate.
        momentum: mu; None if the reducers keep no momentum.
        gain: the gain of sign compression.
        lookahead: whether to send Q(s + d). Applies to sign compression only.
    """

    rate: float = 1.0
    momentum: float | None = None
    gain: float = 1.0
    lookahead: bool = False

    def is_direct(self, workers: int) -> bool:
        """Return whether each worker gets the other's q_k instead of b, which two workers without momentum do.

        That takes the same bytes. Both then know the exact mean, and there is no residual.
        """
        return workers == 2 and self.momentum is None


class CompressedAllReduce:
    """One worker's side of the all-reduce. Worker i reduces the buckets i, n + i, 2 n + i, ... of a round.

    Args:
        transport: the transport to the other workers.
        key: returns the key of a random compressor for a sender and a bucket. The sender of a mean is n.
        encode_mean: `encode_mean(trailers, out, round, device)` averages the bytes that follow the compressed
            differences. It computes on the device, even if they and `out` are in host memory.

    Attributes:
        residuals: s of this worker's buckets by bucket id, each of shape (numel,). A missing entry is 0.
        velocities: u, in the same form.
        empty_from: the workers whose values in this worker's buckets were not finite in the last round.
        idle: the ids of all buckets in which some worker had a parameter without a gradient before the last round.
        jumped: whether some worker's messages of the last round were marked by `flag_jump`.
    """

    def __init__(
        self,
        transport: Transport,
        key: Callable[[int, BucketState], Key],
        encode_mean: Callable[[Sequence[Tensor], Tensor, int, torch.device], None],
    ) -> None:
        self._transport = transport
        self._key = key
        self._encode_trailer_mean = encode_mean
        self.residuals: dict[int, Tensor] = {}
        self.velocities: dict[int, Tensor] = {}
        self.empty_from: list[int] = []
        self.idle: set[int] = set()
        self.jumped = False
        self._all_equal: list[bool] = []
        self._buffers = HostBuffers()

    def clear(self) -> None:
        """Drop all per-bucket state, because the buckets may have changed."""
        self.residuals.clear()
        self.velocities.clear()
        self.idle.clear()

    def restart(self) -> None:
        """Set s and u to 0 in place, so that a state saved now has the same entries as any other."""
        for kept in (*self.residuals.values(), *self.velocities.values()):
            kept.zero_()

    def own(self, states: Sequence[BucketState]) -> list[BucketState]:
        """Return the buckets of a round that this worker reduces."""
        return list(states[self._transport.rank :: self._transport.size])

    @property
    def identical(self) -> bool:
        """Whether, in the first round, all workers sent the same messages to this reducer."""
        return bool(self._all_equal) and all(self._all_equal)

    def exchange(
        self, transfers: Sequence[Transfer], messages: Iterator[Tensor], round: int, settings: ReducerSettings
    ) -> Traffic:
        """Run the all-reduce, and hand each transfer its b (in a direct exchange, the other worker's q_k). Collective.

        Args:
            messages: q_k of each bucket, sealed and in host memory. It may wait for each of them: the earlier ones
                are already in flight then.

        Raises:
            PeerLost: a peer did not answer in time, or sent an unexpected message.
        """
        n = self._transport.size
        me = self._transport.rank
        traffic = Traffic()
        self.empty_from = []
        self._all_equal = []
        # A wave is a run of n buckets, one per reducer.
        waves = [range(first, min(first + n, len(transfers))) for first in range(0, len(transfers), n)]

        # Reduce-scatter: post every message to its reducer.
        to_reducers: list[Pending] = []
        for wave in waves:
            sends = dict(enumerate(islice(messages, len(wave))))
            sends.pop(me, None)
            to_reducers.append(self._transport.post(sends, self._incoming(wave, transfers), round))

        # Reduce this worker's bucket of each wave, and start the all-gather.
        to_all: list[Pending] = []
        for wave, pending in zip(waves, to_reducers, strict=True):
            traffic.include(pending.wait())
            answers = {i % n: self._buffer(transfers, i, n) for i in wave}
            sends = {}
            if (answer := answers.pop(me, None)) is not None:
                self._reduce(transfers[wave.start + me], self._incoming(wave, transfers), answer, round, settings)
                sends = {peer: answer for peer in range(n) if peer != me}
            to_all.append(self._transport.post(sends, answers, round))

        # Complete the all-gather, and start uploading each wave while the next ones arrive.
        for wave, pending in zip(waves, to_all, strict=True):
            traffic.include(pending.wait())
            for i in wave:
                if i % n != me:
                    answer = self._buffer(transfers, i, n)
                    check(answer, round, i % n, self._transport)
                    transfers[i].receive(answer)
        means = [self._buffer(transfers, i, n) for i in range(len(transfers))]
        self.idle = {one.state.bucket_id for one, mean in zip(transfers, means, strict=True) if is_idle(mean)}
        self.jumped = any(map(has_jump, means))
        return traffic

    def _reduce(
        self, transfer: Transfer, incoming: dict[int, Tensor], answer: Tensor, round: int, settings: ReducerSettings
    ) -> None:
        """Fill `answer` with b, or in a direct exchange with this worker's q_k, and complete the transfer."""
        me = self._transport.rank
        for sender, message in incoming.items():
            check(message, round, sender, self._transport)
        received = {**incoming, me: transfer.host_message}
        self.empty_from += [sender for sender, message in received.items() if is_empty(message)]
        if round == 0 and self._is_nonzero(transfer):  # later rounds say nothing about the workers' data
            self._all_equal.append(all(bool(say_the_same(message, received[me])) for message in received.values()))
        if settings.is_direct(self._transport.size):
            answer.copy_(received[me])
            transfer.receive(received[1 - me])
        else:
            # Sum in rank order, so that a repeated run is bit-exact.
            finite = {k: received[k] for k in sorted(received) if k not in self.empty_from}
            with copying(transfer.message.device):
                self._compute_answer(transfer, finite, answer, round, settings)
            finish_copying(transfer.message.device)
            transfer.receive(answer, upload=False)
        stamp(answer, round, me)
        if any(map(is_idle, received.values())):
            flag_idle(answer)
        if any(map(has_jump, received.values())):
            flag_jump(answer)
        seal(answer)

    def _compute_answer(
        self, transfer: Transfer, received: dict[int, Tensor], answer: Tensor, round: int, settings: ReducerSettings
    ) -> None:
        """Compute the payload of b on the bucket's device, and start copying it to `answer`. Does not block."""
        state = transfer.state
        own = transfer.message
        me = self._transport.rank
        messages = {k: own if k == me else on_device(q[: len(own)], own.device) for k, q in received.items()}
        mean = answer if transfer.mean is None else transfer.mean
        self._encode_mean(state, messages, mean, settings)
        sources, target = (received, answer) if transfer.trailer_is_on_host else (messages, mean)
        if len(trailer := state.appended(target)):
            self._encode_trailer_mean(list(map(state.appended, sources.values())), trailer, round, own.device)
        if mean is not answer:
            to_host(mean, answer[: len(mean)])

    def _encode_mean(
        self, state: BucketState, messages: dict[int, Tensor], out: Tensor, settings: ReducerSettings
    ) -> None:
        """Apply the equations at the top of this file to one bucket, and write b into `out`."""
        n = self._transport.size
        compressor = state.compressor
        s = _entry_for(self.residuals, state)
        gain = min(settings.gain, LOOKAHEAD_GAIN) if settings.lookahead else settings.gain
        if isinstance(state.ops, TritonSignOps):
            velocity = None if settings.momentum is None else (_entry_for(self.velocities, state), settings.momentum)
            state.ops.reduce(list(messages.values()), settings.rate / n, s, out, gain, settings.lookahead, velocity)
            return
        previous = s.clone() if settings.lookahead and isinstance(compressor, Sign) else None

        # s <- s + d + mu u
        if settings.momentum is None:
            self._add(state, compressor, s, messages, settings.rate / n)
        else:
            u = _entry_for(self.velocities, state)
            s.sub_(u.mul_(settings.momentum))  # d is what u grows by in the next line
            self._add(state, compressor, u, messages, settings.rate / n)
            s.add_(u, alpha=1 + settings.momentum)

        # b = Q(s), or Q(s + d) with lookahead
        target = s if previous is None else previous.lerp_(s, 2)
        if isinstance(compressor, Sign):
            compressor = replace(compressor, gain=gain)
        if (ops := _fused_ops(state, compressor)) is not None:
            ops.encode([target], [], 0.0, [], out, self._key(n, state), update_copies=False)
        else:
            compressor.encode(target, state.layout, state.encoded(out), self._key(n, state))

        # s <- s - b
        self._add(state, compressor, s, {n: out}, -1.0)

    def _is_nonzero(self, transfer: Transfer) -> bool:
        state = transfer.state
        device = state.bucket.device
        with copying(device):
            q = torch.zeros(state.bucket.numel, dtype=state.bucket.compute_dtype, device=device)
            self._add(state, state.compressor, q, {self._transport.rank: transfer.message}, 1.0)
            return bool(q.any())

    def _add(
        self, state: BucketState, compressor: Compressor, total: Tensor, messages: dict[int, Tensor], weight: float
    ) -> None:
        """Add weight sum_k q_k to `total`."""
        if (ops := _fused_ops(state, compressor)) is not None:
            ops.accumulate([total], list(messages.values()), [weight] * len(messages))
            return
        weight *= compressor.damping(state.layout)
        for k, message in messages.items():
            compressor.decode_add_(total, state.layout, state.encoded(message), weight, self._key(k, state))

    def _incoming(self, wave: range, transfers: Sequence[Transfer]) -> dict[int, Tensor]:
        """Return the buffers for the other workers' messages about this worker's bucket in a wave."""
        me = self._transport.rank
        if (mine := wave.start + me) not in wave:
            return {}
        return {k: self._buffer(transfers, mine, k) for k in range(self._transport.size) if k != me}

    def _buffer(self, transfers: Sequence[Transfer], index: int, sender: int) -> Tensor:
        """Return the host buffer for a sender's message about a bucket. The sender of a mean is n.

        The previous round's uploads from it are complete, since the bucket's download, which followed them, is.
        """
        transfer = transfers[index]
        return self._buffers.get((index, sender), len(transfer.host_message), transfer.message.device)


def _entry_for(kept: dict[int, Tensor], state: BucketState) -> Tensor:
    """Return the residual or velocity of a bucket, creating it as zeros if necessary."""
    bucket = state.bucket
    if state.bucket_id not in kept or len(kept[state.bucket_id]) != bucket.numel:
        kept[state.bucket_id] = torch.zeros(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
    # The entries of all buckets are saved as one tensor, so a loaded one may have another dtype.
    kept[state.bucket_id] = kept[state.bucket_id].to(bucket.device, bucket.compute_dtype)
    return kept[state.bucket_id]


def _fused_ops(state: BucketState, compressor: Compressor) -> CpuSignOps | None:
    """Return the fused CPU kernels if they support this bucket's residual, else None."""
    if type(compressor) is Sign and state.bucket.device.type == "cpu" and state.bucket.compute_dtype == torch.float32:
        return CpuSignOps(compressor, state.layout) if cpu.available() else None
    return None
