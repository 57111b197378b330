"""A missing optional package raises an error with the command that installs it."""

from __future__ import annotations

import importlib.util

import pytest

from decent_opt import _extras


@pytest.mark.parametrize(
    ("importer", "sentence"),
    [
        ("decent_opt.integrations.x", r"x needs no_such_package; run `pip install 'decent-opt\[monitoring\]'`"),
        ("decent_opt.recipes.x", r"x needs no_such_package; run `pip install 'decent-opt\[recipes\]'`"),
        ("somebody.else", "No module named 'no_such_package'"),
    ],
)
def test_error_names_install_command(importer: str, sentence: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(_extras._EXTRAS, "no_such_package", "monitoring")
    with pytest.raises(ModuleNotFoundError, match=sentence):
        exec("import no_such_package", {"__name__": importer})


def test_availability_check_does_not_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(_extras._EXTRAS, "no_such_package", "monitoring")
    asked = {"__name__": "decent_opt.x", "find_spec": importlib.util.find_spec}
    assert eval("find_spec('no_such_package')", asked) is None
