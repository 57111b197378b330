"""Recognize the rows of unpaired preference data, such as KTO's, whose answer is marked as bad."""

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any

from decent_opt.errors import ConfigError
from decent_opt.recipes.support.chat_fields import Fields
from decent_opt.recipes.support.rows import Row, same, source_of

COLUMNS = ("label", "kto_tag", "desirable", "correct", "is_correct", "thumbs_up")
VERDICT_COLUMNS = ("kto_tag", "desirable", "is_correct")  # These never hold a class or a count.
MISSING = {"", "nan", "null", "n/a"}
BAD = {"false", "bad", "rejected", "undesirable", "incorrect"}
BAD_OR_CLASS = {"0", "-1", "no"}
GOOD = {"true", "1", "yes", "good", "chosen", "accepted", "desirable", "correct"}


class BadAnswers:
    """Find the column that marks a row's answer as bad.

    Args:
        read: returns a new iterator over all rows.
        meaning: whether a column that could be either holds a "verdict" on the answer or a "class", or "auto".
    """

    def __init__(self, read: Callable[[], Iterable[Row]], meaning: str) -> None:
        self._read = read
        self._meaning = meaning

    def column_of(self, place: str, row: dict[str, Any]) -> str | None:
        """Return the column that marks this row as bad, if any does.

        Raises:
            ConfigError: If a mark could be a class as well, and the meaning is "auto".
        """
        marks = {column: mark for column, mark in _marks(row).items() if mark in BAD | BAD_OR_CLASS}
        for column, mark in marks.items():
            if column in VERDICT_COLUMNS or self._meaning == "verdict":
                return column
            if mark in BAD and column != "label":  # "correct": false
                return column
        for column, mark in marks.items():
            if self._meaning == "auto" and (mark in BAD or (source_of(place), column) not in self._class_columns):
                raise ConfigError(
                    f"{place}: {column!r} is {Fields(row)[column]!r}, which may mark a bad answer or be a class. Pass "
                    "--label_meaning verdict to leave out such rows, or --label_meaning class to train on them."
                )
        return None

    @cached_property
    def _class_columns(self) -> set[tuple[str, str]]:
        """The (file, column) pairs in which a value such as 0 is a class, and not a verdict on the answer."""
        found = set()
        for place, row in self._read():
            for column, mark in _marks(row).items():
                if mark in MISSING:
                    continue
                is_classified_text = column == "label" and "text" in Fields(row)
                if is_classified_text or mark not in BAD | BAD_OR_CLASS | GOOD:
                    found.add((source_of(place), column))
        return found


def _marks(row: dict[str, Any]) -> dict[str, str]:
    fields = Fields(row)
    return {column: same(str(fields[column])) for column in COLUMNS if fields.has_content(column)}
