"""One round of PD-SGDM: every worker replaces its tensors by a weighted average with its neighbours'.

    x_k <- sum_j w_kj x_j          (arXiv 2008.10435, the communication step of PD-SGDM; also D-PSGD at p = 1)

With messages narrower than the tensors (q = x rounded to bfloat16, say) the difference is applied instead,
x_k <- x_k + sum_j w_kj q_j - q_k, which keeps the workers' average whatever the rounding.

A round has two phases. `start` encodes and posts the first bucket. `finish` waits for it, mixes it in place, and goes
on bucket by bucket. A round never holds more than degree + 2 buckets: its own message, one from each neighbour, and the
sum.

A round whose messages are sent while the next local steps compute.

    posted after step t:       q_k = x_k,t
    applied after step t + s:  x_k <- x_k + c_k,     c_k = sum_j w_kj q_j - q_k

This is the order of D-PSGD (Lian et al. 2017), x_{t+1} = W x_t - lr g(x_t), with s local steps in place of one; PD-SGDM
itself adds the steps first and mixes afterwards. The corrections of all workers sum to zero for any doubly stochastic
W, so the average moves as without the delay. All messages of a round are in memory at once: degree + 1 encoded models.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.algorithms.pd_sgdm.bucket_exchange import BucketExchange
from decent_opt.buckets.bucket import Bucket, Fragment, flatten, make_buckets
from decent_opt.buckets.stats import RoundStats
from decent_opt.communication import Transport
from decent_opt.topology import Peers, Topology


class PeriodicGossip:
    """Mixes a list of tensors with the neighbours of a topology.

    Args:
        transport: this worker's access to the others.
        topology: mixing matrix of each round.
        bucket_bytes: upper limit of one message's payload.
        message_dtype: of the messages, where it is narrower than the tensors; None sends them as they are.
    """

    def __init__(
        self,
        transport: Transport,
        topology: Topology,
        bucket_bytes: int,
        message_dtype: torch.dtype | None = None,
    ) -> None:
        self.transport, self.topology, self.bucket_bytes = transport, topology, bucket_bytes
        self.message_dtype = message_dtype
        self._pools: dict[object, Tensor] = {}

    def start(
        self,
        tensors: Sequence[Tensor],
        round: int,
        remainders: Sequence[Tensor | None] | None = None,
        fragment: Fragment | None = None,
    ) -> None:
        """Encode and post the first bucket. The tensors must not change before `finish`.

        Args:
            turn: the part of them that is exchanged; None: all.
        """
        self._round, self._fragment = round, fragment or Fragment(round)
        self._peers = self.peers_in(self._fragment)
        self._buckets = self._fragment.buckets(tensors, self._limit(tensors), remainders)
        self._stats, self._norms = RoundStats(), list[Tensor]()
        self._post_first()

    def peers_in(self, fragment: Fragment) -> Peers:
        """Whom this worker exchanges with."""
        return self.topology.peers(self.transport.rank, fragment.graph)

    def _limit(self, tensors: Sequence[Tensor]) -> int:
        """The upper limit of a bucket of these tensors."""
        return self.bucket_bytes

    def _post_first(self) -> None:
        if self._buckets:
            self._exchange = self._post(self._buckets[0])

    def finish(self) -> RoundStats:
        """x <- sum_j w_kj x_j, in place and bucket by bucket; return what was moved."""
        for index, bucket in enumerate(self._buckets):
            self._mix(bucket)
            if index + 1 < len(self._buckets):
                self._exchange = self._post(self._buckets[index + 1])
        return self._done()

    def _done(self) -> RoundStats:
        self._stats.estimate_spread(self._norms, self._peers, self._fragment.parts)
        self._buckets = []
        # On the CPU they are kept for the next round: page faults of new memory take as long as the round's own work.
        self._pools = {key: pool for key, pool in self._pools.items() if pool.device.type == "cpu"}
        return self._stats

    def _post(self, bucket: Bucket) -> BucketExchange:
        dtype = message_dtype_of(bucket, self.message_dtype)

        def allocate(slot: str, nbytes: int) -> Tensor:
            return self._pool(bucket, slot, nbytes)

        exchange = BucketExchange(self.transport, self._peers, self._round, bucket, dtype, allocate, self._stats)
        exchange.fetch()
        return exchange

    def _mix(self, bucket: Bucket) -> None:
        """Mix the bucket that has been posted."""
        exchange = self._exchange
        exchange.wait()
        if exchange.can_mix:
            self._norms.append(exchange.mix_())
            return
        wide = self._pool(bucket, "sum", bucket.numel * bucket.compute_dtype.itemsize).view(bucket.compute_dtype)
        mixed = exchange.mixed(wide)
        began = time.perf_counter()
        if exchange.dtype == bucket.compute_dtype or exchange.dtype == bucket.dtype:
            bucket.write(mixed)
            # The sends are done, so the message can hold the correction.
            self._norms.append(torch.linalg.vector_norm(exchange.own.sub_(mixed)))
        else:
            correction = mixed.sub_(exchange.own)
            self._norms.append(torch.linalg.vector_norm(correction))
            bucket.add(correction, exchange.lost)
        self._stats.decode_seconds += time.perf_counter() - began

    def _pool(self, bucket: Bucket, slot: str, nbytes: int) -> Tensor:
        # All buckets of a round use one allocation per slot, one after the other. With a new one for each bucket the
        # heap would grow by the size of the model: the next bucket does not quite fit into the holes.
        key = (slot, bucket.kind)
        if key not in self._pools or self._pools[key].numel() < nbytes:
            longest = max(b.numel for b in self._buckets if b.kind == bucket.kind)
            most = nbytes + (longest - bucket.numel) * bucket.compute_dtype.itemsize
            self._pools[key] = torch.empty(most, dtype=torch.uint8, device=bucket.device)
        return self._pools[key][:nbytes]


class HostGossip(PeriodicGossip):
    """`PeriodicGossip` between hosts, whose workers hold the same parameters and share the work of mixing them.

    Of g workers on a host, worker i exchanges every g-th bucket with its counterparts on the neighbouring hosts, and
    broadcasts the result inside its host. So a host sends each parameter once per neighbour, over all its network
    cards, and its workers stay equal bit for bit.

    Args:
        transport: to the counterparts on the other hosts.
        inside: to the workers of the own host.
        topology, bucket_bytes, message_dtype: as in `PeriodicGossip`; the topology's workers are the hosts.
    """

    def __init__(
        self,
        transport: Transport,
        intra_node: Transport,
        topology: Topology,
        bucket_bytes: int,
        message_dtype: torch.dtype | None = None,
    ) -> None:
        super().__init__(transport, topology, bucket_bytes, message_dtype)
        self.intra_node = intra_node

    def _limit(self, tensors: Sequence[Tensor]) -> int:
        # At least one bucket for each worker of the host.
        workers = self.intra_node.size * self._fragment.parts
        share = -(-sum(t.nbytes for t in tensors) // workers)
        return max(1, min(self.bucket_bytes, share))

    def _post_first(self) -> None:
        if self.intra_node.rank < len(self._buckets):
            self._exchange = self._post(self._buckets[self.intra_node.rank])

    def finish(self) -> RoundStats:
        """Mix this worker's buckets, and exchange the results inside the host."""
        g, me = self.intra_node.size, self.intra_node.rank
        for wave in range(0, len(self._buckets), g):
            if wave + me < len(self._buckets):
                self._mix(self._buckets[wave + me])
            for place, bucket in enumerate(self._buckets[wave : wave + g]):
                values = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
                if place == me:
                    bucket.read(values)
                self.intra_node.broadcast_([values], source=place)
                if place != me:
                    bucket.write(values)
            if wave + g + me < len(self._buckets):
                self._exchange = self._post(self._buckets[wave + g + me])
        self._norms = [norm * g**0.5 for norm in self._norms]  # this worker has seen one g-th of the elements
        return self._done()


def message_dtype_of(bucket: Bucket, wanted: torch.dtype | None) -> torch.dtype:
    """The dtype of the messages about a bucket: what is wanted if that is narrower, else that of its full value."""
    full = bucket.compute_dtype if bucket.remainders else bucket.dtype
    return wanted if wanted is not None and wanted.itemsize < full.itemsize else full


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
        fragment: Fragment | None = None,
        gamma: float = 1.0,
    ) -> RoundStats:
        """Encode and post all buckets. The tensors may change from here on, but not their storage.

        The result says what was not finite; `finish` completes it.

        Args:
            turn: the part of them that is exchanged; None: all.
            gamma: how far to move; W becomes (1 - gamma) I + gamma W.
        """
        self._fragment = fragment or Fragment(round)
        self._peers = self.peers_in(self._fragment).damped(gamma)
        self._stats = RoundStats()
        self._exchanges = [
            BucketExchange(
                self.transport,
                self._peers,
                round,
                bucket,
                message_dtype_of(bucket, self.message_dtype),
                lambda _, nbytes, device=bucket.device: torch.empty(nbytes, dtype=torch.uint8, device=device),  # type: ignore[misc]
                self._stats,
            )
            for bucket in self._fragment.buckets(tensors, self.bucket_bytes, remainders)
        ]
        for exchange in self._exchanges:
            exchange.fetch()
        return self._stats

    def peers_in(self, fragment: Fragment) -> Peers:
        """Whom this worker exchanges with."""
        return self.topology.peers(self.transport.rank, fragment.graph)

    @property
    def in_flight(self) -> bool:
        """Has a round been started and not finished?"""
        return bool(self._exchanges)

    def finish(self, into: Sequence[Tensor] | None = None) -> RoundStats:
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
            wide = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
            correction = exchange.mixed(wide).sub_(exchange.own)
            norms.append(torch.linalg.vector_norm(correction))
            if into is None:
                bucket.add(correction, exchange.lost)
            else:
                if exchange.lost is not None:
                    bucket.add(torch.zeros_like(correction), exchange.lost)  # on the CPU x is 0 there already
                torch._foreach_copy_(_parts(bucket, into), bucket.split(correction))
        self._stats.estimate_spread(norms, self._peers, self._fragment.parts)
        self._exchanges = []
        return self._stats


def apply_corrections(
    tensors: Sequence[Tensor], corrections: Sequence[Tensor], remainders: Sequence[Tensor | None], bucket_bytes: int
) -> None:
    """x <- x + c for corrections that `finish(into=...)` has stored; the same bits as `finish` itself."""
    for bucket in make_buckets(tensors, bucket_bytes, remainders):
        bucket.add(torch.cat(_parts(bucket, corrections)))


def _parts(bucket: Bucket, corrections: Sequence[Tensor]) -> list[Tensor]:
    return [flatten(corrections[index])[0][start:stop] for index, start, stop in bucket.spans]
