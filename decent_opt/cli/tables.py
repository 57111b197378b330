"""One look for all tables of the command line."""

from __future__ import annotations

from decimal import Decimal

from rich.table import Table


def table(title: str, *columns: str) -> Table:
    """An empty table with these columns; long cells fold."""
    made = Table(title=title, title_justify="left", min_width=60)
    for column in columns:
        made.add_column(column, overflow="fold")
    return made


def rounded(number: float, digits: int = 2) -> str:
    """With so many significant digits, and no exponent: 170, 0.17."""
    return f"{Decimal(f'{number:.{digits}g}'):f}"
