"""The oldest versions that are promised are those that `make test-oldest` installs and `decent-opt doctor` asks for."""

from __future__ import annotations

import re
from pathlib import Path

from decent_opt.cli.doctor.host_checks import REQUIRED

ROOT = Path(__file__).resolve().parents[2]


def test_lower_bounds_are_the_same_everywhere() -> None:
    bounds = set(re.findall(r'"([a-z-]+)>=([0-9.]+)"', (ROOT / "pyproject.toml").read_text("utf-8")))
    promised = dict(bounds)
    assert len(promised) == len(bounds), "a package has two lower bounds"
    tested = dict(re.findall(r"^([a-z-]+)==([0-9.]+)$", (ROOT / "constraints-oldest.txt").read_text("utf-8"), re.M))
    assert promised.keys() == tested.keys()
    for name, lowest in promised.items():
        assert f"{tested[name]}.".startswith(f"{lowest}."), name
    for name, release in REQUIRED.items():  # The doctor compares only the major and minor version.
        assert tuple(map(int, promised[name].split(".")[:2])) == release, name
