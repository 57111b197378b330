"""What of a saved optimizer makes sense for one worker alone, among those that it trained with: it begins anew."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from decent_opt.state.optimizer_state import (
    CONSENSUS_TERM,
    COPY,
    CORRECTION,
    DRIFT,
    NORM,
    OF_BUCKETS,
    REMAINDER,
    RETIRED,
)

OF_ONE_RUN = RETIRED | OF_BUCKETS | {COPY, CONSENSUS_TERM, DRIFT, CORRECTION, NORM}
"""Entries that only fit the others' of the same run."""

OF_ONE_WORKER = OF_ONE_RUN | {REMAINDER}
"""The same, and what a worker keeps more exactly than an average is needed."""


def without(state: dict[str, Any], keys: Collection[str]) -> dict[str, Any]:
    """A rank's state without these entries of its optimizer."""
    if state["optimizer"] is None:
        return state
    entries = {
        index: {key: value for key, value in own.items() if key not in keys}
        for index, own in state["optimizer"]["state"].items()
    }
    return {**state, "optimizer": {**state["optimizer"], "state": entries}}
