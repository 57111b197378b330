"""The communication step of PD-SGDM, in which each worker averages its tensors with those of its neighbors.

    x_k <- sum_j w_kj x_j          (arXiv 2008.10435; also D-PSGD at p = 1)

If messages have a narrower dtype than the tensors (for example, q = x rounded to bfloat16), the difference is applied
instead: x_k <- x_k + sum_j w_kj q_j - q_k. This preserves the workers' average regardless of rounding.

`PeriodicGossip` is blocking and has two phases. `start` encodes and posts the first bucket. `finish` waits for it,
mixes it in place, and continues bucket by bucket. At most degree + 2 buckets are in memory at a time: the worker's own
message, one message per neighbor, and the sum.

`OverlappedGossip` overlaps communication with the next s local steps:

    posted after step t:       q_k = x_k,t
    applied after step t + s:  x_k <- x_k + c_k,     c_k = sum_j w_kj q_j - q_k

This is the order of D-PSGD (Lian et al. 2017), x_{t+1} = W x_t - lr g(x_t), with s local steps instead of one. PD-SGDM
itself applies the steps first and mixes afterward. The workers' corrections sum to zero for any doubly stochastic W, so
the delay does not affect how the average moves. All messages of a round are in memory at once, which amounts to
degree + 1 encoded models.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import cached_property

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.communication.transport import senders_of
from decent_opt.local_steps.messages.stats import RoundStats
from decent_opt.local_steps.pd.bucket_exchange import BucketExchange
from decent_opt.replica.bucket import Bucket, Fragment, make_buckets
from decent_opt.topology import Peers, Topology


class _GossipBase:
    """The settings and peer lookup that blocking and overlapped gossip share."""

    def __init__(
        self,
        transport: Transport,
        topology: Topology,
        bucket_bytes: int,
        message_dtype: torch.dtype | None = None,
    ) -> None:
        self.transport = transport
        self.topology = topology
        self.bucket_bytes = bucket_bytes
        self.message_dtype = message_dtype

    def peers_in(self, fragment: Fragment) -> Peers:
        """Return the peers with which this worker exchanges a fragment."""
        return self.topology.peers(self.transport.rank, fragment.graph)


class PeriodicGossip(_GossipBase):
    """Blocking gossip that mixes a list of tensors with the neighbors in a topology.

    Args:
        transport: this worker's connection to the others.
        topology: provides the mixing matrix of each round.
        bucket_bytes: the maximum payload size of one message.
        message_dtype: the dtype of the messages, used if it is narrower than the tensors'. None sends them unchanged.
    """

    def start(
        self,
        tensors: Sequence[Tensor],
        round: int,
        remainders: Sequence[Tensor | None] | None = None,
        fragment: Fragment | None = None,
    ) -> None:
        """Encode and post the first bucket. The tensors must not change until `finish` is called.

        Args:
            fragment: the fragment to exchange. None exchanges all tensors.
        """
        self._round = round
        self._fragment = fragment or Fragment(round)
        self._peers = self.peers_in(self._fragment)
        self._buckets = self._fragment.buckets(tensors, self._limit(tensors), remainders)
        self._stats = RoundStats()
        self._norms: list[Tensor] = []
        self._post_first()

    def _limit(self, tensors: Sequence[Tensor]) -> int:
        """Return the maximum bucket size in bytes for these tensors."""
        return self.bucket_bytes

    def _post_first(self) -> None:
        if self._buckets:
            self._exchange = self._post(self._buckets[0])

    def finish(self) -> RoundStats:
        """Apply x <- sum_j w_kj x_j in place, bucket by bucket, and return the round's statistics."""
        for index, bucket in enumerate(self._buckets):
            self._mix(bucket)
            if index + 1 < len(self._buckets):
                self._exchange = self._post(self._buckets[index + 1])
        return self._done()

    def _done(self) -> RoundStats:
        self._stats.estimate_spread(self._norms, self._peers, self._fragment.parts)
        self._buckets = []
        # Keep CPU buffers for the next round, since page faults on new memory take as long as the round itself.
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
        """Wait for the posted bucket and mix it."""
        exchange = self._exchange
        exchange.wait()
        if exchange.can_mix:
            self._norms.append(exchange.mix_())
            return
        total = self._pool(bucket, "sum", bucket.numel * bucket.compute_dtype.itemsize).view(bucket.compute_dtype)
        mixed = exchange.mixed(total)
        began = time.perf_counter()
        if exchange.dtype == bucket.compute_dtype or exchange.dtype == bucket.dtype:
            bucket.write(mixed)
            # The sends have completed, so the outgoing buffer can be reused for the correction.
            self._norms.append(torch.linalg.vector_norm(exchange.own.sub_(mixed)))
        else:
            correction = mixed.sub_(exchange.own)
            self._norms.append(torch.linalg.vector_norm(correction))
            bucket.add(correction, exchange.lost)
        self._stats.decode_seconds += time.perf_counter() - began

    @cached_property
    def _pools(self) -> dict[object, Tensor]:
        """Reusable buffers, keyed by slot and bucket kind."""
        return {}

    def _pool(self, bucket: Bucket, slot: str, nbytes: int) -> Tensor:
        # The buckets of a round reuse one allocation per slot. With an allocation per bucket, the heap would grow by
        # the size of the model, because the freed blocks are slightly too small for the next bucket.
        key = (slot, bucket.kind)
        if key not in self._pools or self._pools[key].numel() < nbytes:
            longest = max(b.numel for b in self._buckets if b.kind == bucket.kind)
            capacity = nbytes + (longest - bucket.numel) * bucket.compute_dtype.itemsize
            self._pools[key] = torch.empty(capacity, dtype=torch.uint8, device=bucket.device)
        return self._pools[key][:nbytes]


class HostGossip(PeriodicGossip):
    """Blocking gossip between hosts whose workers hold the same parameters and share the work of mixing them.

    With g workers per host, worker i exchanges every g-th bucket with its counterparts on the neighboring hosts and
    broadcasts the result within its host. A host thus sends each parameter once per neighbor, using all its network
    interfaces, and its workers stay bit-identical.

    Args:
        transport: the connection to the counterparts on the other hosts.
        intra_node: the connection to the workers on this host.
        topology, bucket_bytes, message_dtype: see `PeriodicGossip`. The nodes of the topology are hosts.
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
        self._senders = senders_of(transport, intra_node)  # g; any further workers only receive the results

    def _limit(self, tensors: Sequence[Tensor]) -> int:
        # Make the buckets small enough that each worker on the host gets at least one.
        workers = self._senders * self._fragment.parts
        share = -(-sum(t.nbytes for t in tensors) // workers)
        return max(1, min(self.bucket_bytes, share))

    def _post_first(self) -> None:
        if self.intra_node.rank < min(self._senders, len(self._buckets)):
            self._exchange = self._post(self._buckets[self.intra_node.rank])

    def finish(self) -> RoundStats:
        """Mix this worker's buckets and broadcast the results within the host."""
        senders = self._senders
        local_rank = self.intra_node.rank
        own = range(local_rank, len(self._buckets) if local_rank < senders else 0, senders)
        for wave in range(0, len(self._buckets), senders):
            if wave + local_rank in own:
                self._mix(self._buckets[wave + local_rank])
            for source, bucket in enumerate(self._buckets[wave : wave + senders]):
                values = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
                if source == local_rank:
                    bucket.read(values)
                self.intra_node.broadcast_([values], source=source)
                if source != local_rank:
                    bucket.write(values)
            if wave + senders + local_rank in own:
                self._exchange = self._post(self._buckets[wave + senders + local_rank])
        self._norms = [norm * senders**0.5 for norm in self._norms]  # This worker has mixed only its share.
        return self._done()


class OverlappedGossip(_GossipBase):
    """Gossip that overlaps with compute and is applied some steps later. See `PeriodicGossip` for the arguments."""

    _exchanges: Sequence[BucketExchange] = ()  # the exchanges of the round in flight

    def start(
        self,
        tensors: Sequence[Tensor],
        round: int,
        remainders: Sequence[Tensor | None] | None = None,
        fragment: Fragment | None = None,
        gamma: float = 1.0,
    ) -> RoundStats:
        """Encode and post all buckets. Afterward the tensors' values may change, but their storage must not.

        Args:
            fragment: the fragment to exchange. None exchanges all tensors.
            gamma: the consensus step size, which turns W into (1 - gamma) I + gamma W.

        Returns:
            The round's statistics, which already flag the non-finite tensors. `finish` completes them.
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

    def finish(self, into: Sequence[Tensor] | None = None) -> RoundStats:
        """Wait for the messages and apply the correction, x <- x + c.

        Args:
            into: if given, c is stored here instead of being applied. It holds one tensor per exchanged tensor, with
                the same shape and memory order and in at least float32.
        """
        norms: list[Tensor] = []
        for exchange in self._exchanges:
            bucket = exchange.bucket
            exchange.wait()
            if into is None and exchange.can_mix:
                norms.append(exchange.mix_(late=True))
                continue
            total = torch.empty(bucket.numel, dtype=bucket.compute_dtype, device=bucket.device)
            correction = exchange.mixed(total).sub_(exchange.own)
            norms.append(torch.linalg.vector_norm(correction))
            if into is None:
                bucket.add(correction, exchange.lost)
            else:
                if exchange.lost is not None:
                    bucket.add(torch.zeros_like(correction), exchange.lost)  # on the CPU, x was already zeroed
                torch._foreach_copy_(bucket.cut_alike(into), bucket.split(correction))
        self._stats.estimate_spread(norms, self._peers, self._fragment.parts)
        self._exchanges = ()
        return self._stats


def message_dtype_of(bucket: Bucket, wanted: torch.dtype | None) -> torch.dtype:
    """Return the message dtype of a bucket: `wanted` if it is narrower, otherwise the dtype of the bucket's values."""
    full = bucket.compute_dtype if bucket.remainders else bucket.dtype
    return wanted if wanted is not None and wanted.itemsize < full.itemsize else full


def apply_corrections(
    tensors: Sequence[Tensor], corrections: Sequence[Tensor], remainders: Sequence[Tensor | None], bucket_bytes: int
) -> None:
    """Apply the corrections stored by `OverlappedGossip.finish(into=...)`, bit-identically to `finish` itself."""
    for bucket in make_buckets(tensors, bucket_bytes, remainders):
        bucket.add(torch.cat(bucket.cut_alike(corrections)))
