"""One look for all tables of the command line."""

from __future__ import annotations

from decimal import Decimal

from rich.console import Console
from rich.table import Table


def plain_console() -> Console:
    """Return a console that prints text as it is. By default, rich interprets "[bn]" and ":smile:" in users' text."""
    return Console(markup=False, emoji=False)


def table(title: str, *columns: str) -> Table:
    """An empty table with these columns; long cells fold."""
    made = Table(title=title, title_justify="left", min_width=60)
    for column in columns:
        made.add_column(column, overflow="fold")
    return made


def rounded(number: float, digits: int = 2) -> str:
    """With so many significant digits, and no exponent: 170, 0.17."""
    return f"{Decimal(f'{number:.{digits}g}'):f}"
