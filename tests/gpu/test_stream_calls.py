"""Every `wait_stream`, `wait_event` and `record_stream` in the source is needed: without it, a scenario has a race."""

import ast
import sys
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest
import torch
from emulated_gpu.checks import take_findings

from tests.gpu.frameworks import on_hosts
from tests.gpu.scenarios import SCENARIOS
from tests.helpers.sources import PACKAGE, sources

pytestmark = pytest.mark.emulated
OWNERS = {"wait_stream": torch.cuda.Stream, "wait_event": torch.cuda.Stream, "record_stream": torch.Tensor}


class Call(NamedTuple):
    file: str
    lines: range
    method: str


def find_calls():
    for path in sorted(sources().values()):
        text = path.read_text("utf-8")
        if not any(method in text for method in OWNERS):
            continue
        file = path.resolve().relative_to(PACKAGE.parent).as_posix()
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Attribute) and node.attr in OWNERS:
                yield Call(file, range(node.lineno, node.end_lineno + 1), node.attr)


def run_without(call, scenario):
    plain = getattr(OWNERS[call.method], call.method)

    def method(*args, **kwargs):
        caller = sys._getframe(1)
        if caller.f_lineno not in call.lines or Path(caller.f_code.co_filename).resolve() != PACKAGE.parent / call.file:
            plain(*args, **kwargs)

    with mock.patch.object(OWNERS[call.method], call.method, method):
        scenario()


def pytest_generate_tests(metafunc):
    if "call" in metafunc.fixturenames:  # Ranks import this module too, and need not parse the source.
        metafunc.parametrize("call", list(find_calls()), ids=lambda call: f"{call.file}:{call.lines[0]}")


def test_exactly_the_files_that_order_streams_have_scenarios():
    assert {call.file for call in find_calls()} == set(SCENARIOS)


@pytest.mark.parametrize("scenario", list(dict.fromkeys(one for of_file in SCENARIOS.values() for one in of_file)))
def test_scenario_has_no_race(ranks, scenario):
    on_hosts(ranks, scenario)


def test_a_scenario_has_a_race_without_the_call(ranks, call):
    for scenario in SCENARIOS.get(call.file, []):
        on_hosts(ranks, partial(run_without, call, scenario))
        if any(finding.startswith(("race", "use after free")) for finding in take_findings()):
            return
    pytest.fail(f"No scenario needs this {call.method}. Delete it, or add a scenario to tests/gpu/scenarios.py.")
