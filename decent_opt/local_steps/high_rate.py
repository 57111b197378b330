"""Average quantized gradients instead of taking local steps, while the learning rate is too high for the weights.

One worker's noise then does harm, as in training from scratch, and no period is short enough. The preset of `cpd`
therefore applies the rule of `sparse` (`config/shares.py`), unless the options or the script set a period:

    1. Compare:  at steps 0, 8, 16, 32 and so on, and later at every 256th, the workers divide the highest rate that is
                 in force or scheduled by the weights' RMS.
    2. Switch:   if that crosses the limit, they average their replicas. On the way up, they also merge their moments.
    3. Step:     above the limit, each step averages its gradients as in the warm-up, but quantized. No round runs.

The rate of an optimizer whose step is unknown counts as high (`replica/known_updates.py`). SGD is the exception, and
always takes local steps: it is the paper's optimizer, and each worker applies its own gradient without any delay.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch

from decent_opt.config.shares import highest_rate
from decent_opt.local_steps.algorithm import Algorithm
from decent_opt.local_steps.auto_period import AutoPeriod
from decent_opt.local_steps.hosts import merge_adam_moments_
from decent_opt.local_steps.state.nonfinite import plain_tensors
from decent_opt.local_steps.state.param_groups import STEP, WARMUP
from decent_opt.local_steps.state.period_fit import follows_rate, is_rate_high, write_rate
from decent_opt.local_steps.state.replica import OWN_PREFIX
from decent_opt.local_steps.step_scale import is_rms_due
from decent_opt.monitoring.announcements import with_details
from decent_opt.replica.collectives import broadcast_
from decent_opt.replica.known_updates import known_updates, peak_step, why_step_is_unknown
from decent_opt.replica.muon_bits import bits_for
from decent_opt.replica.transports import ask_everyone
from decent_opt.replica.weight_size import weight_rms, weight_sums

_LIMIT = highest_rate(is_sharded=False)


class HighRate:
    """Decides for one worker whether its steps average their gradients. The decision is in the parameter groups."""

    def __init__(self, algorithm: Algorithm, auto_period: AutoPeriod) -> None:
        self.algorithm = algorithm
        self._auto_period = auto_period
        updates, unknown = known_updates(algorithm.replica.stepping)
        self._optimizers = [*updates, *unknown]
        self._compared = [*(optimizer for optimizer, update in updates.items() if update.normalizes), *unknown]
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
        applies = has_fixed_workers and bool(self._compared)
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
        own = weight_sums(algorithm.replica.weights(), algorithm.replica.device).tolist()
        answers = ask_everyone(own, algorithm.transport, algorithm.transports.intra_node)
        sums = torch.tensor(answers, dtype=torch.float64, device="cpu").sum(0)
        rms = float(weight_rms(sums))
        ratio = math.inf if why_step_is_unknown(self._compared) else 0.0
        if sums.any() and math.isfinite(rms):
            ratio = peak_step(self._compared, rms) / rms if rms else math.inf
        return self._auto_period.max_over_ranks(algorithm, [ratio])[0]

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
        unknown = why_step_is_unknown(self._compared)
        if is_high:
            options = report.spell(algorithm="cpd", period="auto")
            bits = bits_for(self.algorithm.replica.stepping)
            verdict = "may be" if unknown else "is"
            choice = (
                f"averaging {bits}-bit gradients from step {step}, because the learning rate {verdict} too high for "
                f"local steps; to take them anyway, use {options}"
            )
        reason = unknown or f"the learning rate is {ratio or 0:.2g} times the weights' RMS, and the limit is {_LIMIT:g}"
        report.note(with_details(choice, reason) if ratio else choice)
