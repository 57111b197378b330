"""Explain the mistakes in a configuration that look correct. Each hint is a suffix for an error message, or ""."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Callable, Iterator
from contextlib import suppress

_MOST_LINES = 10_000  # that are searched for a hint
_LONGEST = 60  # characters of a value that is worth repeating
# Web pages and word processors put these in place of ASCII: other spaces, zero-width marks, quotes and the colon.
_LOOKALIKE = re.compile(r"[\xa0\u2000-\u200f\u202f\u2060\u3000\ufeff\u2018\u2019\u201c\u201d\uff1a]")
_BAD_SEPARATOR = re.compile(r"(\w+)(?::\S| *=)")


def syntax_hint(text: str) -> str:
    """Name the likely reason why JSON or YAML text is not a mapping. The parsers often blame a later line."""
    for number, line in enumerate(text.split("\n", _MOST_LINES)[:_MOST_LINES], 1):
        if found := _LOOKALIKE.search(line.partition("#")[0]):
            character = f"{unicodedata.name(found[0]).lower()} (U+{ord(found[0]):04X})"
            return f"; replace the {character} in line {number}, column {found.start() + 1}"
        if found := _BAD_SEPARATOR.match(line):
            return f"; put a colon and a space after {found[1][:_LONGEST]} in line {number}"
    return ""


def value_hint(value: object, is_valid: Callable[[object], bool]) -> str:
    """Suggest the valid spelling of a value that has the wrong type or case, such as 3 for "3"."""
    for meant in filter(is_valid, _respellings(value)):
        kind = "string" if isinstance(value, str) else "float"
        reason = "" if isinstance(meant, str) else f", which is a {kind}"
        return f"{reason}; write {meant!r}"
    return ""


def _respellings(value: object) -> Iterator[object]:
    if isinstance(value, float) and value.is_integer():
        yield int(value)
    if isinstance(value, str) and value.strip() and len(value) <= _LONGEST:
        word = value.strip().lower()
        with suppress(ValueError):
            yield None if word == "none" else json.loads(word)
        yield word
        yield [value]
