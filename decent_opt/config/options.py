"""Parse the options that follow a name: "torus:4x8", "random-regular:degree=4,seed=1", "topk:share=0.01".

    name[:option[,option ...]]        option = key=value, or only the value for the shape of a torus

Invalid text raises a `ConfigError` that names the field, the value and the accepted values. An option's value may be a
nested topology with at most one option of its own (hierarchical:group=8,outer=base:k=1).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from decent_opt.errors import ConfigError

REQUIRED = object()


@dataclass(frozen=True)
class Option:
    """The declaration of one option.

    Attributes:
        key: The option's name.
        read: Converts text to the value, or raises `ValueError`.
        allowed: Describes the accepted values in error messages.
        default: The value if the option is omitted, or `REQUIRED`.
        bare: Whether the value may be given without its key.
        example: A valid value, which is suggested when a required option is missing.
    """

    key: str
    read: Callable[[str], Any]
    allowed: str
    default: Any = REQUIRED
    bare: bool = False
    example: str = ""


def whole(key: str, least: int, default: Any = REQUIRED) -> Option:
    """Declare an integer option with the minimum `least`. It is required if it has no default."""

    def read(text: str) -> int:
        if not re.fullmatch("[0-9]{1,9}", text) or int(text) < least:
            raise ValueError
        return int(text)

    return Option(key, read, f"an integer >= {least}", default, example=f"{max(least, 4)}")


def share(key: str, default: Any = REQUIRED) -> Option:
    """Declare an option for a fraction in (0, 1]. It is required if it has no default."""

    def read(text: str) -> float:
        value = float(text)
        if not 0.0 < value <= 1.0:
            raise ValueError
        return value

    return Option(key, read, "a number > 0 and <= 1", default, example="0.1")


def below(key: str, limit: float, default: Any = REQUIRED) -> Option:
    """Declare an option for a number in (0, `limit`)."""

    def read(text: str) -> float:
        value = float(text)
        if not 0.0 < value < limit:
            raise ValueError
        return value

    return Option(key, read, f"a number > 0 and < {limit:g}", default, example=f"{limit / 2:g}")


def choice(key: str, values: Sequence[str]) -> Option:
    """Declare an option that takes one of `values`. The first is the default."""

    def read(text: str) -> str:
        return values[[value.lower() for value in values].index(text.lower())]

    return Option(key, read, " or ".join(values), values[0])


def shape(key: str) -> Option:
    """Declare an option for rows and columns, such as 4x8."""

    def read(text: str) -> tuple[int, int]:
        match = re.fullmatch("([1-9][0-9]{0,8})x([1-9][0-9]{0,8})", text.lower())
        if not match:
            raise ValueError
        return int(match[1]), int(match[2])

    return Option(key, read, "rows x columns, such as 4x8", None, bare=True)


def read_options(field: str, name: str, text: str, options: Sequence[Option]) -> dict[str, Any]:
    """Parse the text after the colon into the values of all options of `name`. Errors start with `field`."""
    values: dict[str, Any] = {}
    by_key = {option.key: option for option in options}
    bare = next((option.key for option in options if option.bare), None)
    for part in text.split(",") if text.strip() else []:
        key, equals, value = (piece.strip() for piece in part.partition("="))
        if not equals and bare is not None:
            key, value = bare, key
        elif not equals:
            raise ConfigError(
                f"{field} options must have the form key=value, got {part.strip()!r}; {_allowed(name, options)}"
            )
        key = next((known for known in by_key if known.lower() == key.lower()), key)
        if key not in by_key:
            raise ConfigError(f"{field} {name} has no option {key!r}; {_allowed(name, options)}")
        if key in values:
            raise ConfigError(f"{field} option {key} of {name} must be given only once, got it twice")
        try:
            values[key] = by_key[key].read(value)
        except ValueError:
            raise ConfigError(f"{field} option {key} of {name} must be {by_key[key].allowed}, got {value!r}") from None
    for option in options:
        if values.setdefault(option.key, option.default) is REQUIRED:
            hint = f"; for example, use {name}:{option.key}={option.example}" if option.example else ""
            raise ConfigError(f"{field} {name} requires the option {option.key}, which must be {option.allowed}{hint}")
    return values


def _allowed(name: str, options: Sequence[Option]) -> str:
    if not options:
        return f"{name} takes no options"
    return f"{name} takes {', '.join(f'{option.key}= ({option.allowed})' for option in options)}"
