"""The normal form of values, and JSON schemas for periods and topologies, whose types pydantic cannot express."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

# The limit for counts, which checkpoints store as 64-bit integers. It is far above the length of any run.
MAX_INTEGER = 10**15
MAX_PARTS = 64  # Scripts set huge periods to pause the rounds.
LONGEST_AUTO_PERIOD = 128  # of compressed rounds. Every run with period="auto" starts with it.
HEADROOM = 0.8  # the share of a step that an overlapped transfer is planned to take, since steps and links vary

PERIOD_SCHEMA = {
    "anyOf": [
        {"type": "integer", "minimum": 1, "maximum": MAX_INTEGER},
        {
            "type": "array",
            "minItems": 1,
            "items": {
                "type": "array",
                "prefixItems": [{"type": "integer", "minimum": 0}, {"type": "integer", "minimum": 1}],
                "minItems": 2,
                "maxItems": 2,
            },
        },
        {"type": "string", "pattern": "^auto(:share=0?\\.[0-9]+)?$"},
    ]
}
_MATRIX_SCHEMA = {"type": "array", "items": {"type": "array", "items": {"type": "number", "minimum": 0}}}
COMPRESSOR_SCHEMA = {"type": "string", "minLength": 1}
_ONE_ROUND = [{"type": "string", "minLength": 1}, _MATRIX_SCHEMA]
TOPOLOGY_SCHEMA = {"anyOf": [*_ONE_ROUND, {"type": "array", "minItems": 1, "items": {"anyOf": _ONE_ROUND}}]}
_WORDS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False, "null": None}


def plain_scalar(value: Any) -> Any:
    """Return the normal form of a word or a number, such as "gpu" for "GPU", True for "TRUE", and 8 for "8" or 8.0."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, str):
        if value == "None":  # Not "none": in `buffers: none`, that may mean no synchronization, and not the default.
            return None
        word = value.strip().lower()
        with suppress(ValueError):
            return int(word)
        try:
            value = float(word)
        except ValueError:
            return _WORDS.get(word, word)
    # A larger float may have been rounded.
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 2**53 else value


def plain_period(value: Any) -> object:
    """Normalize a period to an integer, a list of integer pairs or an "auto" string, or raise `ValueError`."""
    if isinstance(value, str):
        share_of_pace(value)
        return value
    segments = value if isinstance(value, (list, tuple)) and value else [(0, value)]
    checked = []
    for segment in segments:
        if not isinstance(segment, (list, tuple)) or len(segment) != 2:
            raise ValueError
        start, period = map(plain_scalar, segment)
        if not (type(start) is type(period) is int and 0 <= start <= MAX_INTEGER and 1 <= period <= MAX_INTEGER):
            raise ValueError
        checked.append((start, period))
    starts = [start for start, _ in checked]
    if starts[0] != 0 or starts != sorted(set(starts)):
        raise ValueError
    return checked if segments is value else checked[0][1]


def periods_of(period: int | list[tuple[int, int]] | str) -> list[int]:
    """Return all periods in a value of the `period` option. "auto" counts as the shortest, 1."""
    if isinstance(period, str):
        return [1]
    return [period] if isinstance(period, int) else [p for _, p in period]


def parts_for(period: int) -> int:
    """Return the number of fragments for `parts=None`: the largest that divides the period, up to `MAX_PARTS`."""
    return next(parts for parts in range(min(period, MAX_PARTS), 0, -1) if period % parts == 0)


def share_of_pace(period: object) -> float | None:
    """Return the fraction of training time that communication may take with "auto", or None for a fixed period.

    Raises:
        ValueError: If `period` is any other string.
    """
    if not isinstance(period, str):
        return None
    name, _, options = period.partition(":")
    key, _, share = (options or "share=0.05").partition("=")
    if (name, key) != ("auto", "share") or not 0 < float(share) < 1:
        raise ValueError
    return float(share)


def plain_topology(value: Any, in_schedule: bool = False) -> object:
    """Convert matrices to nested lists, so that configs can be compared and saved. Raise `ValueError` if invalid."""
    if hasattr(value, "detach"):
        value = value.detach().cpu().double().numpy()
    if isinstance(value, np.ndarray):
        value = value.tolist()
    if isinstance(value, (list, tuple)) and value:
        value = [item.tolist() if isinstance(item, np.ndarray) else item for item in value]
        if all(type(plain_scalar(leaf)) in (int, float) for leaf in _leaves(value)):
            return _weights(value, (2,) if in_schedule else (2, 3))
        if not in_schedule:
            return [plain_topology(plain_scalar(item), in_schedule=True) for item in value]
    # Names and objects are validated later, by the topology package.
    if value is None or value == "" or isinstance(value, (bool, int, float, complex, bytes, list, tuple, set, Mapping)):
        raise ValueError
    return value


def _weights(value: list[Any], allowed_dimensions: tuple[int, ...]) -> object:
    try:
        array = np.array(value, dtype=np.float64)
    except OverflowError:  # an integer too large for float64; pydantic only handles ValueError
        raise ValueError from None
    if array.ndim not in allowed_dimensions or not array.size:
        raise ValueError
    return array.tolist()


def _leaves(value: object, depth: int = 3) -> list[object]:
    """Flatten nested lists up to `depth` levels. The limit is needed because YAML lists can contain themselves."""
    if depth and isinstance(value, (list, tuple)):
        return [leaf for item in value for leaf in _leaves(item, depth - 1)]
    return [value]
