"""Runs the rounds of CPD-SGDM, with public copies and pulls in the optimizer's state.

order "paper":   absorb the last round's messages, mix, outer momentum, send;  messages take the next p steps
order "fresh":   send, absorb, mix, outer momentum
"""

from __future__ import annotations

import logging
import math
from collections import deque

import torch
from torch import Tensor

from decent_opt.algorithms.base import Algorithm
from decent_opt.algorithms.cpd_sgdm.gossip import CompressedGossip
from decent_opt.algorithms.cpd_sgdm.setup import ModelBuckets, first_gamma, try_out
from decent_opt.algorithms.setup import AlgorithmSetup
from decent_opt.buckets.bucket import flatten, not_finite
from decent_opt.buckets.compressed import BucketState, restart
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.buckets.stats import RoundStats
from decent_opt.communication import Transport, global_rank
from decent_opt.monitoring import Monitor
from decent_opt.state.buffers import NonOptimizedTensors
from decent_opt.state.checksums import Checksums
from decent_opt.state.consistency import ask_everyone
from decent_opt.state.nonfinite import restore_from_copies_
from decent_opt.state.optimizer_state import COPY
from decent_opt.state.param_groups import AUTO, DRAWS, GAMMA, MATRIX, OUTER
from decent_opt.state.replica import Replica
from decent_opt.theory.step_size import BLOCK, AutoGamma, GrowthGuard

logger = logging.getLogger(__name__)


QUIET = 200  # rounds between two warnings of the guard


class CPDSGDMAlgorithm(Algorithm):
    """`Algorithm` for `algorithm="cpd"`.

    Buffers have no public copies, and are not mixed in rounds; `consensus_` averages them. If the state was made for
    another W or by PD-SGDM, so that copies and pulls do not fit, the next round is an exact average.
    """

    gossip: CompressedGossip

    def __init__(
        self,
        replica: Replica,
        setup: AlgorithmSetup,
        transport: Transport,
        monitor: Monitor,
        non_optimized: NonOptimizedTensors,
    ) -> None:
        super().__init__(replica, setup, transport, monitor, non_optimized)
        assert setup.compressor is not None
        self.compressor = setup.compressor
        self._keepers = setup.shards if self.config.shard_state else None  # who take exact averages together
        self._buckets = ModelBuckets(replica, self.compressor, self.config.dense, self.bucket_bytes)
        if transport.size > 1 and replica.device.type != "cpu":
            try_out(self.compressor, replica.device)
        self._guard, self._warned_until = GrowthGuard(), 0
        # The norms of the last pass over the model, and the learning rate then; the host reads them in the next round.
        self._watched: tuple[HostCopy, HostCopy] | None = None
        self._norms: Tensor | None = None  # ||x - xhat||^2 and ||x||^2 of this pass so far
        self._block: deque[Tensor] = deque(maxlen=BLOCK)  # of the last passes
        self._tuned: tuple[HostCopy, HostCopy] | None = None  # norms and learning rate for the next gamma
        self._noted = -1  # the last round whose norms were read
        self._copies_fit = True
        self._confirmed = True
        self._begun: HostCopy | None = None  # checksum of the copies in the first round, for the next one to compare
        self._draw_alike = False

    @property
    def codec(self) -> str:
        return self.compressor.spec

    @torch.no_grad()
    def settle(self) -> None:
        """Wait for the messages of the round in flight, and add them to the pulls. Parameters do not change."""
        self._adopt_gamma()
        round = self.gossip.in_flight
        if round is not None:
            stats = self.gossip.receive()
            stats.spread = stats.spread * self.parts**0.5
            if round != self._noted:  # the message thread has sent it
                self._note_norms(stats, round)
            self._restore(stats, round)
            self._warn_if_identical(stats)
            if self.fragment_of(round).ends_pass:
                self._watch(round)
            self.record("gossip", round, stats, self.last_mixed.tensors.values())

    def wait_until_read(self) -> None:
        self.gossip.wait_until_read()

    def store_corrections(self) -> None:
        """The same: pulls are in the state, and take effect at the next round."""
        self.settle()

    def check_loaded(self, fresh: bool = False) -> None:
        """Find out whether there are copies in the state that were made for this W."""
        super().check_loaded(fresh)
        state = self.optimizer.state
        begun = [COPY in state.get(p, {}) for p in self.replica.trainable().values()]
        # Copies may begin if the workers are equal: at the start, or before the first step.
        beginning = not any(begun) and (fresh or not state)
        self._copies_fit = beginning or (all(begun) and self.group[MATRIX] == self.matrix)
        self._confirmed, self._begins_equal, self._draw_alike = False, beginning, False
        self._begun = None
        self._block.clear()
        for group in self.optimizer.param_groups:
            group[MATRIX] = self.matrix

    def are_equal(self, surely: bool = True) -> None:
        state = self.optimizer.state
        restart(self._buckets.mixables([n for n, p in self.replica.trainable().items() if COPY in state.get(p, {})]))
        self._copies_fit, self._confirmed, self._begins_equal, self._begun = True, surely, True, None
        self._block.clear()
        self._tuned = None
        if self.group[AUTO] is not None:
            tuner = self._tuner()
            tuner.restart()
            self._keep(tuner)

    def _wants_exact_average(self, round: int) -> bool:
        if not self._confirmed:
            # All ranks have to do the same, also if only one has loaded a state that does not fit.
            own = (self._copies_fit, self._begins_equal) if self.replica.trainable() else None
            answers = set(ask_everyone(own, self.transport, self._keepers)) - {None}
            self._copies_fit, self._confirmed = answers in (set(), {(True, False)}, {(True, True)}), True
            if answers == {(True, True)}:
                self._begun = HostCopy(self._sum_of_copies())
        elif self._begun is not None:
            sums, self._begun = self.transport.gather(int(self._begun.read())), None
            fit = len(set(sums)) == 1
            self._copies_fit = fit if self._keepers is None else all(self._keepers.gather(fit))
            if not self._copies_fit and self.transport.rank == 0:
                logger.warning(
                    "the workers began with different parameters, which are averaged now: were weights loaded or drawn "
                    "after the optimizer was made, and not the same on all ranks?"
                )
        return not self._copies_fit or super()._wants_exact_average(round)

    def _sum_of_copies(self) -> Tensor:
        """(), checksum of the public copies, which have to be equal on all workers at the start."""
        sums = [torch.zeros((), dtype=torch.int64, device=self.replica.device)]
        for parameter in self.replica.trainable().values():
            if (copy := self.optimizer.state.get(parameter, {}).get(COPY)) is not None:
                words = flatten(copy)[0].view(torch.int32)
                # Two words at a time, which is 30 times faster; the last one may be left over.
                sums += [words[: len(words) // 2 * 2].view(torch.int64).sum(), words[-1:].sum()]
        return torch.stack([total.to(self.replica.device) for total in sums]).sum()

    def _gossip(self, tensors: dict[str, Tensor], round: int, looked: Checksums | None) -> None:
        self.non_optimized.compare(self.transport, looked, self._hides)
        mixed = list(tensors.values())
        self._agree_on_draws()
        self._admit_unfrozen(tensors, round)
        fragment, waits = self.fragment_of(round), self._waits(round)
        buckets = arrived = self._buckets.of(fragment)
        if waits:
            self._send(buckets, round)
            self.settle()
        elif fragment.parts > 1:  # mix the part whose messages have just come, and send the next one
            arrived = self._buckets.of(self.fragment_of(round - 1))
        gamma = self.group[GAMMA]
        if not waits and buckets is arrived and not self.group[OUTER]:
            if self.config.gamma == "auto" or not self.gossip.can_run_in_thread(buckets):
                self._send(buckets, round, gamma)
            elif not self.gossip.run_in_thread(buckets, round, gamma):
                self._send(buckets, round)
        else:
            self.gossip.mix(arrived, gamma)
            if fragment.ends_pass:
                self._outer_step(mixed)
            if not waits:
                self._send(buckets, round)
        if not waits:
            self.gossip.receive_in_thread()
        if self.config.gamma == "auto" and len(self._block) == BLOCK:
            self._tune_gamma()

    def _waits(self, round: int) -> bool:
        """Does the round wait for its own messages?"""
        return self.config.order == "fresh"

    def _agree_on_draws(self) -> None:
        """Receivers have to draw the senders' random numbers: if loaded states differ in how, all do as rank 0."""
        if not self._draw_alike:
            self._set(DRAWS, str(self.transport.gather(self.group[DRAWS])[0]))
            self._draw_alike = True
        self.gossip.draws = self.group[DRAWS]

    def _begins_anew(self, tensors: dict[str, Tensor]) -> list[str]:
        return [name for name, p in tensors.items() if COPY not in self.optimizer.state.get(p, {})]

    def _admit_unfrozen(self, mixed: dict[str, Tensor], round: int) -> None:
        """Parameters that are trained since the last round differ already: average them, then begin their copies.

        All workers have compared what is mixed, so they find the same parameters.
        """
        new = {name: mixed[name] for name in self._begins_anew(mixed)}
        if new:
            stats = self.average_(new, round)
            self.own.create(new.values(), bool(self.group[OUTER]))
            self.record("average", round, stats, new.values())

    def _send(self, buckets: list[BucketState], round: int, gamma: float = 0.0) -> None:
        stats = self.gossip.send(buckets, round, gamma)
        self._note_norms(stats, round)
        if self.replica.device.type == "cpu":
            self._restore(stats, round)

    def _note_norms(self, stats: RoundStats, round: int) -> None:
        self._noted = round
        if stats.error is not None and stats.scale is not None:
            fragment, norms = (
                self.fragment_of(round),
                torch.stack([stats.error, stats.scale]).nan_to_num(nan=0.0, posinf=0.0),
            )
            self._norms = norms if fragment.part == 0 or self._norms is None else self._norms + norms
            if fragment.ends_pass:
                self._watched = HostCopy(self._norms), HostCopy(self._rate())
                self._block.append(self._norms)

    def _restore(self, stats: RoundStats, round: int) -> None:
        """Restore own parameters that are not finite from the public copies. On an accelerator a round later."""
        bad: list[str] = []
        if stats.norms is not None and not stats.reported and not math.isfinite(stats.norms.read().tolist()[0]):
            trainable = self.replica.trainable()
            flags = not_finite(list(trainable.values())).tolist()
            begun = [COPY in self.optimizer.state.get(p, {}) for p in trainable.values()]
            bad = [name for name, flag, has_copy in zip(trainable, flags, begun, strict=True) if flag and has_copy]
            self.gossip.complete_pulls()
            for name in bad:
                restore_from_copies_(self.optimizer, trainable[name], self.gossip.peers.self_weight)
        self.recovery.handle(bad, stats, self.transport, round, not stats.empty_from)

    def _tune_gamma(self) -> None:
        """Once in a block of rounds, choose gamma by the workers' mean norms; collective.

        A block that was begun is not saved: after a resume it begins again, on all workers.
        """
        mean = torch.stack(list(self._block)).mean(dim=0)
        self._block.clear()
        self.transport.average_([mean])
        self._tuned = HostCopy(mean), HostCopy(self._rate())
        if mean.device.type == "cpu":  # else the host would wait
            self._adopt_gamma()

    def _adopt_gamma(self) -> None:
        if self._tuned is not None:
            (norms, rate), self._tuned = self._tuned, None
            tuner, (error, scale) = self._tuner(), norms.read().tolist()
            tuner.update(error, scale, rate.read().item())
            self._keep(tuner)

    def _tuner(self) -> AutoGamma:
        return AutoGamma(first_gamma(self.compressor), self.group[AUTO])

    def _keep(self, tuner: AutoGamma) -> None:
        for group in self.optimizer.param_groups:
            group[GAMMA], group[AUTO] = tuner.gamma, tuner.state

    def _rate(self) -> Tensor:
        """(), the sum of the groups' learning rates, each of which may be a number or a tensor."""
        total = sum(group.get("lr", 0.0) for group in self.optimizer.param_groups)
        return total.double() if isinstance(total, Tensor) else torch.tensor(total, dtype=torch.float64)

    def _watch(self, round: int) -> None:
        """Warn, once in `QUIET` rounds, if the public copies do not follow the parameters."""
        if self._watched is None:
            return
        norms, rate = self._watched
        error, scale = norms.read().tolist()
        reason = self._guard.update(error, scale, rate.read().item())
        if reason is not None and round >= self._warned_until:
            self._warned_until = round + QUIET
            name, value, smaller = "gamma", self.group[GAMMA], self.group[GAMMA] / 3
            if self.config.outer_rate > 1:
                name, value, smaller = "outer_rate", self.config.outer_rate, (1 + self.config.outer_rate) / 2
            elif self.config.owner_momentum:
                name, value, smaller = "owner_momentum", self.config.owner_momentum, self.config.owner_momentum / 2
            logger.warning(
                "rank %d, round %d: the public copies do not follow, and training may explode: %s; make %s smaller "
                "(it is %g, try %g), or compress less than %s",
                *(global_rank(self.transport, self.transport.rank), round, reason, name, value, smaller, self.codec),
            )
