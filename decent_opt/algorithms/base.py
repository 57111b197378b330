"""Runs the rounds: what is mixed, the exchange, outer momentum, the record.

every p-th step:  x_k <- sum_j w_kj x_j   (or an exact average every H-th round), then outer momentum
with overlap:     the exchange is started, and its correction is applied some steps later

`CPDSGDMAlgorithm` (compressed.py) replaces the exchange by that of CPD-SGDM, and `OneBitSync` (common.py) by that
with a common model.

The record of an exchange.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.cpd_sgdm.gossip import CompressedGossip
from decent_opt.algorithms.onebit.first_moment import FirstMomentCorrection
from decent_opt.algorithms.onebit.second_moment import SecondMomentEstimator
from decent_opt.algorithms.onebit.sgd_momentum import SGDMomentumCorrection
from decent_opt.algorithms.pd_sgdm.gossip import OverlappedGossip, PeriodicGossip, apply_corrections
from decent_opt.algorithms.setup import AlgorithmSetup, Gossip, bytes_of_buckets
from decent_opt.buckets.bucket import Fragment
from decent_opt.buckets.collectives import average_
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.buckets.stats import RoundStats
from decent_opt.communication import Transport, global_rank, ring_all_reduce_bytes
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.state import outer_momentum, param_groups
from decent_opt.state.buffers import NonOptimizedTensors
from decent_opt.state.checksums import Checksums
from decent_opt.state.consistency import LastMixed
from decent_opt.state.nonfinite import NonFiniteRecovery, nothing_left
from decent_opt.state.optimizer_state import REMAINDER, OwnState
from decent_opt.state.param_groups import DUE, GAMMA, GLOBAL, MATRIX, OUTER, PERIOD, ROUND, STEP, SYNC
from decent_opt.state.replica import Replica

logger = logging.getLogger(__name__)


class Algorithm:
    """Runs the rounds of one worker.

    Args:
        replica: the optimizer's parameters; its groups carry hyperparameters and counters.
        setup: what the workers have agreed on.
        transport: to the workers that mix. After the loss of a peer there is another one.
        monitor: gets a record per exchange.
        unstepped: the model's tensors that no optimizer steps.

    Attributes:
        matrix: the digest of the graph in force.
        no_exchange_before: a step number. After the loss of a peer some workers are further than others; nobody
            exchanges anything before all have come to this step.
    """

    first_moments: FirstMomentCorrection | None = None
    second_moments: SecondMomentEstimator | None = None
    drifts: SGDMomentumCorrection | None = None

    def __init__(
        self,
        replica: Replica,
        setup: AlgorithmSetup,
        transport: Transport,
        monitor: Monitor,
        non_optimized: NonOptimizedTensors,
    ) -> None:
        self.optimizer, self.replica, self.config = replica.optimizer, replica, setup.config
        self.gossip, self.matrix, self.no_exchange_before = setup.gossip, setup.matrix, -1
        self.transport, self.monitor, self.non_optimized = transport, monitor, non_optimized
        non_optimized.rounds = 0
        self.bucket_bytes = bytes_of_buckets(setup.config)
        self.own = OwnState(self.optimizer, public_copies=setup.config.algorithm == "cpd")
        self._in_flight: tuple[int, dict[str, Tensor]] | None = None  # (number, tensors) of a started round
        self._identical: HostCopy | None = None  # did all workers send the same in the first round?
        self.recovery = NonFiniteRecovery(replica, raises=setup.config.on_nonfinite == "raise")
        self.last_mixed = LastMixed(replica.trainable(), self.bucket_bytes)
        replica.on_change = self.own.fit

    @property
    def group(self) -> dict[str, Any]:
        """The first parameter group, whose entries are in force."""
        return param_groups.in_force(self.optimizer)

    @torch.no_grad()
    def run(self) -> None:
        """Run a round: mix the parameters, and the momenta if asked for, with the neighbours; or start to."""
        self.settle()
        round = self.group[ROUND]
        exact = self._wants_exact_average(round)
        self.replica.agree(self.transport, now=exact)
        tensors = self._mixed()
        self._compare_mixed(tensors, round, exact)
        self._set(ROUND, round + 1)
        looked = self.non_optimized.look(exact, self._hides)
        if not exact:
            self._gossip(tensors, round, looked)
            return
        self.include_pending_(round - 1)
        stats = self.average_(tensors, round)
        self.non_optimized.compare(self.transport, looked, self._hides)
        self.non_optimized.make_equal_(self.transport, self.bucket_bytes)
        parameters = list(self.replica.trainable().values())
        self.are_equal()
        self._outer_step(parameters)
        self.record("average", round, stats, parameters)

    def include_pending_(self, round: int) -> None:
        """Before an exact average: add to x what the last round has left out of the workers' mean; here nothing."""

    @property
    def _hides(self) -> bool:
        """Are messages sent while the workers train?"""
        return not isinstance(self.gossip, PeriodicGossip)

    @property
    def parts(self) -> int:
        """The number of rounds in which all of the model is exchanged; with period="auto" a part at every step."""
        return self.group[PERIOD] if isinstance(self.config.period, str) else self.config.parts

    def fragment_of(self, round: int) -> Fragment:
        """The part of the model that a round exchanges."""
        return Fragment.of(round, self.parts)

    def _wants_exact_average(self, round: int) -> bool:
        return param_groups.is_exact_average(round, self.group[GLOBAL], self.parts)

    @torch.no_grad()
    def regroup(self, transport: Transport, gossip: Gossip, matrix: str) -> None:
        """Go on with other workers: an exact average, and new public copies. Collective among them."""
        self.wait_until_read()
        self.transport, self.gossip, self.matrix = transport, gossip, matrix
        self._in_flight, self.recovery.lost_for, self.non_optimized.rounds = None, 0, 0
        self.own.take_corrections()
        counters = transport.gather((self.group[STEP], self.group[ROUND]))
        step, round = (max(pair[i] for pair in counters) for i in range(2))  # type: ignore[index]
        for name, value in ((ROUND, round), (DUE, None), (MATRIX, matrix)):
            self._set(name, value)
        self.replica.agree(transport, now=True)
        tensors = self._mixed()
        parameters = list(self.replica.trainable().values())
        stats = self.average_(tensors, round)
        self.non_optimized.agree(transport)
        self.non_optimized.make_equal_(transport, self.bucket_bytes)
        if self.group[OUTER]:
            self.own.create(parameters, with_outer_momentum=True)
            outer_momentum.restart(self.optimizer, parameters)
        self.are_equal()
        self.record("average", round, stats, parameters)
        self.no_exchange_before = step

    def are_equal(self, surely: bool = True) -> None:
        """Called when all workers hold the same parameters: after an exact average, and at the end of the warm-up.

        `surely`: False if they do only if they were equal at the start.
        """

    def check_loaded(self, fresh: bool = False) -> None:
        """Called when the state may be another one: loaded, or empty (`fresh`)."""
        self.own.know(self.replica.every_parameter().values())
        self.own.fit(self.replica.trainable())

    def average_(self, tensors: dict[str, Tensor], round: int) -> RoundStats:
        """x <- mean of the workers whose values are finite; collective."""
        began, names, bad = time.perf_counter(), list(tensors), list[int]()
        remainders = self.own.remainders(list(tensors.values()))
        sent, used = average_(self.transport, list(tensors.values()), self.bucket_bytes, remainders, bad.extend)
        stats = exact_average_stats(sent, began)
        shares = used.tolist()
        all_used = all(share == 1 for share in shares)
        self.recovery.handle([names[i] for i in bad], stats, self.transport, round, all_used)
        if 0 in shares:
            raise nothing_left("on no worker", stats, self.transport, round)
        return stats

    def _gossip(self, tensors: dict[str, Tensor], round: int, looked: Checksums | None) -> None:
        assert not isinstance(self.gossip, CompressedGossip)
        names, mixed, fragment = list(tensors), list(tensors.values()), self.fragment_of(round)
        self.own.create(self.replica.trainable().values(), with_outer_momentum=False)  # of new parameters
        if isinstance(self.gossip, OverlappedGossip):
            self.non_optimized.compare(self.transport, looked, self._hides)
            gamma = self.group[GAMMA] or 1.0
            stats = self.gossip.start(mixed, round, self.own.remainders(mixed), fragment, gamma)
            stats.copy_flags()
            if self.replica.device.type == "cpu":  # else the host would wait; `settle` does it
                self.recovery.handle([names[i] for i in stats.not_finite()], stats, self.transport, round)
            self._in_flight = (round, tensors)
            self._set(DUE, self.group[STEP] + self.config.overlap_steps)
            return
        self.gossip.start(mixed, round, self.own.remainders(mixed), fragment)
        stats = self.gossip.finish()
        self.recovery.after_mixing([names[i] for i in stats.not_finite()], stats, self.transport, round)
        self.non_optimized.compare(self.transport, looked, self._hides)
        self._warn_if_identical(stats)
        parameters = list(self.replica.trainable().values())
        if fragment.ends_pass:
            self.non_optimized.mix_(lambda tensors: self._mix_separately(tensors, round, stats))
            self._outer_step(parameters)
        self.record("gossip", round, stats, parameters)

    def _mix_separately(self, tensors: list[Tensor], round: int, stats: RoundStats) -> None:
        """Mix other tensors in messages of their own, whose cost is added to the round's."""
        assert isinstance(self.gossip, PeriodicGossip)
        self.gossip.start(tensors, round, fragment=Fragment(self.fragment_of(round).graph))
        stats.include(self.gossip.finish())

    @torch.no_grad()
    def settle(self) -> None:
        """Wait for the round in flight, if there is one, and apply its corrections, or those in the state."""
        if self.group[DUE] is None:
            return
        self._set(DUE, None)
        if self._in_flight is not None:
            round, parameters = self._finish()
            if self.fragment_of(round).ends_pass:
                self._outer_step(parameters)
        else:
            self.replica.trainable()  # removes corrections that do not fit any more
            stored = self.own.take_corrections()
            parameters = list(stored)
            apply_corrections(parameters, list(stored.values()), self.own.remainders(parameters), self.bucket_bytes)
            if self.fragment_of(self.group[ROUND] - 1).ends_pass:
                self._outer_step(parameters)

    def wait_until_read(self) -> None:
        """Return when the parameters may change: the message thread may still encode them."""

    @torch.no_grad()
    def store_corrections(self) -> None:
        """Wait for the round in flight and keep its corrections in the state, to be applied when they are due.

        This needs the neighbours' messages only, which have been posted, so one rank alone may save its state.
        """
        if self._in_flight is not None:
            self._finish(into=self.own.put_corrections(list(self._in_flight[1].values())))

    def _finish(self, into: Sequence[Tensor] | None = None) -> tuple[int, list[Tensor]]:
        """Finish the round in flight; return its number and what was mixed. `into`: see `OverlappedGossip.finish`."""
        assert self._in_flight is not None
        assert isinstance(self.gossip, OverlappedGossip)
        (round, tensors), self._in_flight = self._in_flight, None
        names, stats = list(tensors), self.gossip.finish(into)
        bad = [] if stats.reported else [names[i] for i in stats.not_finite()]
        self.recovery.after_mixing(bad, stats, self.transport, round)
        self._warn_if_identical(stats)
        self.record("gossip", round, stats, tensors.values())
        return round, list(tensors.values())

    def _outer_step(self, parameters: Sequence[Tensor]) -> None:
        beta, state = self.group[OUTER], self.optimizer.state
        if not beta:
            return
        for parameter in parameters:
            if outer_momentum.X_PREV in state.get(parameter, {}):
                outer_momentum.apply_(state[parameter], parameter, beta, state[parameter].get(REMAINDER))
        # For a parameter that was unfrozen since the last round, outer momentum begins here.
        self.own.create(self.replica.trainable().values(), with_outer_momentum=True)

    def _set(self, name: str, value: int | str | None) -> None:
        for group in self.optimizer.param_groups:
            group[name] = value

    def _mixed(self) -> dict[str, Tensor]:
        averages = self.group[SYNC] == "average"
        trainable, entries = self.replica.trainable(), self.replica.shared_entries(self.transport, momenta=averages)
        return trainable | entries if entries else trainable

    def _compare_mixed(self, tensors: dict[str, Tensor], round: int, exact: bool) -> None:
        """After a change of what is mixed (freezing, new group, first momenta, more rows) compare it with the others.

        Parameters that are not mixed any more differ since the last round: they are averaged exactly, once.
        """
        anew = [] if exact else self._begins_anew(tensors)
        if exact or anew or self.last_mixed.differs(tensors):
            # Before an exact average all workers compare.
            peers = None if exact else self.gossip.peers_in(self.fragment_of(round))
            self.last_mixed.agree(tensors, anew, self.transport, peers, round)
            left = {f"{i} of what was frozen": t for i, t in enumerate(self.no_longer_mixed(tensors))}
            self.average_(left, round)
        self.last_mixed.tensors = tensors

    def _begins_anew(self, tensors: dict[str, Tensor]) -> list[str]:
        """Names of those that have to be averaged before they can be mixed."""
        return []

    @property
    def codec(self) -> str | None:
        """The compressor of the messages; None if parameters are sent."""
        return None

    def no_longer_mixed(self, tensors: dict[str, Tensor]) -> list[Tensor]:
        """Parameters that were mixed in the last round and are not in `tensors`."""
        now = {id(t) for t in tensors.values()}
        known = {id(t) for t in self.replica.parameters().values()}  # another may have replaced one
        return [t for t in self.last_mixed.tensors.values() if id(t) in known - now]

    def _warn_if_identical(self, stats: RoundStats) -> None:
        """Call it in every round: from an accelerator the first round's answer has come in the second."""
        answer, self._identical = self._identical, None if stats.identical is None else HostCopy(stats.identical)
        if self._identical is not None and self.replica.device.type == "cpu":
            answer, self._identical = self._identical, None
        if answer is not None and bool(answer.read()):
            logger.warning(
                "rank %d: after the first local steps this worker and its neighbours hold exactly the same parameters. "
                "Do all ranks train on the same data? Then give each its own shard (DistributedSampler, or another "
                "seed per rank). Was a DistributedDataParallel made after the optimizer? It averages the gradients; "
                "make it before, and call decentralize(ddp_model, optimizer)",
                global_rank(self.transport, self.transport.rank),
            )

    def record(self, kind: str, round: int, stats: RoundStats, mixed: Iterable[Tensor]) -> None:
        """Emit the record of an exchange of these parameters or gradients."""
        workers, codec = self.transport.size, self.codec
        self.monitor.emit(record_of(kind, self.group, round, stats, mixed, workers, codec))


def record_of(
    kind: str,
    group: Mapping[str, Any],
    round: int,
    stats: RoundStats,
    mixed: Iterable[Tensor],
    workers: int,
    codec: str | None,
) -> RoundRecord:
    """What an exchange of these parameters or gradients cost.

    Args:
        group: the parameter group with the counters.
        codec: what the messages of gossip are encoded with.
    """
    gossip = kind == "gossip"
    return RoundRecord(
        kind=kind,
        step=group[STEP] + (kind == "gradient"),  # gradients are averaged before their step is counted
        round=round,
        bytes_sent=stats.sent,
        bytes_received=stats.received,
        allreduce_bytes=ring_all_reduce_bytes(sum(t.nbytes for t in mixed), workers),
        encode_seconds=stats.encode_seconds,
        wait_seconds=stats.wait_seconds,
        decode_seconds=stats.decode_seconds,
        distance=stats.spread if gossip else None,
        compressor=codec if gossip else None,
        gamma=group[GAMMA] if gossip else None,
        error=stats.error,
        not_finite=stats.reported,
        workers=workers,
    )


def exact_average_stats(sent: int, began: float) -> RoundStats:
    """What an exact average since `began` cost; it does not tell peers apart."""
    seconds = time.perf_counter() - began
    return RoundStats(sent={-1: sent}, received={-1: sent}, wait_seconds={-1: seconds})
