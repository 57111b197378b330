"""Which cases stay in CI."""

from collections import Counter
from unittest import mock

from tests.helpers.budget import mark_nightly_cases, select, slowest


def test_each_function_keeps_a_case_and_a_file_varies_its_parameters():
    seconds = {f"a.py::{name}[{engine}]": cost for name in "fg" for engine, cost in {"x": 1, "y": 1.5, "z": 9}.items()}
    seconds |= {
        "a.py::f[error]": 0.01,
        "a.py::alone": 50,
        "tests/released/b.py::f[1]": 9,
        "tests/released/b.py::f[2]": 9,
    }
    assert seconds.keys() - select(seconds) == {"a.py::f[y]", "a.py::f[z]", "a.py::g[x]", "a.py::g[z]"}


def test_an_outdated_list_cannot_take_a_functions_last_case():
    names = ["f[1]", "f[2]", "g[1]", "g[new]"]
    items = [mock.Mock(nodeid=name, get_closest_marker=lambda _: None) for name in names]
    mark_nightly_cases(items, set(names[:3]))
    assert [item.nodeid for item in items if item.add_marker.called] == ["f[2]", "g[1]"]


def test_slow_functions_and_files_with_slow_fixtures_leave_as_a_whole():
    seconds = {"a.py::f[1]": 9, "a.py::g": 1, "b.py::f": 9, "b.py::g": 8, "c.py::f": 0.1}
    seconds |= {"tests/released/d.py::f": 9, "tests/released/d.py::g": 1}
    assert slowest(seconds, Counter({"c.py": 99})) == {"a.py::f", "b.py::f", "c.py"}


def test_a_listed_function_or_file_loses_all_of_its_cases():
    names = ["a.py::f[1]", "a.py::f[2]", "a.py::g", "b.py::f"]
    items = [mock.Mock(nodeid=name, get_closest_marker=lambda _: None) for name in names]
    mark_nightly_cases(items, {"a.py::f", "b.py"})
    assert [item.nodeid for item in items if not item.add_marker.called] == ["a.py::g"]
