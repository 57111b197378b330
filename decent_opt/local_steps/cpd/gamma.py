"""Watch the compression error: tune `gamma="auto"` by it, and warn if it grows. `step_size.py` has the rules."""

from __future__ import annotations

import logging
from collections import deque

import torch
from torch import Tensor

from decent_opt.communication import Transport, global_rank
from decent_opt.communication.host_copy import HostCopy
from decent_opt.compression import Compressor
from decent_opt.local_steps.cpd.step_size import BLOCK, AutoGamma, GrowthGuard
from decent_opt.local_steps.messages.stats import RoundStats
from decent_opt.local_steps.state.param_groups import GAMMA, in_force, observed, set_observed
from decent_opt.local_steps.state.replica import Replica
from decent_opt.replica.bucket import Fragment

logger = logging.getLogger(__name__)

ROUNDS_BETWEEN_WARNINGS = 200  # a growing error lasts for many rounds and would otherwise flood the log


def first_gamma(compressor: Compressor) -> float:
    """Return the initial value of an automatic gamma, which is also its lower bound."""
    return compressor.gamma / 4


class GammaTuner:
    """Chooses gamma once per block of passes over the model, from the workers' mean compression error.

    Gamma and the tuner's state are stored in the parameter groups. An incomplete block is not saved, so after a resume
    all workers start the block again.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, compressor: Compressor) -> None:
        self._optimizer = optimizer
        self._compressor = compressor
        self._block: deque[Tensor] = deque(maxlen=BLOCK)
        self._pending: tuple[HostCopy, HostCopy] | None = None  # the norms and learning rate for the next gamma

    def observe(self, norms: Tensor) -> None:
        """Add ||x - xhat||^2 and ||x||^2 of one pass over the model to the block."""
        self._block.append(norms)

    def tune_if_due(self, transport: Transport) -> None:
        """Average the norms over the workers if the block is complete. Collective in that case."""
        if len(self._block) < BLOCK:
            return
        mean = torch.stack(list(self._block)).mean(dim=0)
        self._block.clear()
        transport.average_([mean])
        self._pending = HostCopy(mean), HostCopy(_total_learning_rate(self._optimizer))
        if mean.device.type == "cpu":  # on an accelerator this would synchronize, so the next round does it
            self.apply()

    def apply(self) -> None:
        """Update gamma from the last complete block, unless that has been done."""
        if self._pending is None:
            return
        norms, rate = self._pending
        self._pending = None
        error, scale = norms.read().tolist()
        rule = self._load()
        rule.update(error, scale, rate.read().item())
        self._store(rule)

    def discard_block(self) -> None:
        """Discard the incomplete block."""
        self._block.clear()

    def restart(self) -> None:
        """Discard all measurements, because an exact average has reset the compression error."""
        self._block.clear()
        self._pending = None
        if observed(self._optimizer) is not None:
            rule = self._load()
            rule.restart()
            self._store(rule)

    def _load(self) -> AutoGamma:
        return AutoGamma(first_gamma(self._compressor), observed(self._optimizer))

    def _store(self, rule: AutoGamma) -> None:
        for group in self._optimizer.param_groups:
            group[GAMMA] = rule.gamma
        set_observed(self._optimizer, "", rule.state)


class ErrorMonitor:
    """Watches ||x - xhat|| relative to ||x||, and warns if it grows."""

    def __init__(self, replica: Replica, compressor: Compressor) -> None:
        self._optimizer = replica.optimizer
        self._compressor = compressor
        self._guard = GrowthGuard()
        self._quiet_until = 0
        self._norms: Tensor | None = None  # ||x - xhat||^2 and ||x||^2, summed over the current pass so far
        self._last_pass: tuple[HostCopy, HostCopy] | None = None  # its norms and learning rate, read a round later

    def observe(self, stats: RoundStats, fragment: Fragment) -> Tensor | None:
        """Add the norms of a round. Return their sum over the model if this completes a pass, else None."""
        if stats.error is None or stats.scale is None:
            return None
        norms = torch.stack([stats.error, stats.scale]).nan_to_num(nan=0.0, posinf=0.0)
        self._norms = norms if fragment.part == 0 or self._norms is None else self._norms + norms
        if not fragment.ends_pass:
            return None
        self._last_pass = HostCopy(self._norms), HostCopy(_total_learning_rate(self._optimizer))
        return self._norms

    def warn_if_growing(self, round: int, transport: Transport) -> None:
        """Check the last complete pass, and warn if the error grows."""
        if self._last_pass is None:
            return
        norms, rate = self._last_pass
        error, scale = norms.read().tolist()
        reason = self._guard.update(error, scale, rate.read().item())
        if reason is None or round < self._quiet_until:
            return
        self._quiet_until = round + ROUNDS_BETWEEN_WARNINGS
        logger.warning(
            "rank %d, round %d: the public copies do not track the parameters, and training may diverge: %s. %s.",
            *(global_rank(transport, transport.rank), round, reason, self._advice()),
        )

    def _advice(self) -> str:
        gamma = in_force(self._optimizer)[GAMMA]
        return f"Reduce gamma (it is {gamma:g}, try {gamma / 3:g}), or compress less than {self._compressor.spec}"


def _total_learning_rate(optimizer: torch.optim.Optimizer) -> Tensor:
    """Return the sum of the groups' learning rates, which may be numbers or tensors, as a float64 scalar."""
    total = sum(group["lr"] for group in optimizer.param_groups if group.get("lr") is not None)
    return total.double() if isinstance(total, Tensor) else torch.tensor(total, dtype=torch.float64)
