"""CPD-SGDM: PD-SGDM with compressed messages (arXiv 2008.10435), based on Choco-SGD.

Each worker k has a public copy xhat_k of its parameters, which its neighbors track from its messages, and a consensus
term z_k = sum_j w_kj (xhat_j - xhat_k). After p local steps, one round does the following, with the compressor Q
and the consensus step size gamma:

    1. Mix:      x_k <- x_k + gamma z_k, then outer momentum if the run uses it.
    2. Send:     q_k = Q(x_k - xhat_k) goes to the neighbors;  xhat_k <- xhat_k + q_k.
    3. Receive:  z_k <- z_k + sum_j w_kj q_j - (1 - w_kk) q_k, over the neighbors j.

In this order, the paper's, step 3 overlaps with the next p local steps, so step 1 uses copies that are a round old.
With `order="fresh"`, as in Choco-SGD, a round blocks and runs steps 2, 3 and 1.

`CPDSGDMAlgorithm.exchange` follows these steps, and `gossip.py` has their arithmetic. Buffers have no public copies and
are not mixed in rounds; `consensus_()` averages them. With `scale_steps`, a message also carries a sample of the
sender's gradient (`step_scale.py`).
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from decent_opt.compression import Compressor
from decent_opt.config import DecentConfig
from decent_opt.local_steps.algorithm import Algorithm, AlgorithmSetup
from decent_opt.local_steps.cpd.bucket import BucketState
from decent_opt.local_steps.cpd.codec_time import seconds_per_element
from decent_opt.local_steps.cpd.gamma import ErrorMonitor, GammaTuner
from decent_opt.local_steps.cpd.gossip import CompressedGossip
from decent_opt.local_steps.cpd.model_buckets import ModelBuckets
from decent_opt.local_steps.cpd.reference_copies import ReferenceCopies
from decent_opt.local_steps.cpd.setup import (
    check_message_path,
    check_topology,
    compile_kernels,
    compressor_and_gamma,
    transport_for_deltas,
)
from decent_opt.local_steps.messages.stats import RoundStats
from decent_opt.local_steps.state.buffers import NonOptimizedTensors
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY
from decent_opt.local_steps.state.param_groups import GAMMA, OUTER, period_now
from decent_opt.local_steps.state.period_fit import fit_in_force
from decent_opt.local_steps.state.replica import Replica
from decent_opt.local_steps.step_scale import StepScale
from decent_opt.monitoring import Monitor
from decent_opt.replica.checksums import Checksums
from decent_opt.replica.transports import Transports
from decent_opt.theory import stale_gamma
from decent_opt.topology import Peers, Topology


class CPDSGDMAlgorithm(Algorithm):
    """Runs the rounds of "cpd", "onebit" and "cpd-paper" on a graph of neighbors."""

    state_keys = (COPY, CONSENSUS_TERM)
    compressor: Compressor

    def __init__(
        self, replica: Replica, setup: AlgorithmSetup, monitor: Monitor, non_optimized: NonOptimizedTensors
    ) -> None:
        super().__init__(replica, setup, monitor, non_optimized)
        self._buckets = ModelBuckets(replica, self.compressor, self.config.dense, self.bucket_bytes)
        self._copies = ReferenceCopies(replica, self.config, self.transports)
        self._errors = ErrorMonitor(replica, self.compressor)
        self._tuner = GammaTuner(self.optimizer, self.compressor)
        self.step_scale = StepScale.of(replica, self.config)
        if self.transport.size > 1:
            compile_kernels(self.compressor, replica.device)
        self._steps_per_round = 1
        self.connect(setup.topology)

    @classmethod
    def configure(
        cls, config: DecentConfig, topology: Topology, replica: Replica, transports: Transports
    ) -> tuple[Compressor, float]:
        check_topology(topology)
        compressor, gamma = compressor_and_gamma(config, topology, replica.parameters())
        check_message_path(config, transports)
        return compressor, gamma

    def connect(self, topology: Topology) -> None:
        transport = transport_for_deltas(self.transports)
        self.gossip = CompressedGossip(transport, topology, self.config.seed)
        self._stale_gamma = stale_gamma(getattr(topology, "unweighted", topology))

    # -- one round -----------------------------------------------------------------------------------------------

    def exchange(self, tensors: dict[str, Tensor], round: int, checksums: Checksums | None) -> None:
        self.compare_non_optimized(checksums)
        draws = self._copies.agree_on_codec(self.transport, self._buckets)
        self.initialize_unfrozen(tensors, round)
        self._buckets.follow(self.replica.mixed)
        buckets = self._buckets.of(self.fragment_of(round))
        if self.step_scale is not None:
            self.gossip.trailer = self.step_scale.sample()
            self._steps_per_round = max(1, period_now(self.group) // self.parts)

        if self.config.order == "fresh":
            # Steps 2, 3 and 1.
            self._send(buckets, round, draws)
            self.finish_round()
            self._mix(buckets, tensors, round)
        else:
            if self.parts == 1 and not self.group[OUTER]:
                # 1. and 2. Nothing comes between them, so they can be fused.
                self._send(buckets, round, draws, self.gamma)
            else:
                # 1. Mix the fragment whose messages have just arrived.
                self._mix(self._buckets.of(self.fragment_of(round - 1)), tensors, round)
                # 2. Send the next fragment.
                self._send(buckets, round, draws)
            # 3. Receive in the background. The next round completes this in `finish_round`.
            self.gossip.receive_in_thread()

        if self.config.gamma == "auto":
            self._tuner.tune_if_due(self.transport)

    def _mix(self, buckets: list[BucketState], tensors: dict[str, Tensor], round: int) -> None:
        self.gossip.mix(buckets, self.gamma)
        if self.fragment_of(round).ends_pass:
            self.outer_step(list(tensors.values()))

    def _send(self, buckets: list[BucketState], round: int, draws: str, gamma: float = 0.0) -> None:
        stats = self.gossip.send(buckets, round, gamma, draws)
        norms = self._errors.observe(stats, self.fragment_of(round))
        if norms is not None:
            self._tuner.observe(norms)
        if self.replica.device.type == "cpu":  # on an accelerator this would synchronize, so `finish_round` does it
            self._recover(stats, round)

    @torch.no_grad()
    def finish_round(self) -> None:
        """Complete step 3 of the round in flight. The parameters do not change."""
        self._tuner.apply()
        round = self.gossip.in_flight
        if round is None:
            return
        stats = self.gossip.receive()
        if self.step_scale is not None:
            self.step_scale.compare(self.gossip.trailers, self.transports.effective_workers, self._steps_per_round)
        self._buckets.restore_entries()
        stats.spread = stats.spread * self.parts**0.5  # extrapolate from one fragment to the whole model
        self._recover(stats, round)
        self.warn_if_identical(stats)
        if self.fragment_of(round).ends_pass:
            self._errors.warn_if_growing(round, self.transport)
        self.record("gossip", round, stats, self.last_mixed.tensors.values())

    def _recover(self, stats: RoundStats, round: int) -> None:
        """Replace non-finite parameters by the weighted mean of the neighbors' public copies."""
        restored = []
        if _found_nonfinite(stats):
            self.gossip.complete_consensus_terms()
            restored = self._copies.restore_nonfinite(self.gossip.peers.self_weight)
        self.recovery.handle(restored, stats, self.transport, round, not stats.empty_from)

    # -- the rest of the interface -------------------------------------------------------------------------------

    def flush_state(self) -> None:
        """Complete the round in flight. Its result is in the consensus terms, which are part of the state."""
        self.finish_round()
        if self.step_scale is not None:
            self.step_scale.store()

    def on_load(self, fresh: bool = False) -> None:
        super().on_load(fresh)
        self._copies.on_load(self.last_round.parameters, self.matrix, fresh)
        self._tuner.discard_block()
        if self.step_scale is not None:
            self.step_scale.load()

    def on_synchronized(self, verified: bool = True) -> None:
        self._copies.restart(self._buckets, verified)
        self._tuner.restart()

    def needs_exact_average(self, round: int) -> bool:
        are_usable = self._copies.are_usable(self.transport)
        return not are_usable or super().needs_exact_average(round)

    def uninitialized(self, tensors: dict[str, Tensor]) -> list[str]:
        return self._copies.missing(tensors)

    @property
    def gamma(self) -> float:
        """The default has the same limit as with a fixed period, if `period="auto"` gives a round several steps."""
        gamma: float = self.group[GAMMA]
        fit = fit_in_force(self.optimizer)
        if fit is None or fit.parts == fit.period or self.config.gamma is not None or self.config.order == "fresh":
            return gamma
        return min(gamma, self._stale_gamma)

    def neighbors(self, round: int) -> Peers:
        return self.gossip.peers

    def codec_seconds_per_element(self) -> float:
        numel = sum(p.numel() for p in self.replica.trainable().values())
        return seconds_per_element(self.compressor, numel, len(self.gossip.peers.receive), self.replica.device)


def _found_nonfinite(stats: RoundStats) -> bool:
    """Return whether encoding found non-finite parameters that have not been handled yet."""
    return stats.norms is not None and not stats.reported and not math.isfinite(stats.norms.read().tolist()[0])
