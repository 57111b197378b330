"""The oldest versions that are promised are those that `make test-oldest` installs and `decent-opt doctor` asks for."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from decent_opt.cli.doctor import host_checks
from decent_opt.cli.doctor.host_checks import REQUIRED

ROOT = Path(__file__).resolve().parents[2]


def test_lower_bounds_are_the_same_everywhere() -> None:
    bounds = set(re.findall(r'"([a-z-]+)>=([0-9.]+)(?:a0)?"', (ROOT / "pyproject.toml").read_text("utf-8")))
    promised = dict(bounds)
    assert len(promised) == len(bounds), "a package has two lower bounds"
    tested = dict(re.findall(r"^([a-z-]+)==([0-9.]+)$", (ROOT / "constraints-oldest.txt").read_text("utf-8"), re.M))
    assert promised.keys() == tested.keys()
    for name, lowest in promised.items():
        assert f"{tested[name]}.".startswith(f"{lowest}."), name
    for name, release in REQUIRED.items():  # The doctor compares only the major and minor version.
        assert tuple(map(int, promised[name].split(".")[:2])) == release, name


def dependencies() -> dict[str, Requirement]:
    (listed,) = re.findall(r"^dependencies = \[(.*?)\]", (ROOT / "pyproject.toml").read_text("utf-8"), re.M | re.S)
    return {requirement.name: requirement for requirement in map(Requirement, re.findall(r'"(.+?)"', listed))}


@pytest.mark.parametrize(
    "version", ["2.7.1", "2.8.0a0+5228986c39.nv25.05", "2.8.0+cu128", "2.9.0a0+145a3a7bda.nv25.10", "2.10.0a0+b558c98"]
)
def test_pip_and_the_doctor_accept_the_torch_of_common_images(monkeypatch: pytest.MonkeyPatch, version: str) -> None:
    is_supported = version != "2.7.1"
    # pip considers a pre-release if it is already installed.
    assert dependencies()["torch"].specifier.contains(version, prereleases=True) == is_supported
    monkeypatch.setattr(host_checks, "installed_version", {"torch": version}.get)
    (finding,) = (finding for finding in host_checks.packages() if finding.name == "torch")
    assert (finding.problem is None) == is_supported


def test_the_manual_lists_what_an_install_without_dependencies_needs() -> None:
    others = " ".join(name for name in dependencies() if name != "torch")
    assert f"pip install --no-deps .\npip install {others}  " in (ROOT / "docs/multi-node.md").read_text("utf-8")
