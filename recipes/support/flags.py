"""Build a command line from a dataclass of settings, with one flag per field."""

import argparse
from collections.abc import Sequence
from dataclasses import Field, field, fields
from typing import Any

from decent_opt.recipes.support.progress import hide_library_bars_in_pipes


def flag(default: Any, help: str, **options: Any) -> Any:
    """Define a field and its flag.

    The options are those of `argparse`, and `alias`, a second name of the flag. A default of None needs `type`.
    """
    return field(default=default, metadata={"help": help, **options})


def parse[S](settings: type[S], program: str, about: str, arguments: Sequence[str] | None = None) -> S:
    """Parse settings from a command line, by default that of this process."""
    hide_library_bars_in_pipes()  # Every recipe starts here or in `parse_flags`.
    parser = argparse.ArgumentParser(program, None, about, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    items = fields(settings)  # type: ignore[arg-type]
    for item in items:
        options = {"type": str if "nargs" in item.metadata else type(item.default), **item.metadata}
        aliases = [options.pop("alias")] if "alias" in options else []
        default = argparse.SUPPRESS if item.default is None else item.default
        parser.add_argument(_flag_name(item), *aliases, default=default, **options)
    values = vars(parser.parse_args(arguments))
    for item in items:
        value = values.get(item.name)
        if isinstance(value, int | float) and value < _minimum(item):
            parser.error(f"{_flag_name(item)} must be at least {_minimum(item)}, got {value}")
    return settings(**{name: tuple(value) if isinstance(value, list) else value for name, value in values.items()})


def _flag_name(item: Field[Any]) -> str:
    return "--" + item.name.replace("_", "-")


def _minimum(item: Field[Any]) -> int:
    """Return 1 for a count, unless 0 is its default or its help explains it, and 0 for rates and fractions."""
    is_count = item.metadata.get("type", type(item.default)) is int
    return int(is_count and item.default != 0 and " 0: " not in item.metadata["help"])
