"""Format results for the tables of the manual."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean


def megabytes(nbytes: float) -> str:
    """Return a size in MB, with a decimal below 10 MB."""
    return f"{nbytes / 1e6:,.0f}" if nbytes >= 1e7 else f"{nbytes / 1e6:.1f}"


def markdown(rows: Sequence[dict[str, str]]) -> str:
    """Return a Markdown table whose header is the keys of the first row."""
    header, *lines = (f"| {' | '.join(cells)} |" for cells in (rows[0], *(row.values() for row in rows)))
    return "\n".join([header, "|---" * len(rows[0]) + "|", *lines])


def spread(values: Sequence[float], spec: str) -> str:
    """Format the mean of several seeds' results, with their range."""
    if not values:
        return "not run"
    if not all(map(math.isfinite, values)):
        return "diverged"
    if len(values) == 1:
        return f"{values[0]:{spec}}"
    return f"{fmean(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"
