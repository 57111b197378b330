"""A round whose messages are sent while the next local steps compute.

    posted after step t:       q_k = x_k,t
    applied after step t + s:  x_k <- x_k + c_k,     c_k = sum_j w_kj q_j - q_k

This is the order of D-PSGD (Lian et al. 2017), x_{t+1} = W x_t - lr g(x_t), with s local steps in place of one; PD-SGDM
itself adds the steps first and mixes afterwards. The corrections of all workers sum to zero for any doubly stochastic
W, so the average moves as without the delay. All messages of a round are in memory at once: degree + 1 encoded models.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.algorithms.pd_sgdm.bucket_exchange import BucketExchange
from decent_opt.algorithms.pd_sgdm.gossip import message_dtype_of
from decent_opt.buckets.bucket import Bucket, Turn, flatten, make_buckets
from decent_opt.buckets.stats import Mixing
from decent_opt.communication import Transport
from decent_opt.topology import Peers, Topology


class OverlappedGossip:
    """Mixes a list of tensors with the neighbours of a topology, some steps later; arguments as `PeriodicGossip`."""

    def __init__(
        self,
        transport: Transport,
        topology: Topology,
        bucket_bytes: int,
        message_dtype: torch.dtype | None = None,
    ) -> None:
        self.transport, self.topology, self.bucket_bytes = transport, topology, bucket_bytes
        self.message_dtype = message_dtype
        self._exchanges: list[BucketExchange] = []

    def start(
        self,
        tensors: Sequence[Tensor],
        round: int,
        remainders: Sequence[Tensor | None] | None = None,
        turn: Turn | None = None,
        gamma: float = 1.0,
    ) -> Mixing:
        """Encode and post all buckets. The tensors may change from here on, but not their storage.

        The result says what was not finite; `finish` completes it.

        Args:
            turn: the part of them that is exchanged; None: all.
            gamma: how far to move; W becomes (1 - gamma) I + gamma W.
        """
        self._turn = turn or Turn(round)
        self._peers = self.peers_in(self._turn).damped(gamma)
        self._mixing = Mixing()
        self._exchanges = [
            BucketExchange(
                self.transport,
                self._peers,
                round,
                bucket,
                message_dtype_of(bucket, self.message_dtype),
                lambda _, nbytes, device=bucket.device: torch.empty(nbytes, dtype=torch.uint8, device=device),  # type: ignore[misc]
                self._mixing,
            )
            for bucket in self._turn.buckets(tensors, self.bucket_bytes, remainders)
        ]
        for exchange in self._exchanges:
            exchange.fetch()
        return self._mixing

    def peers_in(self, turn: Turn) -> Peers:
        """Whom this worker exchanges with."""
        return self.topology.peers(self.transport.rank, turn.graph)

    @property
    def in_flight(self) -> bool:
        """Has a round been started and not finished?"""
        return bool(self._exchanges)

    def finish(self, into: Sequence[Tensor] | None = None) -> Mixing:
        """Wait, and x <- x + c; with `into`, store c there instead.

        Args:
            into: for each tensor one of its shape and memory order, float32 at least.
        """
        norms: list[Tensor] = []
        for exchange in self._exchanges:
            bucket = exchange.bucket
            exchange.wait()
            if into is None and exchange.can_mix:
                norms.append(exchange.mix_(late=True))
                continue
            wide = torch.empty(bucket.numel, dtype=bucket.wide, device=bucket.device)
            correction = exchange.mixed(wide).sub_(exchange.own)
            norms.append(torch.linalg.vector_norm(correction))
            if into is None:
                bucket.add(correction, exchange.lost)
            else:
                if exchange.lost is not None:
                    bucket.add(torch.zeros_like(correction), exchange.lost)  # on the CPU x is 0 there already
                torch._foreach_copy_(_parts(bucket, into), bucket.split(correction))
        self._mixing.estimate_spread(norms, self._peers, self._turn.parts)
        self._exchanges = []
        return self._mixing


def apply_corrections(
    tensors: Sequence[Tensor], corrections: Sequence[Tensor], remainders: Sequence[Tensor | None], bucket_bytes: int
) -> None:
    """x <- x + c for corrections that `finish(into=...)` has stored; the same bits as `finish` itself."""
    for bucket in make_buckets(tensors, bucket_bytes, remainders):
        bucket.add(torch.cat(_parts(bucket, corrections)))


def _parts(bucket: Bucket, corrections: Sequence[Tensor]) -> list[Tensor]:
    return [flatten(corrections[index])[0][start:stop] for index, start, stop in bucket.spans]
