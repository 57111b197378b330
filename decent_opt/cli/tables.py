"""Formatting shared by the command line's tables."""

from __future__ import annotations

from decimal import Decimal

from rich.console import Console
from rich.table import Table


def plain_console() -> Console:
    """Return a console that prints text as it is. By default, rich interprets "[bn]" and ":smile:" in users' text."""
    return Console(markup=False, emoji=False)


def table(title: str, *columns: str) -> Table:
    """Return an empty table with these columns, in which long cells wrap."""
    made = Table(title=title, title_justify="left", min_width=60)
    for column in columns:
        made.add_column(column, overflow="fold")
    return made


def rounded(number: float, digits: int = 2) -> str:
    """Format a number with `digits` significant digits and no exponent, such as 170 or 0.17."""
    return f"{Decimal(f'{number:.{digits}g}'):f}"


def in_bytes(count: float) -> str:
    """Format a byte count in decimal units with one to three digits before the point, such as 12.3 MB."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.4g} TB"


def parameter_count(number: float) -> str:
    """Return a number of parameters, such as 8.03B, 18.5M or 416K."""
    if number >= 1e9:
        return f"{rounded(number / 1e9, 3)}B"
    return f"{rounded(number / 1e6, 3)}M" if number >= 1e6 else f"{rounded(number / 1e3, 3)}K"
