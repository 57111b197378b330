"""Read the values of a JSON object in chat data, and record which keys were read."""

import json
from collections.abc import Iterable
from functools import lru_cache
from typing import Any

from decent_opt.recipes.support.rows import SpelledFloat
from decent_opt.recipes.support.tables import cell_text

TEXT_PARTS = ("text", "input_text", "output_text")
# Keys under which other datasets store a part of the chat -> the key that is read.
OTHER_NAMES = {"input_text": "input", "chat_history": "history", "task": "instruction"}


class Fields(dict[str, Any]):
    """A JSON object with lowercase keys, and without the nulls with which pandas and Arrow fill missing keys.

    Its methods raise `ValueError` for a value of the wrong type.

    Attributes:
        used: the keys whose values have been taken. The job reports all others as ignored.
    """

    def __init__(self, entry: Any) -> None:
        if not isinstance(entry, dict):
            raise ValueError(f"expected a JSON object, got {entry!r:.60}")
        super().__init__()
        self.used: set[str] = set()
        for key, value in entry.items():
            name = key.strip().lower()
            is_taken = name in self or entry.get(name) is not None  # "Prompt" must not replace "prompt".
            if value is not None:
                self[key if is_taken else name] = value

    def first_of(self, keys: Iterable[str]) -> str | None:
        """Return the first of these keys that the object has."""
        return next((key for key in keys if key in self), None)

    def has_content(self, key: str) -> bool:
        """Return whether a key is present and its value is not empty."""
        return self.get(key, "") not in ("", "[]", "{}", [], {})

    def unused(self) -> frozenset[str]:
        """Return the keys with content that has not been taken."""
        return frozenset(filter(self.has_content, self.keys() - self.used))

    def take(self, key: str) -> Any:
        """Return a value, or "" if it is missing, and record that it is used."""
        self.used.add(key)
        return self.get(key, "")

    def take_text(self, key: str) -> str:
        """Return a text with Unix line endings, or "" if it is missing or blank."""
        value = self.take(key)
        if isinstance(value, list):  # OpenAI's content parts
            parts = [Fields(part) for part in value]
            if other := [part["type"] for part in parts if part.get("type", "text") not in TEXT_PARTS]:
                raise ValueError(f"a chat must contain only text, got a part of type {other[0]!r}")
            return "".join(cell_text("it", key, part.get("text", part.get("value"))) for part in parts)
        text = cell_text("it", key, value)
        return text if text.strip() else ""

    def take_verbatim(self, key: str) -> str:
        """Return a text as `take_text` does, but keep a string's line endings, as TRL does."""
        text = self.take_text(key)
        return self[key] if text and isinstance(self[key], str) else text

    def take_list(self, key: str) -> list[Any]:
        """Return a non-empty list, which may be stored as JSON text."""
        value = decoded(self.take(key), key)
        if not isinstance(value, list) or not value:
            raise ValueError(f"{key!r} must be a non-empty list, got {value!r:.60}")
        return value

    def check_spelling(self, *optional: str) -> None:
        """Raise `ValueError` if an optional key is missing and a similar one has content, which would be ignored."""
        for key, value in self.items():
            meant = _closest(key, optional)
            if meant is not None and meant not in self and isinstance(value, str | list | dict) and value:
                raise ValueError(f"the key must be spelled {meant!r}, got {key!r}")


def decoded(value: Any, key: str) -> Any:
    """Parse nested JSON that was stored as a string, as exports from tables and OpenAI's `arguments` have it."""
    try:
        return json.loads(value, parse_float=SpelledFloat) if isinstance(value, str) else value
    except json.JSONDecodeError:
        raise ValueError(f"{key!r} must be JSON, got the text {value!r:.60}") from None


@lru_cache(maxsize=1024)  # Every row has the same keys.
def _closest(key: str, names: tuple[str, ...]) -> str | None:
    return next((name for name in names if OTHER_NAMES.get(key) == name or _is_within_one_edit(key, name)), None)


def _is_within_one_edit(first: str, second: str) -> bool:
    """Return whether two words differ by at most one letter, or by two swapped neighbors."""
    start = sum(first[:end] == second[:end] for end in range(1, len(first) + 1))  # the common prefix
    a = first[start:]
    b = second[start:]
    return a[1:] == b or a == b[1:] or a[1:] == b[1:] or (a[:2] == b[1::-1] and a[2:] == b[2:])
