"""The script that builds and installs Horovod, with stand-ins for Python and the tools: what it calls and says.

The real build takes minutes; `make horovod` does it, and `make test-horovod` uses what it has built.
"""

from __future__ import annotations

import importlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "recipes" / "horovod_install.sh"
NEEDED = ("bash", "dirname", "mktemp", "mkdir", "mv", "rm", "chmod", "nproc", "printf", "cat")
TOOLS = ("g++", "cmake", "make")

# Notes its arguments; says the torch version that it is asked for; `pip wheel` leaves a wheel where it is told to.
PYTHON = """#!/usr/bin/env bash
echo "$@" >> "$CALLS"
case "$*" in
    "-c import sys, torch"*) [ -n "$TORCH" ] && echo "torch-$TORCH-py3.15" ;;
    *Python.h*) [ -z "$WITHOUT_HEADERS" ] ;;
    *"pip wheel"*)
        while [ "$1" != -w ]; do shift; done
        "$CXX" first -std=c++14 >> "$CALLS"
        "$HOROVOD_CMAKE" source -DX=1 >> "$CALLS"
        "$HOROVOD_CMAKE" --build . >> "$CALLS"
        echo wheel > "$2/horovod-0.28.1-cp315-cp315-linux_x86_64.whl" ;;
esac
"""


@pytest.fixture
def desk(tmp_path: Path) -> Path:
    """A folder with all that the script may call."""
    (tmp_path / "bin").mkdir()
    for tool in NEEDED:
        (tmp_path / "bin" / tool).symlink_to(str(shutil.which(tool)))
    for tool in TOOLS:
        place(tmp_path, tool, f'#!/bin/sh\necho {tool} "$@"\n')
    place(tmp_path, "python", PYTHON)
    return tmp_path


def place(desk: Path, name: str, text: str) -> None:
    file = desk / "bin" / name
    file.write_text(text, "utf-8")
    file.chmod(0o755)


def install(
    desk: Path, torch: str = "9.9.0", python: str = "python", flags: tuple[str, ...] = (), **variables: str
) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Run the script; its outcome, and the calls of Python."""
    calls = desk / "calls"
    calls.write_text("", "utf-8")
    places = {"PATH": str(desk / "bin"), "CALLS": str(calls), "DECENT_OPT_WHEELS": str(desk / "wheels")}
    command = [str(shutil.which("bash")), str(SCRIPT), *flags, python, "-c", "pins.txt"]
    done = subprocess.run(
        command, env={**places, "TORCH": torch, **variables}, cwd=desk, capture_output=True, text=True, timeout=60
    )
    return done, calls.read_text("utf-8").splitlines()


def test_the_wheel_is_built_once_for_each_torch(desk: Path) -> None:
    done, calls = install(desk)
    assert done.returncode == 0, done.stderr
    assert "horovod 0.28.1 for torch-9.9.0-py3.15 is installed" in done.stdout
    assert [call for call in calls if "pip wheel" in call]
    assert "g++ first -std=c++14 -std=c++20 -g0 -w" in calls
    assert "cmake source -DX=1 -DCMAKE_UNITY_BUILD=ON -DCMAKE_UNITY_BUILD_BATCH_SIZE=4" in calls
    assert "cmake --build ." in calls
    assert any("pip install --quiet -c pins.txt setuptools" in call for call in calls)
    wheel = desk / "wheels" / "torch-9.9.0-py3.15" / "horovod-0.28.1-cp315-cp315-linux_x86_64.whl"
    assert wheel.exists()

    shutil.rmtree(desk / "bin")  # the second time no compiler is needed
    (desk / "bin").mkdir()
    for tool in NEEDED:
        (desk / "bin" / tool).symlink_to(str(shutil.which(tool)))
    place(desk, "python", PYTHON)
    done, calls = install(desk)
    assert done.returncode == 0, done.stderr
    assert not [call for call in calls if "pip wheel" in call]
    assert any(call.endswith(str(wheel)) for call in calls)

    done, _ = install(desk, torch="9.9.1")  # of which there is no wheel yet
    assert done.returncode == 1
    assert "compiler g++ is missing" in done.stderr


def test_can_build_first_and_install_later(desk: Path) -> None:
    done, calls = install(desk, flags=("--build",))
    assert done.returncode == 0, done.stderr
    assert "pip wheel" in calls[-4]  # behind it are the calls of the compiler and of cmake
    assert "installed" not in done.stdout
    done, calls = install(desk)
    assert "is installed" in done.stdout
    assert not [call for call in calls if "pip wheel" in call]


def test_a_wheel_for_cpus_is_not_reused_for_gpus(desk: Path) -> None:
    done, calls = install(desk, flags=("--cpu",))
    assert "for torch-9.9.0-py3.15-cpu is installed" in done.stdout
    assert any(call.startswith("cmake source") and "-DPYTHON_EXECUTABLE=" in call for call in calls)
    _, calls = install(desk)
    assert any(call.startswith("cmake source") and "-DPYTHON_EXECUTABLE=" not in call for call in calls)


@pytest.mark.parametrize("tool", TOOLS)
def test_a_missing_tool_is_named_before_anything_is_installed(desk: Path, tool: str) -> None:
    (desk / "bin" / tool).unlink()
    done, calls = install(desk)
    assert done.returncode == 1
    assert f"{tool} is missing" in done.stderr
    assert len(calls) == 1  # the question for the version


def test_missing_headers_of_python_are_named_before_anything_is_installed(desk: Path) -> None:
    done, calls = install(desk, WITHOUT_HEADERS="1")
    assert done.returncode == 1
    assert "the header Python.h of python is missing (on Debian: apt-get install python3-dev)" in done.stderr
    assert not [call for call in calls if "pip" in call]


def test_missing_torch_is_reported(desk: Path) -> None:
    done, _ = install(desk, torch="")
    assert done.returncode == 1
    assert "python cannot import torch" in done.stderr


def test_python_may_be_given_by_a_relative_path(desk: Path) -> None:
    done, calls = install(desk, python="bin/python")
    assert done.returncode == 0, done.stderr
    assert "gloo_built" in calls[-1]


def test_another_compiler_can_be_chosen(desk: Path) -> None:
    (desk / "bin" / "g++").rename(desk / "bin" / "clang++")
    assert install(desk, CXX="clang++")[0].returncode == 0


def test_missing_horovod_gives_install_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ["horovod", *(name for name in sys.modules if name.startswith("horovod."))]:
        monkeypatch.setitem(sys.modules, name, None)  # so that importing it fails
    for name in [name for name in sys.modules if name.startswith("decent_opt.integrations") and "horovod" in name]:
        monkeypatch.delitem(sys.modules, name)
    with pytest.raises(ImportError, match="needs Horovod, built for the installed torch: run `make horovod`"):
        importlib.import_module("decent_opt.integrations.horovod")
