"""1-bit sync (`topology="common"`), which `algorithm="onebit"` runs with Adam, AdamW and momentum SGD.

All n workers hold the same global model C next to their own parameters x_k. After its local step, worker k runs one
round, with the compressor Q (by default one sign bit per element):

    1. Correct:  x_k <- x_k + (b - q_k), with b and q_k of the previous round. From this pending correction, the worker
                 also derives a correction of its optimizer's momentum.
    2. Encode:   q_k = Q(x_k - C).
    3. Reduce:   s <- s + mean_j q_j;  b = Q(s);  s <- s - b. One worker per bucket, its reducer, computes this, keeps
                 the error-feedback residual s, and broadcasts b.
    4. Update:   C <- C + b.

What Q leaves out in step 2 stays in x_k - C and is sent later, so no update is lost on either side. Step 3 is shown in
its basic form: reducers also apply a gain to their signs, and optionally a learning rate and momentum of their own. Two
workers without reducer momentum skip it: they swap their q_k and use the exact mean as b.

Steps 3 and 4 overlap with the next local step. The first rounds block instead (`waiting_rounds`, by default at least
64 with Adam and none with SGD): they run steps 2, 3 and 4, and then step 1 with their own b.

`OneBitSync.exchange` follows these steps. Their parts are in:

    correction.py                      step 1
    exchange.py                        the arithmetic and messages of steps 2 and 4
    buckets/compressed_allreduce.py    step 3
    first_moment.py, sgd_momentum.py   the momentum correction of step 1, for Adam and for SGD
    second_moment.py                   the correction of Adam's second moment, before each local step
    rare_rows.py                       how both corrections treat embedding tables with rare rows
    second_moment_sync.py              the occasional averaging of second moments
    whole_moments.py                   its memory on accelerators, in the passes that send all of them
    weight_jumps.py                    the restart after the program has changed the weights between two steps
    bucket_count.py                    the number of buckets on accelerators
    saved_state.py                     what a checkpoint stores of a round in flight

Options and stored keys keep their earlier names: "common" for the global model, "owner" for a reducer, "owed" for its
residual, and "pull" for a correction.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from decent_opt.algorithms.adam.detect import has_plain_parameters
from decent_opt.algorithms.adam.local_correction import note_before_step
from decent_opt.algorithms.base import Algorithm, AlgorithmSetup, SharedMomentum
from decent_opt.algorithms.onebit import first_moment, grad_noise, second_moment, sgd_momentum
from decent_opt.algorithms.onebit.bucket_count import BucketCount
from decent_opt.algorithms.onebit.correction import MomentumCorrection
from decent_opt.algorithms.onebit.exchange import OneBitExchange, RoundPlan
from decent_opt.algorithms.onebit.first_moment import FirstMomentCorrection
from decent_opt.algorithms.onebit.keep_zeros import keep_shared_zeros
from decent_opt.algorithms.onebit.rare_rows import RareRowFinder
from decent_opt.algorithms.onebit.saved_state import SavedState
from decent_opt.algorithms.onebit.second_moment import SecondMomentEstimator
from decent_opt.algorithms.onebit.sgd_momentum import SGDMomentumCorrection
from decent_opt.algorithms.onebit.weight_jumps import JumpDetector, RestartBudget, spread_jumps_
from decent_opt.algorithms.reference_copies import (
    ErrorMonitor,
    ModelBuckets,
    ReferenceCopies,
    check_message_path,
    compile_kernels,
    compressor_for,
    found_nonfinite,
    transport_for_deltas,
)
from decent_opt.buckets.bucket import Fragment
from decent_opt.buckets.compressed import BucketState, restart
from decent_opt.buckets.compressed_allreduce import ReducerSettings
from decent_opt.buckets.delta import can_encode_in_thread
from decent_opt.buckets.fused_ops import EARLY_ROUNDS
from decent_opt.buckets.host_copy import HostCopy
from decent_opt.buckets.stats import RoundStats
from decent_opt.compression import Compressor, Sign
from decent_opt.config import DecentConfig
from decent_opt.config.presets import waiting_rounds
from decent_opt.errors import ConfigError
from decent_opt.monitoring import Monitor
from decent_opt.native.cpu import Moments
from decent_opt.state import outer_momentum
from decent_opt.state.buffers import NonOptimizedTensors
from decent_opt.state.checksums import Checksums
from decent_opt.state.optimizer_state import COPY
from decent_opt.state.param_groups import GAMMA, OUTER, ROUND, STEP, period_now
from decent_opt.state.replica import Replica
from decent_opt.state.sharding import Transports
from decent_opt.topology import Topology
from decent_opt.topology.factory import COMMON

MAX_REDUCER_GAIN = 1.35
"""The largest gain of the reducers' signs. If weights are overwritten after each step, as by a pruning mask, the global
model diverges with a gain of 1.6 at the reducers, or with a gain of 1.1 in the workers' own messages."""

MOMENTUM_RAMP = 256
"""The steps over which the reducers' momentum rises from 0. It compensates for workers whose steps disagree. At first
they agree, and a new model that overshoots then takes hundreds of steps to recover."""


class OneBitSync(Algorithm):
    """Runs the rounds of 1-bit sync.

    Attributes:
        second_moment: the correction of Adam's second moment; None if the run has none.
        first_moment, sgd_momentum: the momentum correction. At most one of them is not None.
    """

    state_keys = (COPY,)
    uses_reducers = True
    compressor: Compressor

    def __init__(
        self, replica: Replica, setup: AlgorithmSetup, monitor: Monitor, non_optimized: NonOptimizedTensors
    ) -> None:
        super().__init__(replica, setup, monitor, non_optimized)
        self._copies = ReferenceCopies(replica, self.config, self.transports)
        self._errors = ErrorMonitor(replica, self.config, self.compressor, has_gamma=False)
        self._jumps = JumpDetector(replica)
        self._rare_rows = RareRowFinder(replica)
        self.second_moment: SecondMomentEstimator | None = None
        self.first_moment: FirstMomentCorrection | None = None
        self.sgd_momentum: SGDMomentumCorrection | None = None
        if self.config.averaged_moment and has_plain_parameters(replica):
            self.second_moment = SecondMomentEstimator(replica, self.config.momentum_pull)
        elif self.config.momentum_pull and sgd_momentum.groups_with_momentum(replica):
            self.sgd_momentum = SGDMomentumCorrection(replica, self.config.momentum_pull)
        if self.transport.size > 1:
            self._compile_kernels()
        self.connect(setup.topology)

    @classmethod
    def configure(
        cls, config: DecentConfig, topology: Topology, replica: Replica, transports: Transports
    ) -> tuple[Compressor, float]:
        compressor = compressor_for(config, replica.parameters())
        check_gamma(config, topology.name)
        check_message_path(config, transports)
        return compressor, 1.0

    def connect(self, topology: Topology) -> None:
        workers = self.transport.size
        config = self.config
        if self.second_moment is not None and config.momentum_pull:
            self.first_moment = FirstMomentCorrection(self.replica, config.momentum_pull, workers)

        # Only the reducers apply the gain of sign compression.
        compressor = self.compressor
        gain = 1.0
        if isinstance(compressor, Sign):
            gain = min(compressor.gain, MAX_REDUCER_GAIN)
            if self.first_moment is not None:
                gain = min(gain, first_moment.max_reducer_gain(workers))
            compressor = replace(compressor, gain=1.0)

        self._reducer = ReducerSettings(config.outer_rate, config.owner_momentum or None, gain)
        self._buckets = ModelBuckets(
            self.replica, compressor, config.dense, self.bucket_bytes, self.state_keys, reducers=workers
        )
        self._read_bucket_count()
        self.messages = OneBitExchange(transport_for_deltas(self.transports), config.seed, self.second_moment)
        self._saved = SavedState(self.replica, self.messages, self.last_round)
        self._restarts = RestartBudget()  # workers that have just joined start with a full one

    def _read_bucket_count(self) -> None:
        self._bucket_count = BucketCount(self.replica, self.config)
        self._buckets.aim_for(self._bucket_count.value)

    def _compile_kernels(self) -> None:
        """Compile the Triton kernels now, rather than while other workers wait for a message."""
        device = self.replica.device
        compile_kernels(self.compressor, device)
        if self.second_moment is not None:
            second_moment.has_kernels(device)
            first_moment.has_kernels(device)
            grad_noise.has_kernels(device)
        if self.sgd_momentum is not None:
            sgd_momentum.has_kernels(device)
            grad_noise.has_kernels(device)

    # -- the local step ------------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        self._jumps.begin_step()

    def end_step(self) -> None:
        self._jumps.end_step()

    def before_step(self, optimizer: torch.optim.Optimizer, workers: int, found_inf: Tensor | None) -> str | None:
        if self.second_moment is None:
            return super().before_step(optimizer, workers, found_inf)
        self.second_moment.before_step(optimizer, workers, found_inf)
        self._rare_rows.before_step(optimizer)
        if self.first_moment is not None:
            self.first_moment.before_step(optimizer)
        return note_before_step(optimizer, corrects=False)

    def after_step(self, optimizer: torch.optim.Optimizer, workers: int, found_inf: Tensor | None) -> None:
        if self.second_moment is None:
            super().after_step(optimizer, workers, found_inf)
        else:
            self.second_moment.after_step(optimizer, found_inf)

    def abort_step(self) -> None:
        if self.second_moment is not None:
            self.second_moment.abort_step()

    # -- one round -----------------------------------------------------------------------------------------------

    def run_round(self) -> None:
        self._bucket_count.agree(self.transport)
        self._buckets.aim_for(self._bucket_count.value)
        super().run_round()

    def exchange(self, tensors: dict[str, Tensor], round: int, checksums: Checksums | None) -> None:
        if self.second_moment is not None:
            self._rare_rows.compare(self.transport, round)
        self._saved.restore_jump()
        if self._restart_if_jumped(tensors, round):
            self.compare_non_optimized(checksums)
            return
        blocking = self._blocks(round)
        self._begin_round(tensors, round, blocking)
        self.compare_non_optimized(checksums)
        draws = self._copies.agree_on_draws(self.transport)
        self.initialize_unfrozen(tensors, round)
        buckets = self._buckets_of(round)
        plan = self._plan(buckets, round, blocking, draws)

        # 1. Apply the previous round's correction. A blocking round applies its own instead, at the end.
        encode_in_thread = False
        if not blocking:
            # The ranks of a host must correct their moments alike, even if only one of them has seen a jump.
            can_cancel = self._restarts.allows(round) and not self.transports.each_holds_all
            if self._jumps.jumped is not None and can_cancel:
                self.messages.cancel_correction(self._buckets_of(round - 1), self._jumps.jumped.any())
            finite = self._correct(self._buckets_of(round - 1), tensors, round)
            encode_in_thread = finite and self._can_encode_in_thread(buckets)

        # 2. Encode q_k = Q(x_k - C).
        if encode_in_thread:
            self._jumps.end_step()
            self.messages.send_in_thread(buckets, plan, disturbed=self._jumps.has_jump_now)
        else:
            stats = self.messages.send(buckets, plan)
            self._errors.observe(stats, self.fragment_of(round))
            if self.replica.device.type == "cpu":  # on an accelerator this would synchronize; `finish_round` does it
                self._recover(stats, round)

        # 3. and 4. Reduce to b, and apply C <- C + b. The next round completes an overlapped one.
        if blocking:
            self.finish_round()
            if self._restart_if_jumped(tensors, round):
                return
            # 1. Apply this round's own correction.
            self._correct(buckets, tensors, round)
            self.messages.pending = {}
            self._average_second_moments(round, steps_since=0)
        else:
            self.messages.receive_in_thread()

    @torch.no_grad()
    def finish_round(self) -> None:
        """Complete steps 3 and 4 of the round in flight. Its correction stays pending."""
        round = self.messages.in_flight
        if round is None:
            return
        stats = self.messages.receive()
        self._buckets.restore_entries()
        stats.spread = stats.spread * self.parts**0.5  # extrapolate from one fragment to the whole model
        self._errors.observe(stats, self.fragment_of(round))
        self._recover(stats, round)
        self.warn_if_identical(stats)
        if self.fragment_of(round).ends_pass:
            self._errors.warn_if_growing(round, self.transport)
        self.record("gossip", round, stats, self.last_mixed.tensors.values())

    def _restart_if_jumped(self, tensors: dict[str, Tensor], round: int) -> bool:
        """Restart from an exact average if the last messages reported a jump of the weights. Return whether it did."""
        if not self.messages.all_reduce.jumped:
            return False
        self.messages.all_reduce.jumped = False
        if not self._restarts.take(round, warn=self.transport.rank == 0):
            self._jumps.reset()
            return False
        spread_jumps_(self.replica, self.transports, self._jumps.names(), self.bucket_bytes)
        stats = self.average_(tensors, round)
        # Each shard of a replica restarts by itself, so this must not reset the comparisons that shards make together.
        parameters = self.replica.trainable()
        restart(self._buckets.mixables(parameters.keys() - self.uninitialized(parameters)))
        self._discard_corrections()
        self.restart_outer_momentum()
        self.record("average", round, stats, parameters.values())
        return True

    @property
    def will_overlap_later(self) -> bool:
        return self.config.order != "fresh" and self._blocks(max(0, self.group[ROUND] - 1))

    def _blocks(self, round: int) -> bool:
        """Return whether a round waits for its own messages."""
        blocking_rounds = self.config.waiting_rounds
        if blocking_rounds is None:
            blocking_rounds = waiting_rounds(self.transport.size, self.first_moment is not None)
        return round < blocking_rounds or self.config.order == "fresh"

    def _begin_round(self, tensors: dict[str, Tensor], round: int, blocking: bool) -> None:
        """Pick up what the previous round left behind, from memory or from a saved state."""
        if self.first_moment is not None:
            self.first_moment.begin_round(not blocking)
        if self.sgd_momentum is not None:
            self.sgd_momentum.begin_round()
        if round == 0 and self.group[STEP] == 1 and self.second_moment is not None:  # later, its ramp has begun
            self.second_moment.compare_first_gradients(self.transport, self.transports.shards)

        self._saved.restore_idle()
        if self.uninitialized(tensors):  # parameters were unfrozen or resized, so the buckets have changed
            self._saved.discard_bucket_state()
            self.messages.clear()
        else:
            self._restore_reducer()
            if self._is_direct:  # residuals of a saved run are sent as part of this worker's own difference
                self._add_residuals(1 / self.config.outer_rate)
                self.messages.all_reduce.residuals.clear()
            self._average_second_moments(round - 1, steps_since=max(1, period_now(self.group) // self.parts))
            if blocking:  # the previous round may have been overlapped
                self._apply_pending_correction(round - 1, self._zero_slack(round))
            else:
                self._restore_correction(round - 1)
        self._saved.discard_correction()

    def _plan(self, buckets: Sequence[BucketState], round: int, blocking: bool, draws: str) -> RoundPlan:
        reducer = self._reducer
        if reducer.momentum is not None:
            reducer = replace(reducer, momentum=reducer.momentum * min(1, self.group[STEP] / MOMENTUM_RAMP))
        idle = set()
        if self.first_moment is not None:
            reducer = replace(reducer, lookahead=first_moment.uses_lookahead(self.transport.size, not blocking))
            idle = {state.bucket_id for state in buckets if self.first_moment.is_idle(state)}
        jumped = None if self._jumps.jumped is None else HostCopy(self._jumps.jumped.any())
        return RoundPlan(round, round // self.parts, reducer, draws, idle, jumped)

    def _correct(self, buckets: Sequence[BucketState], tensors: dict[str, Tensor], round: int) -> bool:
        """Run step 1 on these buckets, then outer momentum. Return False if the parameters are not finite."""
        momentum = None
        if self.sgd_momentum is not None:
            momentum = MomentumCorrection(self.sgd_momentum.for_bucket, sgd_momentum.follow_)
        elif self.first_moment is not None:
            momentum = MomentumCorrection(self._first_moments_of, first_moment.pull_)
        finite = self.messages.apply_correction(buckets, self._zero_slack(round), momentum)
        if self.fragment_of(round).ends_pass:
            if self.group[OUTER] and self._jumps.jumped is not None:  # it would extrapolate the jump
                outer_momentum.restart_if(self.optimizer, tensors.values(), self._jumps.jumped.any())
            self.outer_step(list(tensors.values()))
        return finite

    def _first_moments_of(self, state: BucketState) -> Sequence[Moments | None]:
        """Return Adam's moments in a bucket; none if some worker had a parameter without a gradient in it."""
        assert self.first_moment is not None
        return [] if state.bucket_id in self.messages.all_reduce.idle else self.first_moment.for_bucket(state)

    def _can_encode_in_thread(self, buckets: Sequence[BucketState]) -> bool:
        # Step 1 must have checked the very values that are encoded, since only the training thread can restore them.
        checked = self.parts == 1 and not self.group[OUTER]
        # The ranks of a host must encode the same values, even if the program changes them right after the step.
        shared = self.transports.each_holds_all
        return checked and not shared and can_encode_in_thread(self.messages.transport, buckets)

    def _recover(self, stats: RoundStats, round: int) -> None:
        """Replace non-finite parameters by the global model."""
        restored = self._copies.restore_nonfinite(self_weight=0.0) if found_nonfinite(stats) else []
        self.recovery.handle(restored, stats, self.transport, round, not stats.empty_from)

    def _average_second_moments(self, round: int, steps_since: int) -> None:
        """Apply the second moments that a round has delivered."""
        pass_index = round // self.parts
        self._saved.restore_moments(self._buckets_of(round), pass_index)
        self.messages.average_second_moments(pass_index, steps_since, self._is_direct)

    def _zero_slack(self, round: int) -> float:
        """Return the tolerance for elements that must stay 0, see `buckets/fused_ops.py`."""
        early = max(1, EARLY_ROUNDS / max(1, (round + 1) / self.parts))
        return early * max(1, self.config.outer_rate) * (1 + self.config.owner_momentum)

    def _buckets_of(self, round: int) -> list[BucketState]:
        return self._buckets.of(self.fragment_of(round))

    @property
    def _is_direct(self) -> bool:
        return self._reducer.is_direct(self.transport.size)

    # -- moving the pending correction and the residuals into the parameters -------------------------------------

    @torch.no_grad()
    def apply_pending(self, round: int) -> None:
        """Add the pending correction and the residuals to the parameters, so that their mean has both. Collective."""
        self.finish_round()
        self._saved.restore_jump()
        # After a jump, both belong to the old weights, or hold the error with which the jump was compressed.
        if any(self.transport.gather(self.messages.all_reduce.jumped or bool(self._jumps.names()))):
            return
        parameters = self.replica.trainable()
        tensors = list(parameters.values())
        with keep_shared_zeros(self.transport, tensors, self.own.remainders(tensors)):
            if round >= 0 and not self.uninitialized(parameters):
                self._restore_reducer()
                self._apply_pending_correction(round, self._zero_slack(round))
                self._add_residuals()

    @torch.no_grad()
    def before_repartition(self) -> None:
        self.finish_round()
        round = self.group[ROUND] - 1
        if not self.messages.all_reduce.jumped:  # otherwise the next round restarts without them
            self.messages.apply_correction(self._buckets_of(round), self._zero_slack(round))
            self._add_residuals(1 / self.config.outer_rate)
        self._average_second_moments(round, steps_since=0)
        self.messages.clear()

    def _apply_pending_correction(self, round: int, zero_slack: float) -> None:
        """Apply a round's correction to the parameters alone, without the momentum correction."""
        if not self.messages.pending and not self._saved.has_correction():
            return  # even adding zero would re-round 16-bit parameters
        self._restore_correction(round)
        self.messages.apply_correction(self._buckets_of(round), zero_slack)

    def _add_residuals(self, share: float = 1.0) -> None:
        """Apply x_k <- x_k + share n s in the buckets that this worker reduces."""
        residuals = self.messages.all_reduce.residuals
        if not residuals:
            return
        for state in self._reduced_buckets(self.replica.trainable()):
            residual = residuals.get(state.bucket_id)
            if residual is not None and len(residual) == state.bucket.numel:  # freezing may have changed the bucket
                state.bucket.add(residual.to(state.bucket.compute_dtype) * (share * self.transport.size))

    def _reduced_buckets(self, parameters: dict[str, Tensor]) -> list[BucketState]:
        """Return the buckets of these parameters that this worker reduces, over all fragments of the model."""
        own: list[BucketState] = []
        for part in range(self.parts):
            own += self.messages.all_reduce.own(self._buckets.of_parameters(parameters, Fragment(0, part, self.parts)))
        return sorted(own, key=lambda state: state.bucket_id)

    # -- saving, loading and restarting --------------------------------------------------------------------------

    def flush_state(self) -> None:
        self.finish_round()
        parameters = self._last_parameters()
        if parameters is not None:
            fragment = self.fragment_of(self.group[ROUND] - 1)
            self._saved.store_correction(self._buckets.of_parameters(parameters, fragment))
        if self.second_moment is not None:
            self.second_moment.abort_step()  # a program may save after a step has raised
            self.second_moment.save_checks()
        if self.messages.all_reduce.residuals:
            self._saved.store_reducer(None if parameters is None else self._reduced_buckets(parameters))
        self._saved.store_last_round()

    def _last_parameters(self) -> dict[str, Tensor] | None:
        """Return the last round's parameters, or None if one lacks its global model, for example after resizing."""
        parameters = self.last_round.parameters
        self.replica.trainable()  # drops the entries of parameters that were replaced
        self.own.fit(parameters)  # and those of frozen ones that were cast or resized
        return None if self.uninitialized(parameters) else parameters

    def _restore_correction(self, round: int) -> None:
        if self._saved.is_correction_stored() and (parameters := self._last_parameters()) is not None:
            sent = self._buckets.of_parameters(parameters, self.fragment_of(round))
            self._saved.restore_correction(self._buckets_of(round), sent)

    def _restore_reducer(self) -> None:
        if self._saved.has_reducer():
            parameters = self._last_parameters()
            reduced = [] if parameters is None else self._reduced_buckets(parameters)
            self._saved.restore_reducer(reduced, with_momentum=self._reducer.momentum is not None)

    def on_load(self, fresh: bool = False) -> None:
        super().on_load(fresh)
        self._copies.on_load(self.last_round.parameters, self.matrix, fresh)
        self._read_bucket_count()
        self.messages.clear()
        self.messages.all_reduce.jumped = False
        self._jumps = JumpDetector(self.replica)  # the weights that belong to the state may be loaded before or after
        self.set_entry(GAMMA, 1.0)  # a state of another algorithm brings its own, which does not apply here
        if self.second_moment is not None:
            self.second_moment.on_load()
        if self.sgd_momentum is not None and self.transport.rank == 0:
            self.sgd_momentum.warn_if_lost()

    def on_synchronized(self, verified: bool = True) -> None:
        self._copies.restart(self._buckets, verified)
        self._discard_corrections()

    def _discard_corrections(self) -> None:
        """Drop everything that earlier rounds have left to do, because the replicas are identical."""
        self._jumps.reset()
        self.messages.all_reduce.jumped = False
        self.messages.pending = {}
        self.messages.received_moments = []  # the next round would take them for those of the exact average
        self.messages.all_reduce.restart()
        self._saved.restart()

    # -- the rest of the interface -------------------------------------------------------------------------------

    def wait_until_read(self) -> None:
        self.messages.wait_until_read()

    def needs_exact_average(self, round: int) -> bool:
        return not self._copies.are_usable(self.transport) or super().needs_exact_average(round)

    def uninitialized(self, tensors: dict[str, Tensor]) -> list[str]:
        return self._copies.missing(tensors)

    def neighbors(self, round: int) -> None:
        return None

    def shared_momentum(self, workers: int) -> SharedMomentum | None:
        if self.first_moment is not None:
            return SharedMomentum("exp_avg", first_moment.corrected_groups(self.replica))
        # Steps that overshoot on all workers look like noise, and SGD has no second moment to shorten them. With few
        # workers, whose local norms are at most twice the mean's, that cost more than the estimate gained.
        if self.sgd_momentum is not None and workers > first_moment.FEW_WORKERS:
            groups = [group for group, _ in sgd_momentum.groups_with_momentum(self.replica)]
            return SharedMomentum("momentum_buffer", groups)
        return None

    @property
    def estimates_second_moment(self) -> bool:
        return self.second_moment is not None


def check_gamma(config: DecentConfig, topology: str) -> None:
    """Raise `ConfigError` if the named topology selects 1-bit sync, which has no step size, and gamma is set."""
    if topology == COMMON and config.gamma not in (None, 1.0):
        raise ConfigError(f'gamma must be None or 1 with topology="{COMMON}", got {config.gamma!r}')
