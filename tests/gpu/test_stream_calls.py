"""Every `wait_stream`, `wait_event` and `record_stream` in the source is needed: without it, a scenario has a race."""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest

from tests.gpu.fake import Cuda, fake_cuda
from tests.gpu.races import RaceError
from tests.gpu.scenarios import SCENARIOS
from tests.gpu.streams import Stream
from tests.helpers.sources import PACKAGE, sources

OWNERS = {"wait_stream": Stream, "wait_event": Stream, "record_stream": Cuda}


class Call(NamedTuple):
    file: str
    lines: range
    method: str


def find_calls() -> Iterator[Call]:
    for path in sorted(sources().values()):
        text = path.read_text("utf-8")
        if not any(method in text for method in OWNERS):
            continue
        file = path.resolve().relative_to(PACKAGE.parent).as_posix()
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Attribute) and node.attr in OWNERS:
                yield Call(file, range(node.lineno, node.end_lineno + 1), node.attr)


def ignoring(call: Call) -> Any:
    plain = getattr(OWNERS[call.method], call.method)

    def method(*args: Any, **kwargs: Any) -> None:
        caller = sys._getframe(1)
        if caller.f_lineno not in call.lines or Path(caller.f_code.co_filename).resolve() != PACKAGE.parent / call.file:
            plain(*args, **kwargs)

    return mock.patch.object(OWNERS[call.method], call.method, method)


CALLS = list(find_calls())


def test_exactly_the_files_that_order_streams_have_scenarios() -> None:
    assert {call.file for call in CALLS} == set(SCENARIOS)


@pytest.mark.parametrize("scenario", list(dict.fromkeys(s for of_file in SCENARIOS.values() for s in of_file)))
def test_scenario_has_no_race(scenario: Callable[[], None]) -> None:
    with fake_cuda():
        scenario()


@pytest.mark.parametrize("call", CALLS, ids=lambda call: f"{call.file}:{call.lines[0]}")
def test_a_scenario_has_a_race_without_the_call(call: Call) -> None:
    for scenario in SCENARIOS.get(call.file, []):
        with fake_cuda(), ignoring(call):
            try:
                scenario()
            except RaceError:
                return
    pytest.fail(f"No scenario needs this {call.method}. Delete it, or add a scenario to tests/gpu/scenarios.py.")
