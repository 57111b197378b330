"""Agree on the bits of whole gradients, which depend on the optimizer (`replica/muon_bits.py`).

A rank learns of its model's optimizers only when they step, and may have no Muon of its own. So the ranks vote: in
steps 1, 2, 4, 8, 16, 32, 48 and so on, or in the next one that sends whole gradients. A step with slices never does.
Until an optimizer has stepped, any Muon in the process counts, because the first gradient stays long in its momentum.
"""

from __future__ import annotations

from collections.abc import Sequence

from decent_opt.communication import Transport
from decent_opt.config import DecentConfig
from decent_opt.config.presets import MUON_BITS
from decent_opt.replica.muon_bits import any_muon_exists

_GAP = 16


class WholeBits:
    """The decision for one model. `levels` are transports that, one after the other, reach all of its ranks.

    Attributes:
        bits: Those of whole gradients.
        has_muon: Whether a Muon has stepped the model on this rank.
        is_settled: Whether the ranks have agreed that Muon trains it, so that `bits` stays raised.
    """

    def __init__(self, config: DecentConfig, levels: Sequence[Transport]) -> None:
        self.bits = config.bits
        self.has_muon = False
        self.is_settled = False
        self._config = config
        self._levels = levels
        self._due_step = 1

    def is_due(self, step: int) -> bool:
        """Return whether the ranks must vote before they send whole gradients in a step."""
        # Ranks compare only their options' values, so whether `bits` was given must not select a collective.
        may_rise = self._config.algorithm == "sparse" and self._config.bits < MUON_BITS
        return may_rise and not self.is_settled and step >= self._due_step

    def vote(self, step: int, has_stepped: bool) -> None:
        """Choose `bits`, given whether any optimizer has stepped the model. Collective, on an idle link."""
        self._due_step = step + min(step, _GAP)
        is_open = self._config.has_preset_bits
        is_seen = is_open and self.has_muon
        is_expected = is_open and not (is_seen or has_stepped) and any_muon_exists()
        for level in self._levels:
            is_seen, is_expected = map(any, zip(*level.gather((is_seen, is_expected)), strict=True))
        self.is_settled = is_seen
        self.bits = MUON_BITS if is_seen or is_expected else self._config.bits
