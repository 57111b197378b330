"""Parse the rows of CSV files, JSON files and Excel workbooks, each with its location in the file.

Nothing is guessed: an ambiguous table raises a ValueError that names the row.
"""

import csv
import io
import json
import re
import unicodedata
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.files import check_size

Row = tuple[str, dict[str, Any]]  # "line 7", and its cells by column
HEADER_WITHIN = 50  # rows to search for the header, which may follow a title and notes
_WHOLE = re.compile(r"^([+-]?\d+)\.0+$")  # pandas writes 1.0 for 1 if a column has missing values
_QUOTED = re.compile(r'"(?:[^"]|"")*"')
_LIST_PER_LINE = re.compile(r"\s*\[.*\][ \t\r]*\n\s*[\[{]")  # A single list would have a comma between the lines.


class SpelledFloat(float):
    """A JSON number whose `str` is its spelling in the file, such as 1.50. In a tool call, it is still a number."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __str__(self) -> str:
        return self._text


def csv_lines(read: Callable[[], Iterator[str]], columns: Sequence[str]) -> Iterator[Row]:
    """Parse rows separated by commas, semicolons, tabs, pipes, or the delimiter that a first line `sep=` specifies.

    Each call of `read` must return a new iterator over all lines of the table.
    """
    if not any(line.strip() for line in read()):
        return iter(())
    begin = "".join(islice(chain.from_iterable(read()), 2**20))
    separators = ",;\t|" + "".join(re.findall(r"\Asep=(.)", begin))
    csv.field_size_limit(2**31 - 1)  # a text may be long
    heads = [head for mark in separators for head in first_rows(begin, mark)]
    mark, header_line, header = _header(heads, columns)
    lines = read()
    *_, header_text = islice(lines, header_line)
    if mark == "|" and header_text.startswith("|") and header_text.rstrip().endswith("|"):
        raise ValueError("Markdown tables are not supported. Save the table as CSV.")
    plain = mark == "\t" and '"' not in header_text and _quotes_are_text(read(), header_line, header_text.count(mark))
    reader = csv.reader(
        lines,
        delimiter=mark,
        skipinitialspace=f"{mark} " in header_text,
        quoting=csv.QUOTE_NONE if plain else csv.QUOTE_MINIMAL,
        strict=True,
    )

    def rows() -> Iterator[tuple[str, list[str]]]:
        while True:
            place = f"line {header_line + reader.line_num + 1}"
            try:
                cells = next(reader)
            except StopIteration:
                return
            except csv.Error as error:
                raise ValueError(f"{place} has a quotation mark that does not enclose a whole cell ({error})") from None
            if len(cells) < len(header) and not all(map(_blank, cells)):
                raise ValueError(f"{place} must have {len(header)} cells like the header, got {len(cells)}")
            yield place, cells

    return _below(header, rows(), columns, f"Put quotes around text that contains {mark!r}.")


def json_rows(text: str, columns: Sequence[str]) -> Iterator[Row]:
    """Parse JSON objects, either one per line or all in one list. NaN becomes None.

    Only `columns` are returned, with numbers as they are spelled. Without columns, objects are returned unchanged.
    """
    if text.lstrip().startswith("[") and not _LIST_PER_LINE.match(text):
        entries: Iterable[tuple[str, Any]] = (
            (f"entry {number}", entry) for number, entry in enumerate(_parse("the list", text, columns), 1)
        )
    elif (whole := _single_object(text, columns)) is not None:
        wanted = [whole.get(name) for name in columns_of(list(whole), columns).values()]
        nested = [value for value in whole.values() if isinstance(value, dict | list)]
        if nested and (len(wanted) < len(columns) or any(value in nested for value in wanted)):
            raise ValueError(
                "the table must have one JSON object per row, in a list or on separate lines, got a single object. "
                'With pandas, use orient="records".'
            )
        entries = [("line 1", whole)]
    else:
        return json_lines(io.StringIO(text, newline=None), columns)
    return _objects(entries, columns)


def json_lines(lines: Iterable[str], columns: Sequence[str]) -> Iterator[Row]:
    """Parse JSON Lines one line at a time. This is a streaming version of `json_rows`."""
    placed = ((f"line {number}", line) for number, line in enumerate(lines, 1))
    return _objects(((place, _parse(place, line, columns)) for place, line in placed if line.strip()), columns)


def _objects(entries: Iterable[tuple[str, Any]], columns: Sequence[str]) -> Iterator[Row]:
    for place, entry in entries:
        if isinstance(entry, list) and not columns:
            raise ValueError(f'{place} must be a JSON object, got a list. Wrap each chat as {{"messages": [...]}}.')
        if not isinstance(entry, dict):
            raise ValueError(f"{place} must be a JSON object" + (f" with {' and '.join(columns)}" if columns else ""))
        names = columns_of(list(entry), columns)
        if missing := [column for column in columns if column not in names]:
            raise ValueError(
                f"{place} has no {missing[0]}, only the keys {list(entry)}{advice_on_columns(entry, columns)}"
            )
        yield place, {column: entry[name] for column, name in names.items()} if columns else entry


def advice_on_columns(names: Iterable[str], columns: Sequence[str]) -> str:
    """Return what to append to the error for a table that has these names, but lacks one of the required columns."""
    is_chat = {"messages", "conversations", "instruction", "prompt"}.intersection(names)
    mapping = ". Name another column with --map_columns." if len(columns) > 1 else ""  # Corpora have no such flag.
    return f"{mapping.removesuffix('.')}. To fine-tune on chats, use the sft recipe." if is_chat else mapping


def column_mapping(words: Sequence[str], allowed: Sequence[str]) -> dict[str, str]:
    """Parse the words of `--map_columns`, such as label=topic."""
    mapping = {column: name for column, _, name in (word.partition("=") for word in words)}
    if len(mapping) < len(words) or not all(name and column in allowed for column, name in mapping.items()):
        raise ConfigError(
            f"--map_columns must be KEY=NAME pairs with distinct keys of {', '.join(allowed)}, got {' '.join(words)}."
        )
    return mapping


def workbook_rows(file: Path, columns: Sequence[str], sheet: str = "") -> Iterator[Row]:
    """Yield the rows of the .xlsx sheet that has these columns. Formulas yield their last saved result."""
    try:
        import openpyxl
    except ImportError:
        raise ValueError(
            "reading a workbook requires openpyxl. Run `pip install openpyxl`, or save it as CSV."
        ) from None
    with file.open("rb") as stream:
        with zipfile.ZipFile(stream) as parts:
            check_size(file, sum(part.file_size for part in parts.infolist()))
        try:
            with zipfile.ZipFile(stream) as parts:
                if damaged := parts.testzip():
                    raise ValueError(f"its member {damaged} is corrupt")
            book = openpyxl.load_workbook(stream, read_only=True, data_only=True)
        except Exception as error:  # openpyxl raises many types, also for zip files that are not workbooks
            raise ValueError(f"not a readable workbook ({error}). Save it as .xlsx or CSV.") from None
        sheets = {one.title: one for one in book.worksheets if sheet in ("", one.title)}
        if not sheets:
            raise ValueError(f"the sheet must be one of {', '.join(book.sheetnames)}, got {sheet!r}")
        heads = []
        for title, one in sheets.items():
            one.reset_dimensions()  # some programs write wrong dimensions
            rows = islice(one.iter_rows(values_only=True), HEADER_WITHIN)
            heads += [(title, number, ["" if x is None else str(x) for x in row]) for number, row in enumerate(rows, 1)]
        title, header_row, header = _header(heads, columns)
        if len(fitting := {other for other, _, cells in heads if not _missing(cells, columns)}) > 1:
            raise ValueError(f"several sheets have these columns. Select one, as in {file}:{min(fitting)}")
        below = enumerate(sheets[title].iter_rows(min_row=header_row + 1), header_row + 1)
        # Cells to the right of the table are treated as comments.
        names = columns_of(header, columns)
        shown = ((f"row {number}", [_shown(cell) for cell in row[: len(header)]]) for number, row in below)
        for place, cells in _below(header, shown, columns):
            if None in cells.values():  # the caller stops at an empty cell, so this reopens the file only once
                stream.seek(0)
                formulas = openpyxl.load_workbook(stream, read_only=True)[title]
                empty = {column: header.index(name) for column, name in names.items() if cells[column] is None}
                _refuse_formula(formulas, place, empty)
            yield place, cells


def _refuse_formula(sheet: Any, place: str, empty: dict[str, int]) -> None:
    """Raise `ValueError` if one of these cells, given as {column: index}, is a formula without a saved result."""
    for column, at in empty.items():
        if sheet.cell(int(place.removeprefix("row ")), at + 1).data_type == "f":
            raise ValueError(
                f"{place} has a formula without a saved result in the column {column}. Open the workbook in a "
                "spreadsheet program and save it again."
            )


def source_of(place: str) -> str:
    """Return the file of a place such as "line 7 of a.jsonl"."""
    return place.partition(" of ")[2]


def same(name: str) -> str:
    """Normalize a name so that spelling variants compare equal.

    This ignores case, character width, extra whitespace, a trailing period, and ".0" after an integer.
    """
    plain = " ".join(unicodedata.normalize("NFKC", name).casefold().split())
    return _WHOLE.sub(r"\1", plain.rstrip(" .") or plain)


def first_rows(text: str, mark: str) -> Iterator[tuple[str, int, list[str]]]:
    """Parse the first rows with this delimiter, and yield (delimiter, line number, cells) for each."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=mark, skipinitialspace=True)
    for cells in islice(reader, HEADER_WITHIN):
        yield mark, reader.line_num, cells


def _missing(header: Sequence[str], columns: Sequence[str]) -> list[str]:
    names = {same(name) for name in header}
    return [column for column in columns if same(column) not in names]


def _header(heads: Sequence[tuple[str, int, list[str]]], columns: Sequence[str]) -> tuple[str, int, list[str]]:
    """Return the first candidate row that has all columns. A candidate is (delimiter or sheet, line number, cells)."""
    best = min(heads, key=lambda head: len(_missing(head[2], columns)), default=("", 0, []))
    if missing := _missing(best[2], columns):
        there = f", only {', '.join(best[2]):.100}" if best[2] else ""
        required = f"The table must have {' and '.join(columns)}{advice_on_columns(best[2], columns) or '.'}"
        raise ValueError(f"there is no column {missing[0]!r}{there}. {required}")
    while not best[2][-1].strip():
        best[2].pop()
    return best


def columns_of(names: Sequence[str], columns: Sequence[str]) -> dict[str, str]:
    """Map each of these columns to its spelling in the table, omitting those that the table lacks."""
    found = {}
    for column in columns:
        alike = [column] if names.count(column) == 1 else [name for name in names if same(name) == same(column)]
        if len(alike) > 1:
            raise ValueError(f"the column {column!r} must appear once, got it {len(alike)} times")
        if alike:
            found[column] = alike[0]
    return found


def _below(
    header: Sequence[str], rows: Iterable[tuple[str, list[Any]]], columns: Sequence[str], hint: str = ""
) -> Iterator[Row]:
    """Yield the non-empty rows below a header."""
    places = {column: header.index(name) for column, name in columns_of(header, columns).items()}
    for place, cells in rows:
        filled = [number for number, cell in enumerate(cells, 1) if not _blank(cell)]
        if filled and filled[-1] > len(header):
            raise ValueError(f"{place} must have {len(header)} cells like the header, got {filled[-1]}. {hint}")
        if len(header) > 1 and cells[: len(header)] == header:
            raise ValueError(f"{place} repeats the header, as happens when tables are concatenated. Remove it.")
        if filled:
            yield place, {column: cells[at] if at < len(cells) else None for column, at in places.items()}


def _blank(cell: Any) -> bool:
    return cell is None or (isinstance(cell, str) and not cell.strip())


def _quotes_are_text(lines: Iterable[str], header_line: int, separators: int) -> bool:
    """Return whether a tab-separated table was written without quoting, as many are.

    That is the case if every line is a complete row and some quotation mark is invalid under CSV's quoting rules.
    """
    stray = False
    for line in filter(str.strip, islice(lines, header_line, None)):
        if line.count("\t") != separators:
            return False
        stray = stray or any('"' in cell and not _QUOTED.fullmatch(cell) for cell in line.rstrip("\r\n").split("\t"))
    return stray


def _parse(place: str, text: str, columns: Sequence[str]) -> Any:
    integer = str if columns else None
    decimal = str if columns else SpelledFloat
    try:
        return json.loads(
            text, parse_int=integer, parse_float=decimal, parse_constant=lambda _: None, object_pairs_hook=_once
        )
    except json.JSONDecodeError as error:
        reason = f"{error.msg} in line {error.lineno}" if place == "the list" else error.msg
    except RecursionError:
        reason = "nested too deeply"
    except ValueError as error:
        reason = str(error)
    raise ValueError(f"{place} is not valid JSON ({reason})")


def _single_object(text: str, columns: Sequence[str]) -> dict[str, Any] | None:
    """Parse a text that is a single JSON object, on one or more lines. Return None otherwise, as for JSON Lines."""
    first, _, others = text.strip().partition("\n")
    try:
        if others and isinstance(_parse("", first, columns), dict):
            return None
    except ValueError:
        pass  # the line may be the start of a multi-line object
    try:
        whole = _parse("", text, columns)
    except ValueError:
        return None
    return whole if isinstance(whole, dict) else None


def _once(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entry = dict(pairs)
    if len(entry) < len(pairs):  # json would silently keep the last value
        raise ValueError("duplicate key in an object")
    return entry


def _shown(cell: Any) -> Any:
    """Return a cell's value as the spreadsheet displays it. Dates are returned unchanged."""
    value = cell.value
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        form = str(cell.number_format)
        if re.fullmatch("0{2,}", form):  # zero-padded, such as 007
            return f"{value:0{len(form)}.0f}"
        if percent := re.fullmatch(r"0(?:\.(0+))?%", form):
            return f"{value:.{len(percent[1] or '')}%}"
        return str(value) if isinstance(value, int) else f"{value:.15g}"
    # Workbooks escape the carriage return of a Windows line ending like this.
    return value.replace("_x000D_", "\r") if isinstance(value, str) else value
