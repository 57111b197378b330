"""The arithmetic and the messages of CPD-SGDM, bucket by bucket. `algorithm.py` has the steps of the method.

Of its neighbors' public copies, a worker needs only the weighted sum in the consensus term

    z_k = sum_j w_kj (xhat_j - xhat_k)

So it keeps two vectors, xhat and z, however many neighbors it has, but W must be the same in every round. Since W is
symmetric and doubly stochastic, the z_k sum to 0, and mixing preserves the workers' average. With unequal hosts, that
holds for the weighted sum and average (`WeightedTopology`).
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.compression import PHILOX
from decent_opt.local_steps.cpd.bucket import BucketState
from decent_opt.local_steps.cpd.delta import DeltaCodec, Norms, Term, record_norms
from decent_opt.local_steps.cpd.fused_ops import CpuSignOps, TritonOps
from decent_opt.local_steps.messages.message import is_empty, say_the_same, seal, stamp
from decent_opt.local_steps.messages.send_recv import SendRecv
from decent_opt.local_steps.messages.stats import RoundStats
from decent_opt.monitoring.ranges import phase
from decent_opt.topology import Topology


@dataclass
class _Posted:
    """A bucket whose messages are in flight."""

    state: BucketState
    message: Tensor
    incoming: dict[int, Tensor]
    transfer: SendRecv
    own_weight: float  # the weight with which this worker's q_k must still be added to z; 0 once it has been


class CompressedGossip:
    """Mixes parameters with the neighbors of a topology by exchanging compressed differences.

    Args:
        transport: the transport to the other workers.
        topology: must have one symmetric mixing matrix for all rounds.
        seed: the seed of random compressors, the same on all ranks.

    Attributes:
        trailer: bytes to append to the next round's first message, equally many on all workers.
        trailers: after `receive`, those of this worker and its neighbors, in rank order, until the next round.
    """

    def __init__(self, transport: Transport, topology: Topology, seed: int = 0) -> None:
        self.transport = transport
        self.peers = topology.peers(transport.rank, 0)
        self.trailer = torch.zeros(0, dtype=torch.uint8)
        self.trailers: list[Tensor] = []
        self._codec = DeltaCodec(transport.rank, seed)
        self._receiving: Future[None] | None = None  # on the message thread
        self._posted: list[_Posted] = []
        self._round = -1
        self._was_identical: Tensor | None = None  # in round 0
        self._stats = RoundStats()

    @property
    def in_flight(self) -> int | None:
        """The number of the round that was sent and not yet received, or None."""
        return self._round if self._posted else None

    def mix(self, states: Sequence[BucketState], gamma: float) -> None:
        """Apply x <- x + gamma z."""
        self._codec.reserve(states)
        for state in states:
            self._codec.add_correction(state, gamma, self.peers.self_weight)

    # -- sending -------------------------------------------------------------------------------------------------

    def send(self, states: Sequence[BucketState], round: int, gamma: float = 0.0, draws: str = PHILOX) -> RoundStats:
        """Encode q = Q(x - xhat), add it to xhat, and post it. `receive` completes the returned statistics.

        Args:
            gamma: if not 0, `mix` with it first. On a GPU this saves a pass over memory.
            draws: the generator of random compressors (see `compression.Key`), the same on all ranks.
        """
        self._round = round
        self._stats = RoundStats()
        self._codec.begin_round(states, round, draws)
        norms = []
        self.trailers = []
        for state in states:
            extra = len(self.trailer) if state is states[0] else 0
            outgoing, *buffers = self._codec.buffers(state, 1 + len(self.peers.receive), extra)
            receives = dict(zip(self.peers.receive, buffers, strict=True))
            end = len(outgoing) - extra
            message = outgoing[:end]
            began = time.perf_counter()
            with phase("encode"):
                stamp(outgoing, round, self.transport.rank)
                norms.append(self._encode(state, message, gamma))
                if extra:
                    outgoing[end:].copy_(self.trailer)
                    seal(outgoing)
                    self.trailers = [
                        one[end:] for _, one in sorted({**receives, self.transport.rank: outgoing}.items())
                    ]
            self._stats.encode_seconds += time.perf_counter() - began
            incoming = {peer: buffer[:end] for peer, buffer in receives.items()}
            transfer = SendRecv(self.transport, outgoing, self.peers.send, receives, round)
            own_weight = 0.0 if state.ops is None else self.peers.self_weight - 1.0
            self._posted.append(_Posted(state, message, incoming, transfer, own_weight))
        record_norms(self._stats, norms)
        return self._stats

    def _encode(self, state: BucketState, message: Tensor, gamma: float) -> Norms:
        """Mix, fill the message, and update the public copy."""
        if gamma and not isinstance(state.ops, TritonOps):  # only the Triton kernel mixes while it encodes
            self.mix([state], gamma)
            gamma = 0.0
        if state.ops is not None:
            key = self._codec.key(self.transport.rank, state)
            norms = state.ops.encode(state.bucket.pieces, state.corrections, gamma, state.copies, message, key)
            if norms is not None:
                seal(message)
                return norms
        norms = self._codec.encode_in_torch(state, message)
        own = state.bucket.split(self._codec.decode(state, [Term(self.transport.rank, message, 1.0)]))
        torch._foreach_add_(state.copies, own)
        if state.ops is None:  # a fused kernel adds this term together with the neighbors' messages
            torch._foreach_add_(state.corrections, own, alpha=self.peers.self_weight - 1.0)
        return norms

    # -- receiving -----------------------------------------------------------------------------------------------

    def receive_in_thread(self) -> None:
        """Let the message thread wait for the messages. With the fused CPU kernel, it also adds them to z."""
        thread = getattr(self.transport, "message_thread", None)
        if thread is None:
            return
        if self._posted and all(isinstance(posted.state.ops, CpuSignOps) for posted in self._posted):
            self._receiving = thread(self._receive)
            return
        for posted in self._posted:
            posted.transfer.fetch()

    def receive(self) -> RoundStats:
        """Wait for the neighbors' messages and add them to z. Return the statistics of the round."""
        receiving, self._receiving = self._receiving, None
        if receiving is not None:
            began = time.perf_counter()
            with phase("wait"):
                receiving.result()
            self._stats.limit_wait(time.perf_counter() - began)
        else:
            self._receive()
        self._posted = []
        return self._stats

    def complete_consensus_terms(self) -> None:
        """Add this worker's own message to z now. Call this before reading z between `send` and `receive`."""
        for posted in self._posted:
            if posted.state.ops is not None:
                posted.state.ops.accumulate(posted.state.corrections, [posted.message], [posted.own_weight])
                posted.own_weight = 0.0

    def _receive(self) -> None:
        norms = []
        for posted in self._posted:
            with phase("wait"):
                self._stats.count(posted.transfer.wait())
            began = time.perf_counter()
            with phase("decode"):
                norms.append(self._decode(posted))
            self._stats.decode_seconds += time.perf_counter() - began
        self._stats.estimate_spread(norms, self.peers)
        if self._round <= 1 and self._stats.error is not None:
            # Equal messages mean nothing if no parameter has changed yet, as with a learning rate of 0.
            answers = [self._stats.error > 0, *map(_all_sent_the_same, self._posted)]
            is_identical = torch.stack([answer.to(answers[0].device) for answer in answers]).all()
            if self._round == 0:  # Its fragment may have had no gradient yet, only weight decay, as LoRA's A.
                self._was_identical = is_identical
            elif self._was_identical is not None:
                self._stats.identical = is_identical & self._was_identical.to(is_identical.device)

    def _decode(self, posted: _Posted) -> Tensor:
        """Add the neighbors' messages to z, and this worker's own unless `_encode` did. Return ||z||."""
        state = posted.state
        terms = []
        for peer, message in sorted(posted.incoming.items()):
            if is_empty(message):
                self._stats.empty_from.append(peer)
            else:
                terms.append(Term(peer, message, self.peers.receive[peer]))
        if state.ops is not None:
            messages = [posted.message, *(term.message for term in terms)]
            weights = [posted.own_weight, *(term.weight for term in terms)]
            return torch.as_tensor(state.ops.accumulate(state.corrections, messages, weights))
        torch._foreach_add_(state.corrections, state.bucket.split(self._codec.decode(state, terms)))
        return _norm(state.corrections)


def _all_sent_the_same(posted: _Posted) -> Tensor:
    """Return a boolean scalar: whether every neighbor sent the same payload as this worker."""
    answers = [say_the_same(message, posted.message) for message in posted.incoming.values()]
    return torch.stack(answers).all() if answers else torch.zeros((), dtype=torch.bool)


def _norm(tensors: Sequence[Tensor]) -> Tensor:
    if tensors[0].device.type == "cpu":
        return torch.stack([torch.dot(t, t) for t in tensors]).sum().sqrt()
    return torch.linalg.vector_norm(torch.stack(torch._foreach_norm(list(tensors))))  # few kernel launches
