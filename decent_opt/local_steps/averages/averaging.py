"""Average the workers' replicas, either permanently or inside a block, and measure the consensus distance."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.communication.transport import world_of
from decent_opt.local_steps.algorithm import Algorithm
from decent_opt.local_steps.averages.compressed_average import CompressedAverage, Hinted
from decent_opt.local_steps.peer_loss import Surviving
from decent_opt.local_steps.state import outer_momentum
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY
from decent_opt.local_steps.state.sharding import ShardedState
from decent_opt.replica.bucket import flatten
from decent_opt.replica.checksums import checksums
from decent_opt.replica.collectives import Remainders, average_, broadcast_, distance, restored

_SMALL_TENSOR = 256  # elements; it would mostly be padding
_SMALL_MODEL = 2**14  # elements; it arrives before the round trips of a compressed average would end


class Consensus:
    """Computes averages of everything that the workers share. All methods are collective.

    Args:
        surviving: returns the context that handles the loss of a peer (`Surviving` in `peer_loss.py`).
        sharded: with `shard_state`, a rank averages the parameters that it owns, and receives the rest from the other
            ranks of its host.

    Attributes:
        compresses: whether a method with compressed rounds also compresses its averages. Otherwise they are exact.
    """

    def __init__(self, algorithm: Algorithm, surviving: Surviving, sharded: ShardedState | None = None) -> None:
        self.algorithm = algorithm
        self._surviving = surviving
        self._sharded = sharded
        self.compresses = False

    @torch.no_grad()
    def reach_(self) -> None:
        """Replace parameters and buffers by the workers' average: x_k <- (1/n) sum_j x_j.

        The round in flight is completed first. Outer momentum is averaged as well, because workers with different
        x_prev would diverge again in the next round.
        """
        algorithm = self.algorithm
        with self._surviving():
            algorithm.finish_round()
            algorithm.replica.agree(algorithm.transport, now=True)
            algorithm.non_optimized.agree(algorithm.transport)
            tensors, remainders = self._shared_tensors()
            state = algorithm.optimizer.state
            outer_state = [
                state[t][k]
                for t in tensors
                for k in (outer_momentum.X_PREV, outer_momentum.VELOCITY)
                if k in state.get(t, {})
            ]
            self._average_([*tensors, *outer_state], [*remainders, *[None] * len(outer_state)])
            algorithm.on_synchronized()
            if self._sharded is not None:
                self._sharded.broadcast_()
            algorithm.non_optimized.make_equal_(algorithm.transport, algorithm.bucket_bytes)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Hold the workers' average inside the block, and restore every worker's own values after it.

        The pending corrections of a round in flight sum to zero over the workers, so the average does not need them.
        """
        entered = False
        with ExitStack() as block:
            while not entered:
                with self._surviving(), ExitStack() as attempt:  # if a peer is lost, another attempt follows
                    algorithm = self.algorithm
                    non_optimized = algorithm.non_optimized
                    transport = algorithm.transport
                    bucket_bytes = algorithm.bucket_bytes
                    if self.compresses and algorithm.compressor is not None:
                        algorithm.finish_round()
                    algorithm.replica.agree(transport, now=True)
                    non_optimized.agree(transport)
                    tensors, remainders = self._shared_tensors()
                    attempt.enter_context(restored([*tensors, *(r for r in remainders if r is not None)]))
                    with torch.no_grad():
                        self._average_(tensors, remainders)
                    if self._sharded is not None:
                        attempt.enter_context(restored(self._sharded.others()))
                        self._sharded.broadcast_()
                    attempt.enter_context(restored(non_optimized.tensors()))
                    non_optimized.make_equal_(transport, bucket_bytes)
                    block.push(attempt.pop_all())
                    entered = True
            yield

    def distance(self) -> float:
        """Return the exact consensus distance of the parameters, sqrt((1/n) sum_k ||x_k - xbar||^2)."""
        while True:
            with self._surviving():
                return self._distance()

    def _average_(self, tensors: list[Tensor], remainders: Remainders) -> None:
        """Average the tensors, unless their checksums show that all workers have the same."""
        algorithm = self.algorithm
        transport = algorithm.transport
        began = time.perf_counter()
        values = [tensor.detach() for tensor in (*tensors, *remainders) if tensor is not None and tensor.numel()]
        hints = self._hints(tensors) if self.compresses else {}
        own = checksums({str(index): tensor for index, tensor in enumerate(values)})
        answers = transport.gather((own, list(hints)))
        if all(other == own for other, _ in answers):
            return
        if any(indices != list(hints) for _, indices in answers):
            hints = {}

        host = algorithm.transports.intra_node if algorithm.transports.each_holds_all else None
        hinted = [Hinted(tensors[index], remainders[index], terms) for index, terms in hints.items()]
        exact = [index for index in range(len(tensors)) if index not in hints]
        tensors = [tensors[index] for index in exact]
        remainders = [remainders[index] for index in exact]
        with algorithm.finite_masks():
            sent = CompressedAverage(transport, host).run_(hinted) if hinted else 0
            sent += _average_exactly_(transport, host, tensors, remainders, algorithm.bucket_bytes)
        if host is not None:
            sent = sum(host.gather(sent)) // host.size
        algorithm.monitor.report.add_average(sent, time.perf_counter() - began)

    def _hints(self, tensors: list[Tensor]) -> dict[int, list[Tensor]]:
        """Return, by index, the terms of `Hinted` for the tensors whose average can be compressed."""
        hints = {}
        index_of = {tensor: index for index, tensor in enumerate(tensors)}
        for index, tensor in enumerate(tensors):
            terms = _hint_terms(self.algorithm, tensor)
            if not terms or terms[0].device != tensor.device or tensor.numel() < _SMALL_TENSOR or flatten(tensor)[1]:
                continue
            hints[index] = terms
            state = self.algorithm.optimizer.state[tensor]
            if (previous := state.get(outer_momentum.X_PREV)) in index_of:
                hints[index_of[previous]] = terms
                hints[index_of[state[outer_momentum.VELOCITY]]] = []
        return hints if sum(tensors[index].numel() for index in hints) >= _SMALL_MODEL else {}

    def _shared_tensors(self) -> tuple[list[Tensor], list[Tensor | None]]:
        """Return the tensors to average, and the remainder of each."""
        replica = self.algorithm.replica
        stepped = replica.stepped()
        weight_like = replica.shared_entries(self.algorithm.transport, following=True)
        tensors = [*stepped.values(), *weight_like.values(), *self.algorithm.no_longer_mixed(stepped)]
        return tensors, self.algorithm.own.remainders(tensors)

    def _distance(self) -> float:
        algorithm = self.algorithm
        tensors = list(algorithm.replica.stepped().values())
        remainders = algorithm.own.remainders(tensors)
        with algorithm.finite_masks():
            shard_distance = distance(
                algorithm.transport, tensors, remainders, algorithm.bucket_bytes, algorithm.monitor.report
            )
        shards = algorithm.transports.shards
        if shards is None:
            return shard_distance
        square = torch.tensor([shard_distance**2], device=algorithm.replica.device)
        shards.average_([square])
        return float(square * shards.size) ** 0.5


def _average_exactly_(
    transport: Transport, host: Transport | None, tensors: list[Tensor], remainders: Remainders, bucket_bytes: int
) -> int:
    """Return the bytes sent. The ranks of a host divide the tensors, so that each crosses the link only once."""
    if host is None or world_of(transport):  # Unequal hosts use one all-reduce of all ranks.
        return average_(transport, tensors, bucket_bytes, remainders, shows_progress=True).sent
    by_size = sorted(range(len(tensors)), key=lambda index: -tensors[index].numel())
    shares = [by_size[rank :: host.size] for rank in range(host.size)]
    own = shares[host.rank]
    averaged = average_(
        transport, [tensors[i] for i in own], bucket_bytes, [remainders[i] for i in own], shows_progress=True
    )
    for rank, share in enumerate(shares):
        values = [value for i in share for value in (tensors[i], remainders[i]) if value is not None]
        broadcast_(host, values, bucket_bytes, rank)
    return averaged.sent


def _hint_terms(algorithm: Algorithm, parameter: Tensor) -> list[Tensor]:
    """Return xhat and z, whose sum estimates the workers' average, or nothing if this rank does not have them."""
    state = algorithm.optimizer.state.get(parameter, {}) if COPY in algorithm.state_keys else {}
    terms = [state.get(COPY), state.get(CONSENSUS_TERM)]
    usable = [term for term in terms if term is not None and term.is_floating_point() and term.shape == parameter.shape]
    return usable if len(usable) == len(terms) else []


@contextmanager
def averaged_moments(algorithm: Algorithm, moments: Sequence[Tensor]) -> Iterator[None]:
    """Hold the workers' average of the optimizer's moments inside the block, and restore them after it. Collective."""
    with restored(moments):
        with torch.no_grad():
            sent, _ = average_(
                algorithm.transport, moments, algorithm.bucket_bytes, shows_progress=True, what="the optimizer's state"
            )
        algorithm.monitor.report.add_traffic(sent)
        yield
