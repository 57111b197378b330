"""Which cases stay in CI."""

from unittest import mock

from tests.helpers.budget import mark_nightly_cases, select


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
