"""The gossip exchange of one bucket: encode it, post it, wait for the neighbors' messages, and sum them.

    q = x, or x rounded to a narrower message dtype;      mixed = sum_j w_kj q_j      (in at least float32)

Terms are summed in rank order, so that workers with the same weights get bit-identical results.

Non-finite values are never sent. A worker whose bucket contains one sends zeros, marked as an empty update. Its
neighbors substitute their own values, and the worker itself takes the weighted mean of its neighbors' values.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.local_steps.messages.message import (
    HEADER_BYTES,
    flag_empty,
    flagged_empty,
    is_empty,
    payload,
    say_the_same,
    seal,
    stamp,
)
from decent_opt.local_steps.messages.send_recv import SendRecv
from decent_opt.local_steps.messages.stats import RoundStats
from decent_opt.monitoring.ranges import phase
from decent_opt.native import cpu
from decent_opt.replica.bucket import Bucket, not_finite
from decent_opt.topology import Peers

Allocate = Callable[[str, int], Tensor]
"""allocate(slot, nbytes) -> uint8 buffer; the slot name lets a round reuse its buffers."""


class BucketExchange:
    """The exchange of one bucket, which is encoded and posted on construction.

    Call `wait`, and then either `mix_` or `mixed` to compute the weighted sum.
    """

    def __init__(
        self,
        transport: Transport,
        peers: Peers,
        round: int,
        bucket: Bucket,
        dtype: torch.dtype,
        allocate: Allocate,
        stats: RoundStats,
    ) -> None:
        self.transport = transport
        self.peers = peers
        self.round = round
        self.bucket = bucket
        self.dtype = dtype
        self.stats = stats
        self._absent: dict[int, Tensor] = {}  # on an accelerator, whether each neighbor's update was empty
        began = time.perf_counter()
        with phase("encode"):
            self._encode(allocate)
        stats.encode_seconds += time.perf_counter() - began
        if round == 0 and peers.receive and stats.identical is None:
            stats.identical = torch.ones((), dtype=torch.bool, device=self._message.device)
        self._transfer = SendRecv(transport, self._message, peers.send, self._incoming, round)

    def _encode(self, allocate: Allocate) -> None:
        nbytes = HEADER_BYTES + self.bucket.numel * self.dtype.itemsize
        self._message = allocate("out", nbytes)
        # Slots are named by position instead of by peer, since the peers may change between rounds.
        self._incoming = {peer: allocate(f"in {slot}", nbytes) for slot, peer in enumerate(self.peers.receive)}
        stamp(self._message, self.round, self.transport.rank)
        pieces = self.bucket.pieces
        self._native = self.dtype == torch.float32 and self.bucket.is_native
        checksum = cpu.gather(pieces, self.own) if self._native else None
        bad = not_finite(pieces) if checksum is None else torch.zeros(len(pieces), dtype=torch.bool)
        self.stats.bad.append((self.bucket, bad))
        self._empty = bad.any()
        if checksum is None:
            self._fill()
        seal(self._message, checksum)

    def _fill(self) -> None:
        flag_empty(self._message, self._empty)
        if self.lost is None and self._empty:
            self.bucket.zero_()
        self.bucket.read(self.own)
        if self.lost is not None:
            self.own.masked_fill_(self.lost, 0)
        if self.dtype == torch.float16 and self.bucket.dtype != torch.float16:
            largest = torch.finfo(torch.float16).max
            self.own.clamp_(-largest, largest)  # keep finite values from overflowing

    @property
    def lost(self) -> Tensor | None:
        """Whether x was non-finite, for `Bucket.add`. None on the CPU, where a non-finite x has already been zeroed."""
        return None if self._empty.device.type == "cpu" else self._empty

    @property
    def own(self) -> Tensor:
        """The payload q_k that this worker sent, of shape (numel,). It may be overwritten after `mixed` returns."""
        return payload(self._message).view(self.dtype)

    def fetch(self) -> None:
        """Start receiving in the background. See `SendRecv.fetch`."""
        self._transfer.fetch()

    def wait(self) -> None:
        """Wait for the neighbors' messages and verify them."""
        with phase("wait"):
            self.stats.count(self._transfer.wait())
        if self.stats.identical is not None:
            for message in self._incoming.values():
                self.stats.identical &= say_the_same(message, self._message).to(self.stats.identical.device)

    @property
    def can_mix(self) -> bool:
        """Whether `mix_`, which takes fewer passes over memory, can be used instead of `mixed`."""
        return self._native and not self._empty

    def mix_(self, late: bool = False) -> Tensor:
        """Apply x <- sum_j w_kj q_j in place and return the norm of the update.

        The result is bit-identical to that of `mixed`.

        Args:
            late: whether x may have changed since it was sent. If so, x <- x + (sum_j w_kj q_j - q_k).
        """
        began = time.perf_counter()
        with phase("decode"):
            weights = self._weights()
            terms = [self._term(peer) for peer in weights]
            moved = cpu.average_(self.bucket.pieces, terms, list(weights.values()), self.own, late)
        self.stats.decode_seconds += time.perf_counter() - began
        return moved

    def mixed(self, into: Tensor) -> Tensor:
        """Compute sum_j w_kj q_j in `into`, a tensor of shape (numel,) in at least float32, and return it.

        q_k replaces any non-finite q_j. If q_k itself is non-finite, the result is the neighbors' weighted mean.
        """
        began = time.perf_counter()
        with phase("decode"):
            into.zero_()
            for peer, weight in self._weights().items():
                into.add_(self._term(peer), alpha=weight)
            if self._empty.device.type != "cpu" or self._empty:
                finite = self._finite_weight()
                self.stats.lost.append(self._empty & (finite == 0))
                into.div_(torch.where(self._empty, finite, 1.0))
        self.stats.decode_seconds += time.perf_counter() - began
        return into

    def _weights(self) -> dict[int, float]:
        return dict(sorted({self.transport.rank: self.peers.self_weight, **self.peers.receive}.items()))

    def _term(self, peer: int) -> Tensor:
        """Return a peer's payload q_j, or q_k if the peer's update is empty."""
        if peer == self.transport.rank:
            return self.own
        message = self._incoming[peer]
        term = payload(message).view(self.dtype)
        if message.device.type != "cpu":
            self._absent[peer] = flagged_empty(message)
            return torch.where(self._absent[peer], self.own, term)
        if not is_empty(message):
            return term
        if peer not in self.stats.empty_from:
            self.stats.empty_from.append(peer)
        return self.own

    def _finite_weight(self) -> Tensor:
        """Return the sum of w_kj over the neighbors whose update is not empty."""
        total = torch.zeros((), device=self._empty.device)
        for peer, weight in self.peers.receive.items():
            absent = self._absent[peer] if peer in self._absent else flagged_empty(self._incoming[peer])
            total.add_(absent.logical_not(), alpha=weight)
        return total
