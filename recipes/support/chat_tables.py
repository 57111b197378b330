"""Read the rows of chat data from files and datasets, including CSV files, whose columns are not known beforehand."""

import ast
import csv
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.chat_formats import ANSWERS, CONVERSATIONS, PAIRS, PROMPTS
from decent_opt.recipes.support.chat_messages import ROLES
from decent_opt.recipes.support.files import ending, find, stream_text
from decent_opt.recipes.support.preferences import SIDES
from decent_opt.recipes.support.rows import Row, SpelledFloat, columns_of, csv_lines, first_rows, same
from decent_opt.recipes.support.tables import each_object, reading

CSV = (".csv", ".tsv", ".tab")
KNOWN_COLUMNS = {*CONVERSATIONS, *PROMPTS, *ANSWERS, "text"}.union(*SIDES)
MAPPABLE = ("prompt", "completion", "chosen", "rejected", "messages", "system", "context")
_MESSAGES = re.compile(
    r"""\s*(\[\s*)?\{(?=.*["'](content|value|tool_calls)["']:)"""
    rf"""(?=.*["'](role|from)["']:\s*["'](?i:{"|".join(ROLES)})["'])""",  # An answer can be JSON with the same keys.
    re.DOTALL,
)


def rows_in(data: Sequence[str], known: Collection[str] = KNOWN_COLUMNS) -> Iterator[Row]:
    """Yield the unconverted rows of files, glob patterns or Hub datasets, each with its place.

    Args:
        known: The lowercase names by which the header of a CSV file is recognized.
    """
    for pattern in data:
        files, encoding = find(pattern)
        if not files:
            yield from each_object(pattern)
        for file in files:
            if ending(file) in CSV:
                yield from csv_objects(file, encoding, known)
            else:
                yield from each_object(f"{file}:{encoding}" if encoding else str(file))


def mapped_rows(read: Callable[[], Iterable[Row]], mapping: dict[str, str]) -> Iterator[Row]:
    """Yield rows in which the columns that `--map_columns` names replace all others with the same purpose."""
    found: set[str] = set()
    row: dict[str, Any] = {}
    for place, row in read():
        with reading(place):
            names = columns_of(list(row), list(mapping.values()))
        values = {key: row[names[name]] for key, name in mapping.items() if name in names}
        rivals = set(values).union(*(group for group in (CONVERSATIONS + PROMPTS, ANSWERS) if values.keys() & group))
        rest = {key: value for key, value in row.items() if key not in names.values()}
        # Under another name, a rival is reported with the other columns that are ignored.
        others = {f"{key} (replaced)" if same(key) in rivals else key: value for key, value in rest.items()}
        found |= values.keys()
        yield place, others | values
    if missing := [name for key, name in mapping.items() if key not in found]:
        raise ConfigError(f"--map_columns must name columns of the data, such as {list(row)}, got {missing[0]!r}.")


def csv_objects(file: Path, encoding: str, known: Collection[str]) -> Iterator[Row]:
    """Yield the rows of a CSV file with all of its columns."""
    has_rows = False
    with reading(str(file)):
        read = partial(stream_text, file, encoding)
        for place, cells in csv_lines(read, _column_names(read(), known)):
            has_rows = True
            yield f"{place} of {file}", {name: _cell_value(place, name, cell) for name, cell in cells.items()}
    if not has_rows:
        raise ConfigError(f"{file} has no rows")


def _column_names(lines: Iterator[str], known: Collection[str]) -> list[str]:
    """Return the header, which is the first row with the most known names, under any delimiter."""
    top = "".join(islice(chain.from_iterable(lines), min(csv.field_size_limit(), 2**20)))
    candidates = (cells for delimiter in ",;\t|" for _, _, cells in first_rows(top, delimiter))

    def score(row: list[str]) -> int:
        cells = {cell.strip().lower() for cell in row}
        # A pair counts as one name, because `user` and `assistant` are also common as values.
        return len(cells.intersection(known)) + any(map(cells.issuperset, PAIRS))

    header = max(candidates, key=score, default=[])
    names = list(filter(str.strip, header))  # The index that pandas writes has no name.
    if not names:
        raise ValueError("a table must begin with a header such as prompt,completion, got none")
    return names


def _cell_value(place: str, column: str, cell: str) -> Any:
    """Parse a cell that holds messages, as JSON or as the Python literal that pandas writes. Others stay text."""
    if not _MESSAGES.match(cell):
        return cell
    with suppress(ValueError, RecursionError):
        return json.loads(cell, parse_float=SpelledFloat)
    with suppress(SyntaxError, TypeError, ValueError):
        return ast.literal_eval(cell)
    raise ValueError(f"{place} must have its messages in {column!r} as JSON, got {cell!r:.60}")
