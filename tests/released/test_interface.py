"""The names and signatures of released commits still work."""

from __future__ import annotations

import inspect
import re
from inspect import Parameter, Signature
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.released.interface import LISTS, annotations_of, commands, horovod


@pytest.mark.parametrize("file", LISTS, ids=lambda file: file.parent.name)
def test_released_names_and_signatures_still_work(file: Path) -> None:
    now = {words[0]: set(words[1:]) for words in map(words_of, commands())}
    broken = []
    with horovod():
        for line in file.read_text("utf-8").splitlines():
            if line.startswith("$"):
                command, *options = words_of(line)
                missing = set(options) - now.get(command, set())
                problem = f"has no {', '.join(missing)}" if missing else "" if command in now else "is gone"
            else:
                problem = problem_of(line)
            if problem:
                broken.append(f"{line.partition('(')[0]} {problem}")
    assert not broken, "programs of users would break:\n" + "\n".join(broken)


def words_of(line: str) -> list[str]:
    """A command and its options."""
    command, *options = re.split(r" (?=-)", line)
    return [command, *options]


def problem_of(line: str) -> str:
    """What no longer works of a name, or nothing."""
    path, bracket, rest = line.partition("(")
    try:
        thing = resolve_name(path)
    except (ImportError, AttributeError) as error:
        owner, _, name = path.rpartition(".")
        bases = resolve_name(owner).__mro__ if ":" in owner else ()
        known = any(name in annotations_of(base) for base in bases)  # Instances have it.
        return "" if known else f"is gone: {error}"
    if not bracket:
        return ""
    # A default is all that can follow an argument's name, so the brackets are those of a function.
    then = inspect.signature(eval(f"lambda {rest.removesuffix(')')}: 0"))
    return broken_call(then, inspect.signature(thing))


def broken_call(then: Signature, now: Signature) -> str:
    """Why a call that worked then fails now: with as few arguments as possible, all by place, or all by name."""
    own = [p for p in then.parameters.values() if p.kind not in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)]
    needed = [p for p in own if p.default is Parameter.empty]
    for given, by_name in (
        (needed, {Parameter.KEYWORD_ONLY}),
        (own, {Parameter.KEYWORD_ONLY}),
        (own, {Parameter.KEYWORD_ONLY, Parameter.POSITIONAL_OR_KEYWORD}),
    ):
        placed = [p.name for p in given if p.kind not in by_name]
        named = {p.name: p.name for p in given if p.kind in by_name}
        try:
            bound = now.bind(*placed, **named).arguments
        except TypeError as error:
            return f"does not take what it took: {error}"
        if moved := [name for name in placed if bound.get(name, name) != name]:
            return f"takes {moved[0]} in another place"
    return ""


@pytest.mark.parametrize(
    ("now", "problem"),
    [
        ("a, b=0, *, c=0", ""),
        ("a, b=0, d=0, *, c=0, e=0", ""),
        ("*args, **kwargs", ""),
        ("a, bee=0, *, c=0", "does not take what it took: "),
        ("a, b=0, *, see=0", "does not take what it took: "),
        ("a, b, *, c=0", "does not take what it took: missing a required argument: 'b'"),
        ("a, b=0, *, c", "does not take what it took: missing a required argument: 'c'"),
        ("b=0, a=0, *, c=0", "takes a in another place"),
        ("a, *, b=0, c=0", "does not take what it took: too many positional arguments"),
    ],
)
def test_a_change_that_breaks_programs_is_found(now: str, problem: str) -> None:
    then = inspect.signature(lambda a, b=0, *, c=0: 0)
    found = broken_call(then, inspect.signature(eval(f"lambda {now}: 0")))
    assert found.startswith(problem) and bool(found) == bool(problem)
