"""Select the parameter combinations that CI runs on every change, and mark the others as long."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import Any

import pytest


def quick(chosen: Iterable[Any], every: Iterable[Any]) -> list[Any]:
    """Return `every` value as a test case, and mark those that are not `chosen` as long.

    A value is a tuple if the test has several parameters.

    Raises:
        ValueError: If a chosen value is not in `every`. CI would silently lose that case.
    """
    chosen, every = list(chosen), list(every)
    if unknown := [value for value in chosen if value not in every]:
        raise ValueError(f"chosen must contain only cases of the test, got {unknown!r}")
    return [_parameters(value, value in chosen) for value in every]


def each_once(*axes: Sequence[Any]) -> list[Any]:
    """Every combination of the axes; all are marked as long but a diagonal, in which each value stands once or more."""
    diagonal = {tuple(k % len(axis) for axis in axes) for k in range(max(map(len, axes)))}
    places = itertools.product(*(range(len(axis)) for axis in axes))
    return [
        _parameters(tuple(axis[i] for axis, i in zip(axes, place, strict=True)), place in diagonal) for place in places
    ]


def _parameters(value: Any, is_quick: bool) -> Any:
    values = value if isinstance(value, tuple) else (value,)
    return pytest.param(*values, marks=() if is_quick else pytest.mark.long)
