"""Turn rows of chat or preference data into a dataset for TRL, and report how they were read.

An invalid row raises an error that names the file and the line. Whatever else is left out is listed in a warning.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from decent_opt.errors import ConfigError
from decent_opt.monitoring.wording import format_count
from decent_opt.recipes.support.bad_answers import BadAnswers
from decent_opt.recipes.support.chat_formats import Chat, RawText, to_chat
from decent_opt.recipes.support.chat_templates import Template
from decent_opt.recipes.support.rows import Row, source_of
from decent_opt.recipes.support.workers import world

logger = logging.getLogger(__name__)

Converter = Callable[[dict[str, Any]], Chat]


def chat_dataset(
    read: Callable[[], Iterable[Row]],
    tokenizer: Any,
    convert: Converter = to_chat,
    skip_invalid: bool = False,
    text_format: str = "auto",
    label_meaning: str = "auto",
) -> tuple[Any, str]:
    """Return a `datasets.Dataset` for TRL, and a digest of its content.

    The dataset has the columns `prompt` and `completion` if every row distinguishes the two, and `messages` otherwise.
    Raw text has strings in `prompt` and `completion`, or in `text`. Preferences have `prompt`, `chosen` and `rejected`.
    The dataset is stored in the cache of `datasets` and memory-mapped.

    Args:
        read: returns a new iterator over the rows.
        tokenizer: if not None, its chat template must accept the chats.
        skip_invalid: whether rows that `convert` rejects are left out, with a warning, unless they are the majority.
        text_format: whether rows of strings become a "chat" or stay "raw". With "auto", formatted ones stay raw.
        label_meaning: see `BadAnswers`.

    Raises:
        ConfigError: A file cannot be read, a row is not a valid chat, or the chat template rejects it.
    """
    from datasets import Dataset, Features, Json, List, Value

    from decent_opt.recipes.support.chat_json import ExactJson

    template = Template(tokenizer)
    readings = partial(_readings, read, convert, template, text_format, skip_invalid, label_meaning)

    # The first pass checks the rows and finds the dataset's columns.
    report = _Report()
    digest = hashlib.sha256()
    columns: dict[str, None] = {}
    message_type = Json()
    for place, chat, raw in readings(report):
        if raw is None:
            template.check(place, chat)
        row = raw.columns if raw else _chat_columns(chat)
        digest.update(json.dumps(row).encode())
        columns |= dict.fromkeys(row)
        if any("tool_calls" in message for message in chat.messages + (chat.rejected or [])):
            message_type = ExactJson()
    digest.update(type(message_type).__name__.encode())  # The digest is the cache's only key.
    report.check()
    report.warn(template.dropped())
    report.explain_strings()

    types = {"tools": Value("string"), "chat_template_kwargs": Json()}
    # With a struct in place of Json, every message would get the keys of all others, and templates test for keys.
    default_type = Value("string") if report.raw_rows else List(message_type)
    merged = ("prompt", "completion") if "messages" in columns else ()
    features = Features({name: types.get(name, default_type) for name in columns if name not in merged})

    def rows() -> Iterator[dict[str, Any]]:
        for _, chat, raw in readings(_Report()):
            defaults = {"messages": chat.messages, "chat_template_kwargs": {}}
            row = defaults | (raw.columns if raw else _chat_columns(chat))
            yield {name: row[name] for name in features}

    fingerprint = digest.hexdigest()[:32]
    return Dataset.from_generator(rows, features, fingerprint=fingerprint), fingerprint


def is_raw(dataset: Any) -> bool:
    """Return whether a dataset of `chat_dataset` has raw text instead of messages."""
    return "tools" not in dataset.column_names


@dataclass
class _Report:
    """What happened to the rows in one pass over the data."""

    rows: int = 0  # those that are kept
    raw_rows: int = 0
    wrapped_rows: int = 0  # rows of strings that became chats
    invalid: list[str] = field(default_factory=list)  # the error of each skipped row
    bad: Counter[str] = field(default_factory=Counter)  # by the column that marks them
    ignored: set[str] = field(default_factory=set)
    first_places: dict[str, str] = field(default_factory=dict)  # by the kind of row
    prompt_places: dict[tuple[str, bool], str] = field(default_factory=dict)  # by the file, and `has_implicit_prompt`

    def add(self, place: str, chat: Chat, raw: RawText | None) -> None:
        """Count a row that is kept."""
        self.rows += 1
        self.raw_rows += raw is not None
        self.wrapped_rows += raw is None and chat.raw is not None
        self.ignored |= (raw or chat).ignored
        self.first_places.setdefault(f"raw {'/'.join(raw.columns)}" if raw else "a chat", place)
        self.prompt_places.setdefault((source_of(place), bool(raw and raw.has_implicit_prompt)), place)

    def check(self) -> None:
        """Raise `ConfigError` unless the rows make a dataset."""
        if len(self.invalid) > self.rows + self.bad.total():
            raise ConfigError(
                f"Most rows must be valid, got {len(self.invalid)} invalid ones. The first is {self.invalid[0]}"
            )
        if not self.rows:
            found = f"only answers that {min(self.bad)!r} marks as bad" if self.bad else "none"
            raise ConfigError(f"The data must have at least one row, got {found}.")
        if len(self.first_places) > 1:  # TRL treats all rows like the first.
            kinds = " and ".join(f"{kind} in {place}" for kind, place in self.first_places.items())
            raise ConfigError(
                f"The rows must be all chats or all raw text with the same columns, got {kinds}. Convert one kind, "
                "or read all strings alike with --text_format chat or raw."
            )
        for (source, is_implicit), place in self.prompt_places.items():
            if is_implicit and (other := self.prompt_places.get((source, False))):
                raise ConfigError(f"{place}: the answers must come with a 'prompt', as they do in {other}, got none.")

    def warn(self, dropped: Sequence[str] = ()) -> None:
        """List everything that is left out, including the parts that the chat template has `dropped`."""
        if world()[0] != 0:
            return
        total = self.rows + len(self.invalid) + self.bad.total()
        if ignored := sorted(self.ignored - self.bad.keys()):
            logger.warning("Ignored these columns of the data: %s.", ", ".join(map(repr, ignored)))
        if dropped:
            logger.warning("The chat template ignores %s.", ", ".join(dropped))
        for column, count in self.bad.items():
            logger.warning("Left out %d of %d rows whose answer %r marks as bad.", count, total, column)
        if self.invalid:
            logger.warning("Skipped %d of %d rows. The first is %s", len(self.invalid), total, self.invalid[0])

    def explain_strings(self) -> None:
        """Print whether rows of strings get the chat template."""
        if world()[0] != 0:
            return
        if self.raw_rows:
            rows = format_count(self.raw_rows, "row")
            print(f"Read {rows} as raw text, without adding a chat template (see --text_format).")
        if self.wrapped_rows:
            rows = format_count(self.wrapped_rows, "row")
            print(f"Read {rows} of strings as chats. For no chat template, pass --text_format raw.")


def _readings(
    read: Callable[[], Iterable[Row]],
    convert: Converter,
    template: Template,
    text_format: str,
    skip_invalid: bool,
    label_meaning: str,
    report: _Report,
) -> Iterator[tuple[str, Chat, RawText | None]]:
    """Yield the place and chat of each row to train on, and its raw text if that is used instead."""
    bad_answers = BadAnswers(read, label_meaning)
    for place, row in read():
        try:
            chat = convert(row)
            raw = _raw_reading(chat, template, text_format)
        except ValueError as error:
            if not skip_invalid:
                raise ConfigError(f"{place}: {error}") from None
            report.invalid.append(f"{place}: {error}")
            continue
        if chat.rejected is None and (column := bad_answers.column_of(place, row)):
            report.bad[column] += 1
        else:
            report.add(place, chat, raw)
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
