"""One round of CPD-SGDM: only a compressed difference to a public copy travels (arXiv 2008.10435; Choco-SGD).

    mix:      x_k    <- x_k + gamma z_k,       z_k = sum_j w_kj (xhat_j - xhat_k)
    send:     q_k     = Q(x_k - xhat_k);       xhat_k <- xhat_k + q_k;     post q_k
    absorb:   z_k    <- z_k + sum_j w_kj q_j - (1 - w_kk) q_k              when the neighbours' q_j are there

In the paper's order a round absorbs, mixes and sends. So it mixes with the copies of the last round, and its messages
are sent during the p local steps until the next one. The "fresh" order, Choco-SGD's, is send, absorb, mix.

Of its neighbours' copies a worker needs only the weighted sum in the pull z. So the state is two vectors, xhat and z,
whatever the degree, but W has to be the same in every round. Since W is symmetric and doubly stochastic, sum_k z_k = 0,
and mixing keeps the workers' average.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.buckets.bucket import ALL, Fragment
from decent_opt.buckets.compressed import BucketState, Mixable, Scratch, cut
from decent_opt.buckets.fused_ops import CpuSignOps, mix_but_zeros_
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.buckets.message import HEADER_BYTES, flag_empty, is_empty, say_the_same, seal, stamp
from decent_opt.buckets.send_recv import SendRecv
from decent_opt.buckets.stats import RoundStats
from decent_opt.communication import Transport
from decent_opt.compression import PHILOX, Key, Sign
from decent_opt.monitoring.ranges import phase
from decent_opt.topology import Peers, Topology

Norms = Tensor | tuple[float, float]  # ||x - xhat||^2 and ||x||^2


@dataclass
class _Posted:
    """A bucket whose messages have been posted."""

    state: BucketState
    message: Tensor
    incoming: dict[int, Tensor]
    transfer: SendRecv
    own_weight: float  # of this worker's q_k, which is still to be added to z; 0 if it has been


class CompressedGossip:
    """Mixes parameters with the neighbours of a topology through compressed differences.

    Args:
        transport: this worker's access to the others.
        topology: has one symmetric mixing matrix for all rounds.
        bucket_bytes: upper limit of the parameters that one message is about.
        seed: of random compressors; the same on all ranks.

    Attributes:
        draws: how random compressors draw, see `compression.Key`; the same on all ranks.
    """

    moves_copies = True  # does `send`? With a common model `absorb` does
    slack = 1.0  # for elements that stay 0, see `passes.py`

    def __init__(self, transport: Transport, topology: Topology, bucket_bytes: int, seed: int = 0) -> None:
        self.transport, self.bucket_bytes, self.seed, self.draws = transport, bucket_bytes, seed, PHILOX
        self.peers = topology.peers(transport.rank, 0)
        self._posted: list[_Posted] = []
        self._absorbing: Future[None] | None = None
        self._read = threading.Event()  # has the message thread read x? Until the first round there is nothing to read
        self._read.set()
        self._round = -1
        self._stats = RoundStats()
        self._scratch = Scratch()
        # Buffers of messages are kept for the next round: their memory, freed in pieces, would not always be reused.
        self._messages: dict[int, list[Tensor]] = {}

    @property
    def in_flight(self) -> int | None:
        """The number of the round whose messages have been posted and not absorbed; None if there is none."""
        return None if self._absorbing is None and not self._posted else self._round

    def peers_in(self, fragment: Fragment) -> Peers:
        """The neighbours, which are the same in all rounds."""
        return self.peers

    def cut(self, mixables: Sequence[Mixable], fragment: Fragment = ALL) -> list[BucketState]:
        """Cut the parameters, or the part of them that is wanted, into buckets."""
        return cut(mixables, self.bucket_bytes, fragment)

    def mix(self, states: Sequence[BucketState], gamma: float) -> bool:
        """x <- x + gamma z. With signs, elements that are to stay 0 do so (`passes.py`).

        Return False if x is not finite; only compiled code on the CPU notices.
        """
        self._scratch.reserve(states)
        finite = [self._mix(state, gamma) for state in states]
        return all(finite)

    def _mix(self, state: BucketState, gamma: float) -> bool:
        bucket, self_weight = state.bucket, self.peers.self_weight
        if isinstance(state.ops, CpuSignOps):
            return state.ops.mix(bucket.pieces, state.corrections, gamma, state.copies, self_weight, self.slack)
        if isinstance(state.compressor, Sign):
            mix_but_zeros_(
                bucket, self._scratch.of(state), state.copies, state.corrections, gamma, self_weight, self.slack
            )
        elif bucket.dtype == bucket.compute_dtype and not bucket.scattered:
            torch._foreach_add_(bucket.pieces, state.corrections, alpha=gamma)
        else:
            correction = self._scratch.of(state)
            torch.cat(state.corrections, out=correction)
            bucket.add(correction.mul_(gamma))
        return True

    def send(self, states: Sequence[BucketState], round: int, gamma: float = 0.0) -> RoundStats:
        """q = Q(x - xhat); xhat <- xhat + q; post q to the neighbours. `absorb` completes what is returned.

        Args:
            gamma: if not 0, `mix` with it first, which together saves a pass over memory.
        """
        self._round, self._stats = round, RoundStats()
        norms = []
        self._scratch.reserve(states)
        self._messages = {state.bucket_id: self._buffers(state) for state in states}
        for state in states:
            began = time.perf_counter()
            with phase("encode"):
                message, *others = self._messages[state.bucket_id]
                stamp(message, round, self.transport.rank)
                norms.append(self._encode(state, message, gamma))
            self._stats.encode_seconds += time.perf_counter() - began
            self._post(state, message, others)
        if norms:
            total = _total(norms)
            self._stats.norms, (self._stats.error, self._stats.scale) = HostCopy(total), total
        return self._stats

    def _post(self, state: BucketState, message: Tensor, others: Sequence[Tensor]) -> None:
        """Send a message that is complete; `others`: buffers for those of the neighbours."""
        incoming = dict(zip(self.peers.receive, others, strict=True))
        transfer = SendRecv(self.transport, message, self.peers.send, incoming, self._round)
        own_weight = 0.0 if state.ops is None else self.peers.self_weight - 1.0
        self._posted.append(_Posted(state, message, incoming, transfer, own_weight))

    def can_run_in_thread(self, states: Sequence[BucketState]) -> bool:
        """May `run_in_thread` be called? Only with signs on the CPU."""
        thread = getattr(self.transport, "message_thread", None)
        able = bool(states) and all(isinstance(state.ops, CpuSignOps) for state in states)
        return able and thread is not None

    def run_in_thread(self, states: Sequence[BucketState], round: int, gamma: float) -> bool:
        """`mix`, and have the message thread `send` and `absorb`. False if x is not finite: then call `send`.

        x must not change before `wait_until_read` has returned. Copies and pulls may be read after `absorb`.
        """
        if not self.mix(states, gamma):
            return False
        self._round = round
        self._read.clear()

        def exchange() -> None:
            try:
                self.send(states, round)
            finally:
                self._read.set()
            self._take_in()

        self._absorbing = self.transport.message_thread(exchange)  # type: ignore[attr-defined]
        return True

    def wait_until_read(self) -> None:
        """Return when the message thread has read x, which may change then."""
        self._read.wait()

    def complete_pulls(self) -> None:
        """z <- z - (1 - w_kk) q_k, where `absorb` would do it. Call it before z is read between `send` and `absorb`."""
        for posted in self._posted:
            if posted.state.ops is not None:
                posted.state.ops.accumulate(posted.state.corrections, [posted.message], [posted.own_weight])
                posted.own_weight = 0.0

    def receive_in_thread(self) -> None:
        """Have the message thread wait for the messages and, with signs on the CPU, add them to z."""
        thread = getattr(self.transport, "message_thread", None)
        if thread is None or self._absorbing is not None:
            return
        if self._posted and all(isinstance(posted.state.ops, CpuSignOps) for posted in self._posted):
            self._absorbing = thread(self._take_in)
            return
        for posted in self._posted:
            posted.transfer.fetch()

    def receive(self) -> RoundStats:
        """Wait for the neighbours' messages, and z <- z + sum_j w_kj q_j; return what the round did."""
        if self._absorbing is None:
            self._take_in()
        else:
            absorbing, self._absorbing = self._absorbing, None
            began = time.perf_counter()
            with phase("wait"):
                absorbing.result()
            self._stats.limit_wait(time.perf_counter() - began)
        self._posted = []
        return self._stats

    def _take_in(self) -> None:
        corrections = []
        for posted in self._posted:
            with phase("wait"):
                self._stats.count(posted.transfer.wait())
            began = time.perf_counter()
            with phase("decode"):
                corrections.append(self._decode(posted))
            self._stats.decode_seconds += time.perf_counter() - began
        self._stats.estimate_spread(corrections, self.peers)
        if self._round == 0 and self._stats.error is not None:
            # If no parameter has changed yet, as with a learning rate of 0, equal messages mean nothing.
            answers = [self._stats.error > 0, *map(_all_the_same, self._posted)]
            self._stats.identical = torch.stack([answer.to(answers[0].device) for answer in answers]).all()

    def _buffers(self, state: BucketState) -> list[Tensor]:
        """Buffers for the message about a bucket, and for those of all neighbours."""
        nbytes, device = HEADER_BYTES + self._length(state), state.bucket.device
        buffers = self._messages.get(state.bucket_id)
        if buffers and (buffers[0].numel(), buffers[0].device) == (nbytes, device):
            return buffers
        return [torch.empty(nbytes, dtype=torch.uint8, device=device) for _ in range(1 + len(self.peers.receive))]

    def _length(self, state: BucketState) -> int:
        return state.compressor.nbytes(state.layout, state.bucket.compute_dtype)

    def _encode(self, state: BucketState, message: Tensor, gamma: float) -> Norms:
        """Mix, fill the message and move the public copy."""
        key = self._key(self.transport.rank, state)
        if state.ops is not None:
            if gamma and isinstance(state.ops, CpuSignOps):
                self.mix([state], gamma)
                gamma = 0.0
            x, moves = state.bucket.pieces, self.moves_copies
            norms = state.ops.encode(x, state.corrections, gamma, state.copies, message, key, moves)
            if norms is not None:
                seal(message)
                return norms
        elif gamma:
            self.mix([state], gamma)
        difference = self._scratch.of(state)
        state.bucket.read(difference)
        scale = torch.dot(difference, difference)
        pieces = state.bucket.split(difference)
        torch._foreach_sub_(pieces, state.copies)
        square = torch.dot(difference, difference)
        # A value that is not finite is never sent and never added to a copy: the update is empty then.
        empty = (square < math.inf).logical_not()
        if difference.device.type != "cpu" or empty:
            difference.masked_fill_(empty, 0)
            flag_empty(message, empty)
        state.compressor.encode(difference, state.layout, state.encoded(message), key)
        seal(message)
        if self.moves_copies:
            own, damping = difference.zero_(), state.compressor.damping(state.layout)
            state.compressor.decode_add_(own, state.layout, state.encoded(message), damping, key)
            torch._foreach_add_(state.copies, pieces)
            if state.ops is None:
                torch._foreach_add_(state.corrections, pieces, alpha=self.peers.self_weight - 1.0)
        return torch.stack([square, scale])

    def _decode(self, posted: _Posted) -> Tensor:
        """z <- z + sum_j w_kj q_j, and - (1 - w_kk) q_k if `_encode` has left that out; return ||z||."""
        state, incoming = posted.state, dict(sorted(posted.incoming.items()))
        empty = [peer for peer, message in incoming.items() if is_empty(message)]
        self._stats.empty_from += empty
        weights = {peer: self.peers.receive[peer] for peer in incoming if peer not in empty}
        if state.ops is not None:
            messages = [posted.message, *(incoming[peer] for peer in weights)]
            return torch.as_tensor(
                state.ops.accumulate(state.corrections, messages, [posted.own_weight, *weights.values()])
            )
        pulled, damping = self._scratch.of(state).zero_(), state.compressor.damping(state.layout)
        for peer, weight in weights.items():
            message = state.encoded(incoming[peer])
            state.compressor.decode_add_(pulled, state.layout, message, weight * damping, self._key(peer, state))
        torch._foreach_add_(state.corrections, state.bucket.split(pulled))
        return _norm(state.corrections)

    def _key(self, sender: int, state: BucketState) -> Key:
        return Key(self.seed, self._round, sender, state.bucket_id, self.draws)


def _all_the_same(posted: _Posted) -> Tensor:
    """(), bool: have all neighbours sent the same as this worker? Random compressors draw differently on each."""
    answers = [say_the_same(message, posted.message) for message in posted.incoming.values()]
    return torch.stack(answers).all() if answers else torch.zeros((), dtype=torch.bool)


def _total(norms: Sequence[Norms]) -> Tensor:
    """(2,), float64, where the first tensor among them is."""
    tensors, numbers = [n for n in norms if isinstance(n, Tensor)], [n for n in norms if not isinstance(n, Tensor)]
    if numbers:
        sums = torch.tensor([sum(column) for column in zip(*numbers, strict=True)], dtype=torch.float64)
        if not tensors:
            return sums
        tensors.append(sums)
    return torch.stack([n.to(tensors[0]) for n in tensors]).double().sum(dim=0)


def _norm(tensors: Sequence[Tensor]) -> Tensor:
    if tensors[0].device.type == "cpu":
        return torch.stack([torch.dot(t, t) for t in tensors]).sum().sqrt()
    return torch.linalg.vector_norm(torch.stack(torch._foreach_norm(list(tensors))))  # few kernels
