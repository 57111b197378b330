"""Read options from a mapping, a JSON or YAML file, JSON text or the environment, and format errors about them."""

from __future__ import annotations

import difflib
import json
import os
import re
import reprlib
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import hjson

from decent_opt.config.presets import PRESETS
from decent_opt.errors import ConfigError

VARIABLE = "DECENT_OPT_CONFIG"
OFF = "off"  # In place of the launcher's options, it turns decent-opt off. See `switches.why_off`.
# Each of these names is a configuration by itself.
NAMED: dict[str, dict[str, Any]] = {name: {"algorithm": name} for name in PRESETS} | {
    "lossless": {"algorithm": "allreduce", "lossless": True}
}
_EXPONENT = re.compile(r"[-+]?(?:\d+\.?\d*|\.\d+)[eE][-+]?\d+\Z")
_OTHER_BASE = re.compile(r"[-+]?(?:0[0-9_]+|[0-9_]+(?::[0-9]+)+(?:\.[0-9_]*)?)\Z")
_PATTERN_OPTIONS = ("dense", "cached_export", "buffers")  # Their values are names in the model, such as 1.10.
LARGEST = 2**26  # the maximum file size in bytes; the matrices of a thousand workers take a third of it


def is_off(source: object) -> bool:
    """Return whether a source is `OFF`, in any letter case."""
    return isinstance(source, str) and source.lower() == OFF


def read(source: object, fields: Iterable[str], field: str = "config") -> tuple[dict[str, Any], str]:
    """Return the options in a source, and the source's name for error messages ("" if it was passed inline).

    If `source` is None, the environment variable is read. If that is not set either, there are no options.
    `field` is what an error message calls the source.

    Raises:
        ConfigError: If the source cannot be read or a key is not a string.
    """
    if source is None:
        field = VARIABLE
        source = os.environ.get(VARIABLE) or OFF
        source = {} if is_off(source) else source
    if isinstance(source, Mapping):
        values, origin = source, ""
    elif isinstance(source, str) and source.lower() in NAMED:
        values, origin = NAMED[source.lower()], ""
    elif isinstance(source, str) and source.lstrip().startswith("{"):
        values, origin = _parse_json(field, "JSON text", source), VARIABLE if field == VARIABLE else ""
    elif isinstance(source, (str, os.PathLike)) and isinstance(os.fspath(source), str) and os.fspath(source):
        values, origin = _read_file(field, Path(source)), str(source)
    else:
        raise ConfigError(
            f"{field} must be the path of a JSON or YAML file, JSON text that starts with {{, a dict or a "
            f"DecentConfig, got {short_repr(source)}"
        )
    for key in values:
        if not isinstance(key, str):
            sentence, where = unknown(key, values[key], fields), f" (in {origin})" if origin else ""
            raise ConfigError((sentence if isinstance(source, Mapping) else as_written(sentence)) + where)
    return dict(values), origin


def _read_file(field: str, path: Path) -> Mapping[Any, Any]:
    kind = path.suffix.lower()
    if kind not in (".json", ".yaml", ".yml"):
        words = f"; the algorithms are {', '.join(PRESETS)} and lossless, and the launcher also takes {OFF}"
        names = "" if kind else words
        raise ConfigError(f"{field} must be a .json, .yaml or .yml file, got {short_repr(str(path))}{names}")
    return read_mapping(field, path, is_json=kind == ".json")


def read_mapping(
    field: str, path: Path, is_json: bool, section: str | None = None, text_keys: Collection[str] = ()
) -> Mapping[Any, Any]:
    """Parse a JSON or YAML file that holds a mapping.

    Args:
        field: What an error message calls the file.
        section: The key of our options, if the file is another program's. That program's own keys may then repeat.
        text_keys: The keys, at any depth, under which YAML's unquoted 1.10 or no is text.
    """
    try:
        too_large = path.stat().st_size > LARGEST
        data = b"" if too_large else path.read_bytes()
        text = data.decode(json.detect_encoding(data))  # YAML has the same rules.
    except OSError as error:
        raise ConfigError(f"{field} must be a readable file, got {short_repr(str(path))}: {error.strerror}") from None
    except ValueError as error:  # undecodable bytes, or a null byte in the path
        raise ConfigError(f"{field} must be a UTF-8 text file, got {short_repr(str(path))}: {error}") from None
    if too_large:
        raise ConfigError(f"{field} must be a file of at most {LARGEST >> 20} MB, got {short_repr(str(path))}")
    if not text.strip():  # as a failed copy or export leaves it
        raise ConfigError(f"{field} must not be empty, got {path}; write {{}} in it to use the defaults")
    parse = _parse_json if is_json else partial(_parse_yaml, text_keys={*text_keys, *_PATTERN_OPTIONS})
    return parse(field, str(path), text, section)


def _parse_json(field: str, name: str, text: str, section: str | None = None) -> Mapping[Any, Any]:
    """Parse JSON with comments and trailing commas, as DeepSpeed does.

    hjson takes any other unquoted value, up to the end of its line, for a string. That hides no typo, because every
    string among the options must be a known word, a number, or a pattern that matches a name in the model.
    """
    objects: list[tuple[object, list[str]]] = []  # each with its keys, including repeated ones

    def options(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        mapping = dict(pairs)
        objects.append((mapping, [key for key, _ in pairs]))
        return mapping

    try:
        value = hjson.loads(text, object_pairs_hook=options)
    except hjson.HjsonDecodeError as error:
        reason = f"{error.msg[:1].lower()}{error.msg[1:]} in line {error.lineno}, column {error.colno}"
    except IndexError:
        reason = "a comment or string is not closed"
    except (ValueError, OverflowError, RecursionError):
        reason = "a number is too long or the nesting is too deep"
    else:
        ours = value.get(section) if isinstance(value, dict) else None
        return _as_mapping(field, name, text, value, _checked_keys(objects, section, ours))
    raise ConfigError(f"{field} must be valid JSON, got {name}: {reason}{syntax_hint(text)}")


def _parse_yaml(field: str, name: str, text: str, section: str | None, text_keys: set[str]) -> Mapping[Any, Any]:
    import yaml  # only YAML files pay for the import

    objects: list[tuple[object, list[str]]] = []  # the node of each mapping with its keys, including repeated ones

    class Loader(yaml.SafeLoader):
        """Reads numbers as people do. PyYAML takes 4e-1 for a string, 010 for 8, and 1:30 for 90."""

        def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
            if kind is yaml.ScalarNode and _OTHER_BASE.match(value):
                return self.DEFAULT_SCALAR_TAG
            return super().resolve(kind, value, implicit)

        def compose_mapping_node(self, anchor: Any) -> Any:
            node = super().compose_mapping_node(anchor)
            objects.append((node, [key.value for key, _ in node.value if isinstance(key, yaml.ScalarNode)]))
            node.value = [(key, _as_text(inner) if str(key.value) in text_keys else inner) for key, inner in node.value]
            return node

    Loader.add_implicit_resolver("tag:yaml.org,2002:float", _EXPONENT, list("-+.0123456789"))
    try:
        loader = Loader(text)
        node = loader.get_single_node()
        if node is None or node.value == "":  # only comments
            return {}
        pairs = node.value if isinstance(node, yaml.MappingNode) else []
        ours = next((inner for key, inner in pairs if key.value == section), None)
        value = loader.construct_document(node)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        place = f" in line {mark.line + 1}, column {mark.column + 1}" if mark else ""
        reason = f"{' '.join(str(error.problem or error.context).split())}{place}"
    except yaml.YAMLError:
        reason = "it contains a character that YAML does not allow"
    except (
        ValueError,
        TypeError,
        OverflowError,
        RecursionError,
    ):  # invalid dates, overlong numbers, very deep nesting
        reason = "a number or date is invalid or the nesting is too deep"
    else:
        return _as_mapping(field, name, text, value, _checked_keys(objects, section, ours))
    raise ConfigError(f"{field} must be valid YAML, got {name}: {reason}{syntax_hint(text)}")


def _as_text(node: Any) -> Any:
    """Return a copy of a YAML node, or of a pair of them, in which every scalar but null is a string."""
    if isinstance(node, tuple):
        return tuple(map(_as_text, node))
    if isinstance(node.value, list):
        return type(node)(node.tag, list(map(_as_text, node.value)))
    return node if node.tag.endswith((":null", ":merge")) else type(node)("tag:yaml.org,2002:str", node.value)


def _checked_keys(objects: list[tuple[object, list[str]]], section: str | None, ours: object) -> list[list[str]]:
    """Return the lists of keys that must be unique, given a file's mappings, of which the top-level one is the last."""
    if section is None or not objects:
        return [keys for _, keys in objects]
    return [[key for key in objects[-1][1] if key == section], *(keys for inner, keys in objects if inner is ours)]


def _as_mapping(field: str, name: str, text: str, value: object, key_lists: list[list[str]]) -> Mapping[Any, Any]:
    """Return `value` if it is a mapping without duplicate keys, of which the parsers would silently keep the last."""
    if not isinstance(value, Mapping):
        got = as_written(short_repr(value))
        raise ConfigError(
            f"{field} must contain a mapping of options at the top level, got {got} in {name}{syntax_hint(text)}"
        )
    for key, count in chain.from_iterable(Counter(keys).items() for keys in key_lists):
        if count > 1:
            raise ConfigError(f"{field} must set each option only once, got {short_repr(key)} {count} times in {name}")
    return value


_LISTED_FIELDS = 20
_QUOTED_OR_NAME = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|\b(?:None|True|False)\b""")


def as_written(sentence: str) -> str:
    """Replace None, True and False outside quotes by their JSON and YAML spellings: null, true and false."""
    words = {"None": "null", "True": "true", "False": "false"}
    return _QUOTED_OR_NAME.sub(lambda found: words.get(found[0], found[0]), sentence)


def unknown(name: object, value: object, fields: Iterable[str]) -> str:
    """Return the error message for an unknown option."""
    fields = list(fields)
    close = difflib.get_close_matches(name.lower(), fields, 1) if isinstance(name, str) else []
    hint = f" (did you mean {close[0]}?)" if close else ""
    label = name if isinstance(name, str) and name.isidentifier() and len(name) <= 60 else short_repr(name)
    choices = ", ".join(fields)
    if close and len(fields) > _LISTED_FIELDS:  # A long list would bury the suggestion.
        choices = f"{', '.join(fields[:_LISTED_FIELDS])} and {len(fields) - _LISTED_FIELDS} more"
    return f"unknown option {label}{hint}; it must be one of {choices}, got {label} = {short_repr(value)}"


_repr = reprlib.Repr()
_repr.maxstring = _repr.maxother = _repr.maxlong = 60
_repr.maxlevel = _repr.maxlist = _repr.maxtuple = _repr.maxdict = 4


def short_repr(value: object) -> str:
    """Return a shortened `repr` on one line."""
    try:
        text = " ".join(_repr.repr(value).split())
    except ValueError:  # Python cannot format integers with thousands of digits
        return f"a {type(value).__name__} with a number too long to show"
    except Exception:  # a user-defined __repr__ may raise anything
        return f"a {type(value).__name__}"
    return text if len(text) <= 200 else f"{text[:197]}..."


def drop_none(**options: Any) -> dict[str, Any]:
    """Return the options that are not None, which are those that the caller set."""
    return {name: value for name, value in options.items() if value is not None}


_MOST_LINES = 10_000  # that are searched for a hint
_LONGEST = 60  # characters of a key that is worth repeating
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
