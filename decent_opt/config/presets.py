"""The preset of each method: the options in which it differs from the defaults in `schema.py`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LOW_BITS = 2  # of the gradients that the presets of "sparse" and "cpd" send
MUON_BITS = 4  # of those that they send whole for Muon (`replica/muon_bits.py`)

# Every step sends a fragment of the model, which is mixed one step later instead of a whole period later.
_CPD: Mapping[str, Any] = {"period": "auto", "topology": "auto", "parts": None, "scale_steps": True}

PRESETS: Mapping[str, Mapping[str, Any]] = {
    "allreduce": {},
    "cpd": _CPD,
    "sparse": {"estimator": "cyclic", "tau": "auto", "bits": LOW_BITS, "weight_share": "auto"},
    "onebit": {**_CPD, "period": 1},
    "pd": {},
    "cpd-paper": {},
    "blocks": {},
}

CPD_PRESETS = ("cpd", "onebit")
"""The names of the preset of CPD-SGDM, which differ only in their period."""

SIGN_GAMMA = 0.8
"""The default gamma of the presets with the sign compressor. "cpd-paper" uses the compressor's own, which is 0.4.

In all four benchmark tasks, the final loss was higher with 0.4, and barely lower with 1, the largest stable value for
messages that are one step old (`theory.stale_gamma`).
"""
