"""Read the columns of a table, either from a file or from a dataset on the Hub."""

import unicodedata
import zipfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from decent_opt.errors import ConfigError, describe_error
from decent_opt.recipes.support.files import ending, find, is_compressed, stream_text, text_of
from decent_opt.recipes.support.rows import (
    Row,
    advice_on_columns,
    column_mapping,
    columns_of,
    csv_lines,
    json_lines,
    json_rows,
    workbook_rows,
)

JSON = {".json", ".jsonl", ".ndjson", ".jsonlines", ".jl"}
ENDINGS = JSON | {".csv", ".tsv", ".tab", ".xlsx", ".xlsm"}
# Magic numbers of the files that `datasets` and pandas write, with the format's name in `datasets`.
ARROW = {b"PAR1": "parquet", b"ARROW1": "arrow", b"\xff\xff\xff\xff": "arrow"}

# The error values of spreadsheet formulas.
_FAILED = {"#N/A", "#DIV/0!", "#NAME?", "#NULL!", "#NUM!", "#REF!", "#VALUE!"}


def read_columns(name: str, columns: Sequence[str], mapped: Sequence[str] = ()) -> list[tuple[str, ...]]:
    """Return the text of these columns for each row, as `read_rows` does but without locations."""
    return [texts for _, texts in read_rows(name, columns, mapped)]


def read_rows(name: str, columns: Sequence[str], mapped: Sequence[str] = ()) -> list[tuple[str, tuple[str, ...]]]:
    """Return each row's location, such as "line 7 of a.csv", and the text of these columns.

    Args:
        name: A workbook (.xlsx), a Parquet or Arrow file, or JSON (.json, .jsonl, .ndjson) with one object per row, on
            separate lines or in a list. Any other file is read as CSV with a header. Text may be compressed, as in
            a.csv.gz. "reviews.csv:cp1252" specifies an encoding, and "book.xlsx:Sheet2" a sheet. If no such
            file exists, "ag_news:train" is the split `train` of the dataset `ag_news`, on the Hub or in a folder of
            that name. A folder written by `Dataset.save_to_disk` also works.
        columns: The required columns. Others are ignored. Whitespace around the values of `label` is stripped.
        mapped: The table's own names for them, such as "label=topic".

    Raises:
        ConfigError: If the file cannot be read, lacks a column, has no rows, or has a row with a missing value.
    """
    return list(each_row(name, columns, mapped))


def each_row(name: str, columns: Sequence[str], mapped: Sequence[str] = ()) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the rows of `read_rows` one at a time. CSV, JSON Lines and the formats of `datasets` are streamed."""
    files, detail = find(name)
    if len(files) > 1:
        raise ConfigError(f"A table must be a single file, got {len(files)} files that match {name!r}.")
    on_hub = not files and (":" in name or Path(name).is_dir())
    place = str(files[0]) if files else name
    own = {column: column for column in columns} | column_mapping(mapped, columns)
    names = list(own.values())
    rows = 0
    faults = []
    with reading(place):
        for where, cells in _hub(name, names) if on_hub else _file(Path(place), detail, names):
            rows += 1
            try:
                texts = tuple(cell_text(where, column, cells.get(own[column])) for column in columns)
                empty = [column for column, text in zip(columns, texts, strict=True) if not text.strip()]
                if empty and not (on_hub and len(columns) == 1):  # In a corpus, they are blank lines.
                    raise ValueError(f"{where} has no {empty[0]}")
            except ValueError as error:
                faults.append(str(error))
            else:
                yield f"{where} of {place}", texts
    if faults:
        raise ConfigError(
            f"{place}: {faults[0].removesuffix('.')}. Correct or remove the invalid rows: {len(faults)} of {rows}."
        )
    if not rows:
        raise ConfigError(f"{place} has no rows")


def each_object(name: str) -> Iterator[Row]:
    """Yield whole rows with their nested values, each with its place ("line 7 of a.jsonl").

    Args:
        name: one file or dataset, as in `read_rows`, except that a text file is always read as JSON.

    Raises:
        ConfigError: The file cannot be read or has no rows.
    """
    files, encoding = find(name)
    place = str(files[0]) if files else name
    on_hub = not files and (":" in name or Path(name).is_dir())
    rows = 0
    with reading(place):
        if files and ending(Path(place)) in ENDINGS - JSON:
            raise ValueError("the format must be JSON, JSON Lines, Parquet or Arrow, got a spreadsheet; convert it")
        for where, cells in _hub(name, ()) if on_hub else _file(Path(place), encoding, ()):
            rows += 1
            yield f"{where} of {place}", cells
    if not rows:
        raise ConfigError(f"{place} has no rows")


@contextmanager
def reading(place: str) -> Iterator[None]:
    """Turn the errors of reading a table into a `ConfigError` that names it."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{place} cannot be read ({error})") from None
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(f"{place}: {error}") from None


def is_table(file: Path) -> bool:
    """Return whether a file is a table, judging by its extension or its magic number."""
    return ending(file) in ENDINGS or _arrow(file) is not None


def load_split(name: str, place: str, split: str) -> Any:
    """Load a split of the dataset `place`, from the Hub or a folder. `name` is the user's spelling, for errors.

    Raises:
        ConfigError: If the split does not exist, or the `datasets` package is not installed.
    """
    return _load(name, "not a file or a folder, and could not be loaded from the Hub", place, split=split)


def load_as_written(load: Callable[..., Any]) -> Any:
    """Call a `load_dataset`, but keep the cells of CSV files as text. pandas turns 007 into 7, and NA into null."""
    table = load()
    if getattr(table, "builder_name", None) != "csv":
        return table
    from datasets import ClassLabel, Features, Value

    types = {name: kind if isinstance(kind, ClassLabel) else Value("string") for name, kind in table.features.items()}
    return load(features=Features(types), keep_default_na=False, na_values=[""])


def _load(name: str, otherwise: str, kind: str, **options: Any) -> Any:
    try:
        from datasets import load_dataset
    except ImportError:
        raise ConfigError(
            f"{name} is not a file or folder that can be read without the datasets package. For Hub datasets, "
            "Parquet and Arrow, run `pip install datasets`."
        ) from None
    try:
        return load_as_written(partial(load_dataset, kind, **options))
    except Exception as error:  # many types: no network, an unknown name or split, a dataset that needs a script
        raise ConfigError(f"{name} is {otherwise}: {describe_error(error)}") from error


def _file(file: Path, detail: str, columns: Sequence[str]) -> Iterator[Row]:
    if kind := _arrow(file):
        table = _load(str(file), f"not a readable {kind} file", kind, data_files=str(file), split="train")
        return _dataset_rows(table, columns)
    if zipfile.is_zipfile(file) and _is_workbook(file):
        return workbook_rows(file, columns, detail)
    if ending(file) in JSON or not columns:
        return _json(file, detail, columns)
    return csv_lines(lambda: stream_text(file, detail), columns)


def _json(file: Path, encoding: str, columns: Sequence[str]) -> Iterator[Row]:
    (begin,) = stream_text(file, encoding, lambda stream: [stream.read(1024)])
    if begin.lstrip().startswith("{"):  # A list may be one huge line.
        top = list(islice(filter(None, map(str.strip, stream_text(file, encoding))), 2))
        if len(top) == 2 and top[0].endswith("}") and top[1].startswith("{"):
            return json_lines(stream_text(file, encoding), columns)
    return json_rows(text_of(file, encoding), columns)


def _arrow(file: Path) -> str | None:
    with file.open("rb") as stream:
        begin = stream.read(8)
    return next((kind for mark, kind in ARROW.items() if begin.startswith(mark)), None)


def _is_workbook(file: Path) -> bool:
    with zipfile.ZipFile(file) as parts:
        return "[Content_Types].xml" in parts.namelist() or not is_compressed(file)


def _hub(name: str, columns: Sequence[str]) -> Iterator[Row]:
    if Path(name).is_dir():
        return _dataset_rows(_saved(name), columns)
    place, _, split = name.rpartition(":")
    return _dataset_rows(load_split(name, place, split), columns)


def _saved(folder: str) -> Any:
    """Load a folder that `Dataset.save_to_disk` has written."""
    if not Path(folder, "dataset_info.json").is_file():
        raise ValueError(f"this is a folder. Specify a split, as in {folder}:train")
    try:
        from datasets import load_from_disk
    except ImportError:
        raise ValueError("reading a saved dataset requires the datasets package. Run `pip install datasets`.") from None

    return load_from_disk(folder)


def _dataset_rows(table: Any, columns: Sequence[str]) -> Iterator[Row]:
    names = columns_of(table.column_names, columns or table.column_names)
    if missing := [column for column in columns if column not in names]:
        present = table.column_names
        advice = advice_on_columns(present, columns)
        raise ValueError(f"there is no column {missing[0]!r}, only {', '.join(present)}{advice}")
    classes = {column: getattr(table.features[name], "names", None) for column, name in names.items()}
    for number, row in enumerate(zip(*(table[name] for name in names.values()), strict=True), 1):
        cells = dict(zip(names, row, strict=True))
        for column, known in classes.items():
            if known:  # some datasets withhold their test labels and store -1
                is_known = cells[column] is not None and cells[column] >= 0
                cells[column] = known[cells[column]] if is_known else None
        yield f"row {number}", cells


def cell_text(where: str, column: str, cell: Any) -> str:
    """Return the text of a cell. Labels are stripped and normalized to NFC."""
    if cell is None or cell != cell:  # NaN, which pandas writes for a missing value
        raise ValueError(f"{where} has no {column}")
    if not isinstance(cell, str | int | float) or cell in _FAILED:
        what = cell if isinstance(cell, str) else f"a {type(cell).__name__}"
        raise ValueError(f"{where} must have a string as its {column}, got {what}")
    text = str(cell).lower() if isinstance(cell, bool) else str(cell)  # as JSON spells it
    if not text.isascii() and any("\ud800" <= letter <= "\udfff" for letter in text):
        raise ValueError(f"{where} has an unpaired Unicode surrogate in its {column}. The text was probably truncated.")
    if "\r" in text:  # normalize line endings, so that a table saved on Windows reads the same
        text = text.replace("\r\n", "\n").replace("\r", "\n")
    return unicodedata.normalize("NFC", text.strip()) if column == "label" else text
