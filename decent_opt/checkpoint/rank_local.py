"""Optimizer state entries that are meaningful only for one worker within the run that saved them.

These entries are dropped when a checkpoint is averaged or resized, and are reinitialized on resume.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from decent_opt._upgrades import RETIRED_KEYS
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY, CORRECTION, REMAINDER

OF_ONE_RUN = RETIRED_KEYS | {COPY, CONSENSUS_TERM, CORRECTION}
"""Entries that are valid only together with those of the other workers of the same run."""

OF_ONE_WORKER = OF_ONE_RUN | {REMAINDER}
"""The entries of `OF_ONE_RUN`, plus the remainder of 16-bit parameters, a precision that an average does not need."""


def without(state: dict[str, Any], keys: Collection[str]) -> dict[str, Any]:
    """Return a rank's state with the given keys removed from its optimizer's per-parameter state."""
    if state["optimizer"] is None:
        return state
    entries = {
        index: {key: value for key, value in own.items() if key not in keys}
        for index, own in state["optimizer"]["state"].items()
    }
    return {**state, "optimizer": {**state["optimizer"], "state": entries}}
