"""Turn rows of chat or preference data into a dataset for TRL, and report how they were read.

No row is left out unless a flag allows it. The error counts such rows, and names the first one and that flag.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from decent_opt.errors import ConfigError
from decent_opt.monitoring.wording import format_count
from decent_opt.recipes.support.bad_answers import BadAnswers
from decent_opt.recipes.support.chat_formats import Chat, RawText, to_chat
from decent_opt.recipes.support.chat_templates import Template, is_metadata
from decent_opt.recipes.support.rows import Row, source_of
from decent_opt.recipes.support.workers import world

logger = logging.getLogger(__name__)

Converter = Callable[[dict[str, Any]], Chat]


def chat_dataset(
    read: Callable[[], Iterable[Row]],
    tokenizer: Any,
    convert: Converter = to_chat,
    skip_invalid: bool | Callable[[str], bool] = False,
    text_format: str = "auto",
    label_meaning: str = "auto",
    drop_unrendered: bool = False,
) -> tuple[Any, str, Callable[[], Iterator[str]]]:
    """Return a `datasets.Dataset` for TRL, a digest of its content, and a function that iterates over its rows' places.

    The dataset has the columns `prompt` and `completion` if every row distinguishes the two, and `messages` otherwise.
    If only some rows do, `prompt_length` counts the messages of each prompt, and is 0 for the others.
    Raw text has strings in `prompt` and `completion`, or in `text`. Preferences have `prompt`, `chosen` and `rejected`.
    The dataset is stored in the cache of `datasets` and memory-mapped.

    Args:
        read: returns a new iterator over the rows.
        tokenizer: if not None, its chat template must accept the chats.
        skip_invalid: whether invalid rows are left out, or a function that says so for a place. Most must be valid.
        text_format: whether rows of strings become a "chat" or stay "raw". With "auto", formatted ones stay raw.
        label_meaning: see `BadAnswers`.
        drop_unrendered: whether the template may ignore reasoning, tools or the messages of a role.

    Raises:
        ConfigError: A file cannot be read, a row is not a valid chat, or the chat template rejects it.
    """
    from datasets import Dataset, Features, Json, List, Value

    from decent_opt.recipes.support.chat_json import ExactJson

    template = Template(tokenizer)
    may_skip = skip_invalid if callable(skip_invalid) else lambda _: skip_invalid
    readings = partial(_readings, read, convert, template, text_format, may_skip, label_meaning)

    # The first pass checks the rows and finds the dataset's columns.
    report = _Report()
    digest = hashlib.sha256()
    columns: dict[str, None] = {}
    message_type = Json()
    for _, chat, raw in readings(report):
        row = raw.columns if raw else _chat_columns(chat)
        digest.update(json.dumps(row).encode())
        columns |= dict.fromkeys(row)
        if any("tool_calls" in message for message in chat.messages + (chat.rejected or [])):
            message_type = ExactJson()
    if "messages" in columns and "prompt" in columns:
        columns = {name: None for name in (*columns, "prompt_length") if name not in ("prompt", "completion")}
        digest.update(b"prompt_length")
    digest.update(type(message_type).__name__.encode())  # The digest is the cache's only key.
    report.check()
    report.check_parts(template, drop_unrendered)
    report.announce()

    types = {"tools": Value("string"), "chat_template_kwargs": Json(), "prompt_length": Value("int32")}
    # With a struct in place of Json, every message would get the keys of all others, and templates test for keys.
    default_type = Value("string") if report.raw_rows else List(message_type)
    features = Features({name: types.get(name, default_type) for name in columns})

    def rows() -> Iterator[dict[str, Any]]:
        for _, chat, raw in readings(_Report()):
            defaults = {"messages": chat.messages, "chat_template_kwargs": {}, "prompt_length": chat.prompt_length or 0}
            row = defaults | (raw.columns if raw else _chat_columns(chat))
            yield {name: row[name] for name in features}

    fingerprint = digest.hexdigest()[:32]
    dataset = Dataset.from_generator(rows, features, fingerprint=fingerprint)
    return dataset, fingerprint, lambda: (place for place, _, _ in readings(_Report()))


def is_raw(dataset: Any) -> bool:
    """Return whether a dataset of `chat_dataset` has raw text instead of messages."""
    return "tools" not in dataset.column_names


@dataclass
class _Report:
    """What happened to the rows in one pass over the data."""

    rows: int = 0  # those that are kept
    raw_rows: int = 0
    wrapped_rows: int = 0  # rows of strings that became chats
    invalid: int = 0
    skipped: list[str] = field(default_factory=list)  # the place and the fault of each row that may be left out
    refused: list[str] = field(default_factory=list)  # and of each that may not
    parts: Counter[str] = field(default_factory=Counter)  # how many chats have each part of `Template.check`
    part_places: dict[str, str] = field(default_factory=dict)  # the first of them
    ignored: set[str] = field(default_factory=set)
    first_places: dict[str, str] = field(default_factory=dict)  # by the kind of row
    prompt_places: dict[tuple[str, bool], str] = field(default_factory=dict)  # by the file, and `has_implicit_prompt`

    @property
    def total(self) -> int:
        """The number of rows that were read."""
        return self.rows + len(self.skipped) + len(self.refused)

    def add(self, place: str, chat: Chat, raw: RawText | None, parts: set[str]) -> None:
        """Count a row that is kept."""
        self.rows += 1
        self.parts.update(parts)
        self.part_places = dict.fromkeys(parts, place) | self.part_places
        self.raw_rows += raw is not None
        self.wrapped_rows += raw is None and chat.raw is not None
        self.ignored |= (raw or chat).ignored
        self.first_places.setdefault(f"raw {'/'.join(raw.columns)}" if raw else "a chat", place)
        self.prompt_places.setdefault((source_of(place), bool(raw and raw.has_implicit_prompt)), place)

    def check(self) -> None:
        """Raise `ConfigError` unless the rows make a dataset."""
        if not self.total:
            raise ConfigError("The data must have at least one row, got none.")
        if not self.rows or 2 * self.invalid > self.total:  # The data is misread, so skipping would not help.
            faults = self.refused + self.skipped
            raise ConfigError(
                f"Most rows must be valid, got {len(faults)} invalid of {self.total}. The first is {faults[0]}"
            )
        if self.refused:
            raise ConfigError(
                f"Every row must be valid without --skip_invalid_rows, got {len(self.refused)} invalid of "
                f"{self.total}. The first is {self.refused[0]}"
            )
        if len(self.first_places) > 1:  # TRL treats all rows like the first.
            kinds = " and ".join(f"{kind} in {place}" for kind, place in self.first_places.items())
            raise ConfigError(
                f"The rows must be all chats or all raw text with the same columns, got {kinds}. Convert one kind, "
                "or read all strings alike with --text_format chat or raw."
            )
        for (source, is_implicit), place in self.prompt_places.items():
            if is_implicit and (other := self.prompt_places.get((source, False))):
                raise ConfigError(f"{place}: the answers must come with a 'prompt', as they do in {other}, got none.")

    def check_parts(self, template: Template, drop_unrendered: bool) -> None:
        """Raise `ConfigError` if the chat template ignores something that the model is meant to read or to learn."""
        dropped = sorted(self.parts.keys() - template.rendered)
        for part in dropped:
            if not (drop_unrendered or is_metadata(part)):
                raise ConfigError(
                    f"The chat template ignores {part} in {self.parts[part]} of {self.total} rows. The first is "
                    f"{self.part_places[part]}. Choose another with --chat_template_path, or pass --drop_unrendered."
                )
        if dropped and world()[0] == 0:
            logger.warning("The chat template ignores %s.", ", ".join(dropped))

    def announce(self) -> None:
        """List the columns and rows that are left out, and say whether rows of strings get the chat template."""
        if world()[0] != 0:
            return
        if self.ignored:
            logger.warning("Ignored these columns of the data: %s.", ", ".join(map(repr, sorted(self.ignored))))
        if self.skipped:
            logger.warning("Skipped %d of %d rows. The first is %s", len(self.skipped), self.total, self.skipped[0])
        if self.raw_rows:
            rows = format_count(self.raw_rows, "row")
            print(f"Read {rows} as raw text, without adding a chat template (see --text_format).")
        if self.wrapped_rows:
            rows = format_count(self.wrapped_rows, "row")
            print(f"The chat template is applied to {rows} of plain text. To omit it, pass --text_format raw.")


def _readings(
    read: Callable[[], Iterable[Row]],
    convert: Converter,
    template: Template,
    text_format: str,
    may_skip: Callable[[str], bool],
    label_meaning: str,
    report: _Report,
) -> Iterator[tuple[str, Chat, RawText | None]]:
    """Yield the place and chat of each row to train on, and its raw text if that is used instead."""
    bad_answers = BadAnswers(read, label_meaning)
    for place, row in read():
        try:
            chat = convert(row)
            raw = _raw_reading(chat, template, text_format)
            column = bad_answers.column_of(place, row) if chat.rejected is None else None
            parts = set() if raw or column else template.check(chat)
        except ConfigError:  # The fault is not this row's.
            raise
        except ValueError as error:
            report.invalid += 1
            (report.skipped if may_skip(place) else report.refused).append(f"{place}: {error}")
            continue
        if column:
            is_allowed = label_meaning == "verdict" or may_skip(place)
            (report.skipped if is_allowed else report.refused).append(f"{place}: {column!r} marks its answer as bad")
        else:
            report.add(place, chat, raw, parts)
            yield place, chat, raw


def _raw_reading(chat: Chat, template: Template, text_format: str) -> RawText | None:
    """Return a row's raw text, or None if it gets the chat template. Raise `ValueError` if neither suits it."""
    if text_format == "chat":
        if not chat.messages:
            raise ValueError("a row must have a prompt and an answer with --text_format chat, got undivided text")
        return None
    if chat.raw and chat.raw.has_implicit_prompt and text_format != "raw":
        shared = chat.raw.columns["prompt"]
        if not template.is_applied_to(shared):  # Answers to the same question often begin alike.
            raise ValueError(
                f"the answers must come with a 'prompt', got only their common beginning {shared!r:.60}; pass "
                "--text_format raw if that is the prompt"
            )
    if chat.raw and (text_format == "raw" or not chat.messages or template.is_applied_to(chat.raw.columns["prompt"])):
        return chat.raw
    for message in chat.messages:
        # An answer may begin with a control token of its own, such as that of a tool call.
        if message["role"] in ("system", "user") and template.opens(message["content"]):
            raise ValueError(
                f"a message must not have a chat template of its own, got {message['content']!r:.60}; remove it, or "
                "pass --text_format chat to add another"
            )
    return None


def _chat_columns(chat: Chat) -> dict[str, Any]:
    """Return a chat under TRL's column names."""
    cut = chat.prompt_length
    row: dict[str, Any]
    if cut is None:
        row = {"messages": chat.messages}
    elif chat.rejected is None:
        row = {"prompt": chat.messages[:cut], "completion": chat.messages[cut:]}
    else:
        row = {"prompt": chat.messages[:cut], "chosen": chat.messages[cut:], "rejected": chat.rejected}
    row["tools"] = json.dumps(chat.tools) if chat.tools else None
    if chat.template_options:
        row["chat_template_kwargs"] = chat.template_options
    return row
