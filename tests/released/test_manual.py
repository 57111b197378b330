"""The commands, flags, names and options that the manuals of 0.6.0 to 0.8.0 show still exist."""

from __future__ import annotations

import inspect
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import typer.main

from decent_opt.cli import app
from tests.released.imports import horovod

LINES = Path(__file__).with_name("manual.txt").read_text("utf-8").splitlines()


def test_documented_commands_and_flags_exist() -> None:
    for words in (line.split()[2:] for line in LINES if line.startswith("$")):
        flags = {word for word in words if word.startswith("-")}
        command: Any = typer.main.get_command(app)
        for name in words[: len(words) - len(flags)]:
            command = command.commands[name]
        accepted = {flag for parameter in command.params for flag in (*parameter.opts, *parameter.secondary_opts)}
        assert flags <= accepted, words


def test_documented_names_arguments_and_members_exist() -> None:
    missing = []
    with horovod():
        for path, *words in (line.split() for line in LINES if line.startswith("decent_opt")):
            thing = resolve_name(path)
            missing += [f"{path} {word}" for word in words if not has(thing, word)]
    assert missing == []


def has(thing: Any, word: str) -> bool:
    """Return whether a class or function has the member `.name`, or accepts the argument `name=`."""
    if word.startswith("."):
        return hasattr(thing, word[1:])
    if hasattr(thing, "model_fields"):
        return word[:-1] in thing.model_fields
    parameters = inspect.signature(thing).parameters
    return word[:-1] in parameters or any(p.kind is p.VAR_KEYWORD for p in parameters.values())
