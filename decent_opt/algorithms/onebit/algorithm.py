"""Runs the rounds with a common model (`gossip/common.py`): those of CPD-SGDM, and the state of owned buckets."""

from __future__ import annotations

from dataclasses import replace
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.adam.detect import has_plain_parameters
from decent_opt.algorithms.base import Algorithm
from decent_opt.algorithms.cpd_sgdm.algorithm import CPDSGDMAlgorithm
from decent_opt.algorithms.cpd_sgdm.setup import ModelBuckets
from decent_opt.algorithms.onebit import first_moment, grad_noise, second_moment, second_moment_sync, sgd_momentum
from decent_opt.algorithms.onebit.exchange import OneBitExchange
from decent_opt.algorithms.onebit.first_moment import FirstMomentCorrection
from decent_opt.algorithms.onebit.keep_zeros import keep_shared_zeros
from decent_opt.algorithms.onebit.second_moment import SecondMomentEstimator
from decent_opt.algorithms.onebit.sgd_momentum import SGDMomentumCorrection, groups_with_momentum
from decent_opt.algorithms.setup import AlgorithmSetup, Gossip
from decent_opt.buckets.bucket import Fragment
from decent_opt.buckets.compressed import BucketState, cut_alike
from decent_opt.buckets.fused_ops import EARLY_ROUNDS
from decent_opt.communication import Transport
from decent_opt.compression import Sign
from decent_opt.config.default_exchange import waiting_rounds
from decent_opt.monitoring import Monitor
from decent_opt.state.buffers import NonOptimizedTensors
from decent_opt.state.checksums import Checksums
from decent_opt.state.optimizer_state import (
    CONSENSUS_TERM,
    COPY,
    DRIFT,
    IDLE,
    MOMENTS,
    RESIDUAL_BUCKETS,
    RESIDUALS,
    VELOCITIES,
    like,
)
from decent_opt.state.param_groups import ROUND, STEP, period_now
from decent_opt.state.replica import Replica

MAX_REDUCER_GAIN = 1.35
"""The largest gain of signs that an owner sends. If something sets weights by hand after each step, as a mask does, the
common model explodes with an owner's gain of 1.6, and with a gain of 1.1 in the workers' own messages."""

MOMENTUM_RAMP = 256
"""Steps in which the owners' momentum rises from 0. It makes up for workers whose steps go apart; at first they agree,
and a new model that overshoots then does not recover in hundreds of steps."""


class OneBitSync(CPDSGDMAlgorithm):
    """`Algorithm` for `topology="common"`."""

    gossip: OneBitExchange

    def __init__(self, replica: Replica, setup: AlgorithmSetup, *args: Any) -> None:
        super().__init__(replica, setup, *args)
        self.own.keeps_pulls, self._shards = False, setup.shards
        if self.config.averaged_moment and has_plain_parameters(self.replica):
            self.second_moments = SecondMomentEstimator(self.replica, self.config.momentum_pull)
            self._compile(second_moment, first_moment, grad_noise)
        elif self.config.momentum_pull and groups_with_momentum(replica):
            self.drifts = SGDMomentumCorrection(replica, self.config.momentum_pull)
            self._compile(sgd_momentum, grad_noise)
        self._set_owners(self.gossip)

    def _compile(self, *modules: ModuleType) -> None:
        """Have Triton compile their kernels now, and not while the others wait for a message."""
        for module in modules if self.transport.size > 1 else ():
            module.has_kernels(self.replica.device)

    def store_corrections(self) -> None:
        """Keep what is late, and the state of the buckets that this worker owns."""
        super().store_corrections()
        self._store_late()
        if self.second_moments is not None:
            self.second_moments.save_checks()
        if residuals := sorted(self.gossip.owners.residuals.items()):
            self._first_entries()[RESIDUALS] = torch.cat([s for _, s in residuals])[None]
            if velocities := self.gossip.owners.velocities:
                found = [velocities[place] if place in velocities else torch.zeros_like(s) for place, s in residuals]
                self._first_entries()[VELOCITIES] = torch.cat(found)
            sizes = [(place, len(s)) for place, s in residuals]
            self._first_entries().pop(RESIDUAL_BUCKETS, None)
            if self._begins_anew(self.replica.mixed) or sizes != self._owned_sizes():
                self._first_entries()[RESIDUAL_BUCKETS] = torch.tensor(sizes)
        if received := self.gossip.received_moments:
            self._first_entries()[MOMENTS] = torch.cat([torch.stack(both) for _, *both in received], dim=1)
        if idle := self.gossip.owners.idle:
            self._first_entries()[IDLE] = torch.tensor(sorted(idle))

    def check_loaded(self, fresh: bool = False) -> None:
        super().check_loaded(fresh)
        self.gossip.forget()  # what owners know belongs to another state
        self.gossip.slack = self._slack
        if self.second_moments is not None:
            self.second_moments.on_load()
        if self.drifts is not None and self.transport.rank == 0:
            self.drifts.warn_if_lost()

    def are_equal(self, surely: bool = True) -> None:
        """Nothing is late, no residual is left, and drifts and the owners' momentum begin anew."""
        super().are_equal(surely)
        self.gossip.late = {}
        self.gossip.owners.restart()
        self.gossip.received_moments = []  # the next round would take them for those of an exact average
        for key in (MOMENTS, RESIDUALS, RESIDUAL_BUCKETS, VELOCITIES):
            self._first_entries().pop(key, None)
        for entries in self._entries():
            entries.pop(CONSENSUS_TERM, None)
            if DRIFT in entries:
                entries[DRIFT].zero_()

    @torch.no_grad()
    def include_pending_(self, round: int) -> None:
        """x_k <- x_k + late_k, and + n s in the buckets that this worker owns: the mean over n workers has s then.

        Collective.
        """
        self.settle()
        parameters = self.replica.trainable()
        tensors = list(parameters.values())
        with keep_shared_zeros(self.transport, tensors, self.own.remainders(tensors)):
            if round >= 0 and not self._begins_anew(parameters):
                self._restore_owned()
                self._add_late(round)
                self._add_residuals()

    @torch.no_grad()
    def leave_buckets(self) -> None:
        """Before the model is cut anew: move what is late, and the residuals, into x, from where they are sent."""
        self.settle()
        round = self.group[ROUND] - 1
        self.gossip.mix_parameters(self._buckets.of(self.fragment_of(round)))
        self._add_residuals(1 / self.config.outer_rate)
        self._use_received_moments(round)
        self.gossip.forget()

    def over_usual(self) -> float:
        """The length of the last round's messages over that of later ones."""
        return self.gossip.over_usual(self._buckets.of(self.fragment_of(self.group[ROUND] - 1)))

    def _add_residuals(self, share: float = 1.0) -> None:
        """x_k <- x_k + share n s. After freezing there may be residuals of buckets that are no more."""
        residuals = self.gossip.owners.residuals
        for state in self._owned() if residuals else ():
            if (residual := residuals.get(state.bucket_id)) is not None and len(residual) == state.bucket.numel:
                state.bucket.add(residual.to(state.bucket.compute_dtype) * (share * self.transport.size))

    def regroup(self, transport: Transport, gossip: Gossip, matrix: str) -> None:
        assert isinstance(gossip, OneBitExchange)
        self._set_owners(gossip)
        super().regroup(transport, gossip, matrix)

    @property
    def _slack(self) -> float:
        """For elements that stay 0, see `gossip/passes.py`."""
        early = max(1, EARLY_ROUNDS / max(1, self.group[ROUND] / self.parts))
        return early * max(1, self.config.outer_rate) * (1 + self.config.owner_momentum)

    def _set_owners(self, gossip: OneBitExchange) -> None:
        """Each worker owns equally many buckets. Signs have their gain only in the owners' messages."""
        gossip.second_moments, gossip.owners.rate = self.second_moments, self.config.outer_rate
        gossip.owners.momentum = self.config.owner_momentum or None
        gossip.slack = self._slack
        workers, compressor = gossip.transport.size, self.compressor
        if self.second_moments is not None and self.config.momentum_pull:
            gossip.first_moments = self.first_moments = FirstMomentCorrection(
                self.replica, self.config.momentum_pull, workers
            )
        if self.drifts is not None:
            gossip.drifts = self.drifts.for_bucket
        if isinstance(compressor, Sign):
            most = (
                MAX_REDUCER_GAIN
                if self.first_moments is None
                else min(MAX_REDUCER_GAIN, first_moment.max_reducer_gain(workers))
            )
            gossip.owners.gain, compressor = min(compressor.gain, most), replace(compressor, gain=1.0)
        self._buckets = ModelBuckets(self.replica, compressor, self.config.dense, self.bucket_bytes, workers)

    def _gossip(self, tensors: dict[str, Tensor], round: int, looked: Checksums | None) -> None:
        self.gossip.slack = self._slack
        if self.first_moments is not None:
            self.first_moments.begin_round(hidden := not self._waits(round))
            self.gossip.owners.leads = first_moment.uses_lookahead(self.transport.size, hidden)
        if self.drifts is not None:
            self.drifts.begin_round()
        if round == 0 and self.group[STEP] == 1 and self.second_moments is not None:  # later the ramp has begun
            self.second_moments.compare_first_gradients(self.transport, self._shards)
        if momentum := self.config.owner_momentum:
            self.gossip.owners.momentum = momentum * min(1, self.group[STEP] / MOMENTUM_RAMP)
        if (idle := self._first_entries().pop(IDLE, None)) is not None:
            self.gossip.owners.idle = set(idle.tolist())
        if self._begins_anew(tensors):  # parameters were unfrozen, or have other rows, so the buckets are others
            self._first_entries().pop(MOMENTS, None)
            self.gossip.forget()
        else:
            self._restore_owned()
            if self.gossip.owners.in_pair:  # that was saved with residuals, which this worker sends with its own moves
                self._add_residuals(1 / self.config.outer_rate)
                self.gossip.owners.residuals.clear()
            self._use_received_moments(round - 1, since=max(1, period_now(self.group) // self.parts))
            if self._waits(round):  # the last round may not have
                self._add_late(round - 1)
            else:
                self._find_late(round - 1)
        for entries in self._entries():
            entries.pop(CONSENSUS_TERM, None)
        self.gossip.parts = self.parts
        super()._gossip(tensors, round, looked)
        if self._waits(round):
            self.gossip.late = {}  # it has been added
            self._use_received_moments(round)

    def _waits(self, round: int) -> bool:
        if (first := self.config.waiting_rounds) is None:
            first = waiting_rounds(self.transport.size, self.first_moments is not None)
        return round < first or super()._waits(round)

    def _add_late(self, round: int) -> None:
        """x_k <- x_k + late_k of this round, if any is left. To add 0 would split 16-bit values anew."""
        saved = (entries[CONSENSUS_TERM] for entries in self._entries() if CONSENSUS_TERM in entries)
        if self.gossip.late or any(map(torch.any, saved)):
            self._find_late(round)
            self.gossip.mix_parameters(self._buckets.of(self.fragment_of(round)))

    def _store_late(self) -> None:
        """Move late_k of the last round to the state, where the next one finds it."""
        parameters = self.replica.trainable()
        if self._begins_anew(parameters):
            return
        for p, entries in zip(parameters.values(), self._entries(), strict=True):
            if CONSENSUS_TERM not in entries:
                entries[CONSENSUS_TERM] = like(p, entries[COPY].dtype)
        for state in self._buckets.of(self.fragment_of(self.group[ROUND] - 1)):
            self.gossip.add_late(state, self._pulls(state))
        self.gossip.late = {}

    def _find_late(self, round: int) -> None:
        """Have the next mixing add late_k of this round from the state, if that was saved."""
        if all(CONSENSUS_TERM in entries for entries in self._entries()):
            for state in self._buckets.of(self.fragment_of(round)):
                state.corrections = self._pulls(state)

    def _pulls(self, state: BucketState) -> list[Tensor]:
        return cut_alike(state.bucket, [entries[CONSENSUS_TERM] for entries in self._entries()])

    def _entries(self) -> list[dict[str, Any]]:
        """Of the parameters that are mixed."""
        return [self.optimizer.state.get(p, {}) for p in self.replica.mixed.values()]

    def _owned(self) -> list[BucketState]:
        """The buckets that this worker owns, of all parts of the model."""
        turns = [Fragment(0, part, self.parts) for part in range(self.parts)]
        own = [state for fragment in turns for state in self.gossip.owners.own(self._buckets.of(fragment))]
        return sorted(own, key=lambda state: state.bucket_id)

    def _owned_sizes(self) -> list[tuple[int, int]]:
        return [(state.bucket_id, state.bucket.numel) for state in self._owned()]

    def _restore_owned(self) -> None:
        """Restore the state of owned buckets that was saved, if it is known which they were."""
        entries, owners = self._first_entries(), self.gossip.owners
        stored, places, velocities = (entries.pop(key, None) for key in (RESIDUALS, RESIDUAL_BUCKETS, VELOCITIES))
        if stored is None or owners.residuals:
            return
        sizes = dict(self._owned_sizes() if places is None else places.tolist())
        devices = {state.bucket_id: state.bucket.device for state in self._owned()}
        # Earlier releases have stored more rows than that of the residuals.
        for kept, row in ((owners.residuals, stored[0]), (owners.velocities, velocities if owners.momentum else None)):
            if row is not None and sum(sizes.values()) == len(row):
                for place, piece in zip(sizes, row.split(list(sizes.values())), strict=True):
                    kept[place] = piece.to(devices.get(place, piece.device), copy=True)

    def _use_received_moments(self, round: int, since: int = 0) -> None:
        """Average the second moments that this round, `since` steps ago, was about; its messages may be saved ones."""
        gossip, stored = self.gossip, self._first_entries().pop(MOMENTS, None)
        states, fragment = self._buckets.of(self.fragment_of(round)), round // self.parts
        if stored is not None and not gossip.received_moments:
            sizes = [
                second_moment_sync.nbytes(second_moment_sync.span(fragment, state.bucket.numel)) for state in states
            ]
            if sum(sizes) == stored.shape[1]:
                for state, both in zip(states, stored.split(sizes, dim=1), strict=True):
                    gossip.received_moments.append((state, *both.to(state.bucket.device, torch.uint8)))
        if not {id(state) for state, _, _ in gossip.received_moments} <= set(map(id, states)):
            gossip.received_moments = []  # other parameters are mixed now
        gossip.average_moments(fragment, since)

    def _first_entries(self) -> dict[str, Any]:
        first = next(iter(self.replica.mixed.values()), None)
        return {} if first is None else self.optimizer.state.get(first, {})


def make_algorithm(
    setup: AlgorithmSetup, replica: Replica, transport: Transport, monitor: Monitor, non_optimized: NonOptimizedTensors
) -> Algorithm:
    """The runner for the exchange that the workers have agreed on."""
    if isinstance(setup.gossip, OneBitExchange):
        return OneBitSync(replica, setup, transport, monitor, non_optimized)
    kind = Algorithm if setup.compressor is None else CPDSGDMAlgorithm
    return kind(replica, setup, transport, monitor, non_optimized)
