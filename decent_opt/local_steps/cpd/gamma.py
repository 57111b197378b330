"""`gamma="auto"`: tune CPD-SGDM's consensus step size during training. `local_steps/cpd/step_size.py` has the rule."""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor

from decent_opt.communication import Transport
from decent_opt.communication.host_copy import HostCopy
from decent_opt.compression import Compressor
from decent_opt.local_steps.cpd.reference_copies import total_learning_rate
from decent_opt.local_steps.cpd.step_size import BLOCK, AutoGamma
from decent_opt.local_steps.state.param_groups import GAMMA, observed, set_observed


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
        self._pending = HostCopy(mean), HostCopy(total_learning_rate(self._optimizer))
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
