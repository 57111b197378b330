"""Load the `datasets` of a job file, and select their rows as TRL's `get_dataset` does.

The `datasets` package guesses the type of a column, and so turns 007 into 7 and NA into null. A user's CSV files are
therefore read like those of `--data`, and so are JSON files in which it takes a text for anything else.
"""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from textwrap import shorten
from typing import Any

import numpy as np
from datasets import DownloadManager, ReadInstruction, load_dataset, load_dataset_builder
from datasets.exceptions import DatasetGenerationError
from datasets.packaged_modules.csv.csv import Csv
from datasets.packaged_modules.json.json import Json

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.chat_formats import PAIRS
from decent_opt.recipes.support.chat_tables import KNOWN_COLUMNS, csv_objects
from decent_opt.recipes.support.job_options import DatasetEntry
from decent_opt.recipes.support.rows import Row, columns_of
from decent_opt.recipes.support.tables import each_object, load_as_written

_CHANGES_TEXT = re.compile(r"'(float|timestamp)|(?<!List\()Json")  # In a list, Json holds whole messages.


class EntryPlace(str):
    """The place of a row, with the entry that it belongs to."""

    entry: DatasetEntry


def mixture_reader(entries: list[DatasetEntry], known: Collection[str] = KNOWN_COLUMNS) -> Callable[[], Iterator[Row]]:
    """Return a function that iterates over the selected rows of all entries.

    Args:
        known: The lowercase names of the columns that may be trained on.

    Raises:
        ConfigError: If a dataset cannot be read.
    """
    tables = [_load(entry, known) for entry in entries]
    selections = _selections(entries, list(map(len, tables)))

    def rows() -> Iterator[Row]:
        for entry, table, indices in zip(entries, tables, selections, strict=True):
            selected: Iterator[Row]
            if isinstance(table, list):
                selected = map(table.__getitem__, indices)
            else:
                places = (f"row {index + 1} of {entry.data_files or entry.path}" for index in indices)
                selected = zip(places, table.select(indices), strict=True)
            for text, row in selected:
                place = EntryPlace(text)
                place.entry = entry
                yield place, row

    return rows


def _selections(entries: list[DatasetEntry], sizes: list[int]) -> list[Sequence[int]]:
    """Return the indices of the rows that each entry's `fraction` or `weight` keeps."""
    fractions = [entry.fraction for entry in entries if entry.fraction is not None]
    if not fractions:
        return list(map(_sample, entries, sizes))
    if len(fractions) < len(entries) or min(fractions) < 0 or not any(fractions):
        got = [entry.fraction for entry in entries]
        raise ConfigError(f"datasets must each have a share of the mixture as its fraction, or none, got {got}.")
    shares = [fraction / sum(fractions) for fraction in fractions]
    total = min(size / share for size, share in zip(sizes, shares, strict=True) if share)  # No row is repeated.
    return [range(round(share * total)) for share in shares]


def _sample(entry: DatasetEntry, size: int) -> Any:
    if entry.weight is None or entry.weight == 1:
        return range(size)
    return np.random.default_rng(entry.seed).permutation(size)[: int(size * entry.weight)]  # as `Dataset.shuffle`


def _load(entry: DatasetEntry, known: Collection[str]) -> Any:
    """Return an entry's split and columns as a `Dataset`, or as a list of rows."""
    source = {"path": entry.path, "name": entry.name, "data_dir": entry.data_dir, "data_files": entry.data_files}
    try:
        is_own = entry.path in ("csv", "json") or Path(entry.path).is_dir()  # On the Hub, a card says how to read it.
        builder = load_dataset_builder(**source) if is_own else None
        if isinstance(builder, Csv):
            return _own_rows(entry, builder.config.data_files, lambda file: csv_objects(Path(file), "", known))
        try:
            table = load_as_written(partial(load_dataset, **source, split=entry.split))
        except DatasetGenerationError as error:
            if isinstance(builder, Json) and "BIGINT_ERROR" in str(error.__cause__):  # an integer beyond 64 bits
                return _own_rows(entry, builder.config.data_files, each_object)
            raise
        texts = {*known, "context", "system"}.union(*PAIRS)
        types = [kind for name, kind in table.features.items() if name.strip().lower() in texts]
        if isinstance(builder, Json) and _CHANGES_TEXT.search(str(types)):
            return _own_rows(entry, builder.config.data_files, each_object)
        return table if entry.columns is None else table.select_columns(entry.columns)
    except Exception as error:  # many types: no network, an unknown name, subset or split, a malformed file
        reason = shorten(str(error.__cause__ or error), 250)
        is_encoding = isinstance(error.__cause__ or error, UnicodeError) or "byte order mark" in reason
        advice = ". List a file that is not UTF-8 under data, as in chats.csv:cp1252." if is_encoding else ""
        raise ConfigError(
            f"datasets must be readable, got {entry.data_files or entry.path} ({reason}){advice}"
        ) from None


def _own_rows(entry: DatasetEntry, files: dict[str, list[str]], read: Callable[[str], Iterator[Row]]) -> list[Row]:
    """Return the rows of an entry's split, such as train[:10%]+test, given the files of each split."""
    spec = "+".join(map(str, files)) if entry.split == "all" else entry.split
    used = {part.partition("[")[0].strip() for part in spec.split("+")}
    splits: dict[str, list[Row]] = {str(name): [] for name in files}
    for name in used & splits.keys():
        for file in DownloadManager().download(list(files[name])):
            splits[name] += read(file)
    parts = ReadInstruction.from_spec(spec).to_absolute({name: len(rows) for name, rows in splits.items()})
    rows = [row for part in parts for row in splits[part.splitname][part.from_ : part.to]]
    if entry.columns is None:
        return rows
    wanted = np.atleast_1d(entry.columns).tolist()  # A job may name one without a list.
    present = list(dict.fromkeys(name for _, cells in rows for name in cells))
    names = columns_of(present, wanted)
    if rows and len(names) < len(wanted):
        raise ValueError(f"columns must be among {present}, got {wanted}")
    return [(place, {column: cells.get(name) for column, name in names.items()}) for place, cells in rows]
