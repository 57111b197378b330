"""Average quantized gradients instead of taking local steps, while the learning rate is too high for the weights.

One worker's noise then does harm, as in training from scratch, and no period is short enough. The preset of `cpd`
therefore applies the rule of `sparse` (`config/shares.py`), unless the options or the script set a period:

    1. Compare:  at steps 0, 8, 16, 32 and so on, and later at every 256th, the workers divide the highest rate that is
                 in force or scheduled by the weights' RMS.
    2. Switch:   if that crosses the limit, they average their replicas. On the way up, they also merge their moments.
    3. Step:     above the limit, each step averages its gradients as in the warm-up, but quantized. No round runs.

Only a known update that is normalized says how far a rate moves the weights (`local_steps/known_updates.py`). Other
optimizers, such as SGD, always take local steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import cast

import torch

from decent_opt.config.shares import highest_rate
from decent_opt.local_steps.algorithm import Algorithm
from decent_opt.local_steps.auto_period import AutoPeriod
from decent_opt.local_steps.hosts import merge_adam_moments_
from decent_opt.local_steps.known_updates import Group, Update, known_updates, uses_rate
from decent_opt.local_steps.state.nonfinite import plain_tensors
from decent_opt.local_steps.state.param_groups import STEP, WARMUP
from decent_opt.local_steps.state.period_fit import follows_rate, is_rate_high, write_rate
from decent_opt.local_steps.state.replica import OWN_PREFIX
from decent_opt.local_steps.step_scale import is_rms_due
from decent_opt.monitoring.announcements import with_details
from decent_opt.replica.collectives import broadcast_
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.replica.muon_bits import bits_for
from decent_opt.replica.transports import ask_everyone
from decent_opt.replica.weight_size import weight_sums

_LIMIT = highest_rate(is_sharded=False)


class HighRate:
    """Decides for one worker whether its steps average their gradients. The decision is in the parameter groups."""

    def __init__(self, algorithm: Algorithm, auto_period: AutoPeriod) -> None:
        self.algorithm = algorithm
        self._auto_period = auto_period
        self._updates, unknown = known_updates(algorithm.replica.stepping)
        self._optimizers = [*self._updates, *unknown]
        self._checked_step = -1

    def restart(self) -> None:
        """Forget that this step has been decided, after a load."""
        self._checked_step = -1

    @torch.no_grad()
    def decide(self, average_replicas: Callable[[], None], has_fixed_workers: bool) -> None:
        """Take steps 1 and 2, if they are due. Call it before each update; collective if they are."""
        optimizer = self.algorithm.optimizer
        group = self.algorithm.group
        steps = group[STEP] - group[WARMUP]
        if steps < 0 or group[STEP] == self._checked_step:
            return
        self._checked_step = group[STEP]
        was_high = is_rate_high(optimizer)
        applies = has_fixed_workers and any(update.normalizes for update in self._updates.values())
        applies = applies and (was_high or is_rms_due(steps)) and follows_rate(optimizer, self.algorithm.config)
        if not (is_rms_due(steps) if applies else was_high):
            return

        # 1. Compare.
        self.algorithm.finish_round()
        ratio = self._relative_rate() if applies else 0.0
        is_high = ratio > _LIMIT

        # 2. Switch. Equal replicas cost only their checksums, and this repairs any that the script has made differ.
        if is_high or was_high:
            average_replicas()
        if is_high and not was_high and steps:
            self._merge_states_()
        if is_high != was_high:
            write_rate(optimizer, is_high)
            self._auto_period.restart()
            self._announce(is_high, ratio if applies else None)

    def _relative_rate(self) -> float:
        """Return the highest rate / rms of any rank, or 0 if the weights have no known size."""
        algorithm = self.algorithm
        squares, trained = weight_sums(algorithm.replica.weights(), algorithm.replica.device)
        answers = ask_everyone((float(squares), trained), algorithm.transport, algorithm.transports.intra_node)
        all_squares, all_trained = map(sum, zip(*cast("list[tuple[float, int]]", answers), strict=True))
        ratio = 0.0
        if all_trained and math.isfinite(all_squares):
            rms = math.sqrt(all_squares / all_trained)
            rate = max((_peak_rate(group) * update.size(group, rms) for group, update in self._groups()), default=0.0)
            ratio = rate / rms if rms else math.inf
        return self._auto_period.max_over_ranks(algorithm, [ratio])[0]

    def _groups(self) -> Iterator[tuple[Group, Update]]:
        for optimizer, update in self._updates.items():
            for group in optimizer.param_groups:
                # ZeRO-3 leaves its groups empty between steps.
                is_per_rank = group["params"] and all(map(is_ddp_ignored, group["params"]))
                if update.normalizes and uses_rate(group) and not is_per_rank:
                    yield group, update

    def _merge_states_(self) -> None:
        """Give all workers the same optimizer state, so that equal gradients keep their replicas equal."""
        algorithm = self.algorithm
        transport = algorithm.transport
        states = {
            name: {key: value for key, value in one.state[p].items() if not key.startswith(OWN_PREFIX)}
            for name, p in algorithm.replica.stepped().items()
            for one in self._optimizers
            if p in one.state
        }
        # A parameter has no state until its first gradient.
        keys = transport.gather({name: sorted(state) for name, state in states.items()})
        shared = [state for name, state in states.items() if all(one.get(name) == sorted(state) for one in keys)]
        sent = merge_adam_moments_(transport, shared, algorithm.bucket_bytes)
        tensors = [part for state in shared for key in sorted(state) for part in plain_tensors(state[key])]
        broadcast_(transport, tensors, algorithm.bucket_bytes)
        if transport.rank == 0:
            sent += sum(tensor.nbytes for tensor in tensors)
        algorithm.monitor.report.add_traffic(sent)

    def _announce(self, is_high: bool, ratio: float | None) -> None:
        report = self.algorithm.monitor.report
        step = self.algorithm.group[STEP] + 1
        choice = f"taking local steps from step {step}"
        if is_high:
            options = report.spell(algorithm="cpd", period="auto")
            bits = bits_for(self.algorithm.replica.stepping)
            choice = (
                f"averaging {bits}-bit gradients from step {step}, because the learning rate is too high for local "
                f"steps; to take them anyway, use {options}"
            )
        reason = (
            f"the learning rate is {ratio:.2g} times the weights' RMS, and the limit is {_LIMIT:g}" if ratio else ""
        )
        report.note(with_details(choice, reason) if reason else choice)


def _peak_rate(group: Group) -> float:
    """Return the highest rate that is in force or that a scheduler has declared."""
    return max(float(group[name]) for name in ("lr", "initial_lr", "max_lr") if group.get(name) is not None)
