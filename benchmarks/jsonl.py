"""Results stored as JSON lines, so that a benchmark can append its measurements and skip those it already has."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

Row = dict[str, Any]
RESULTS = Path(__file__).with_name("results")


def read(path: Path) -> list[Row]:
    """Return all rows, or an empty list if the file does not exist."""
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()] if path.exists() else []


def append(path: Path, row: Row) -> None:
    """Add a row at the end of the file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps(row) + "\n")


def has(path: Path, cell: Row) -> bool:
    """Return whether the file has a row with all the keys and values of `cell`."""
    return any(cell.items() <= row.items() for row in read(path))


def select(rows: Sequence[Row], **cell: Any) -> list[Row]:
    """Return the rows that have all of these values."""
    return [row for row in rows if cell.items() <= row.items()]


def find(rows: Sequence[Row], cell: Row) -> Row:
    """Return the first row with all the keys and values of `cell`."""
    for row in rows:
        if cell.items() <= row.items():
            return row
    raise LookupError(f"no result is stored for {cell}")
