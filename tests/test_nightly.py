"""The nightly's runner resumes and limits fake stages, and its real stages leave out no test file."""

from __future__ import annotations

import os
import runpy
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
STAGES = {"docs": "true", "long-1": "true", "long-2": "true"}
# This process leaves the stage's session and environment, as a rank may.
DETACH = "setsid env -i sleep 60 > /dev/null 2>&1 & echo $! > ../pid"

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    tree = tmp_path / "tree"
    subprocess.run(["git", "init", "-q", tree], check=True)
    (tree / ".gitignore").write_text(".checks\n", "utf-8")
    (tree / "code.py").touch()
    subprocess.run(["git", "add", "."], cwd=tree, check=True)
    return tree


def nightly(tree: Path, stages: dict[str, str], *words: str, limit: int = 60) -> tuple[int, list[str]]:
    """Return the runner's exit status, and the stages that it started."""
    stages = {name: f"echo started {name}; {command}" for name, command in stages.items()}
    code = f"import stages; stages.LIMIT = {limit}; stages.GRACE = 1; exit(stages.main({stages}, {str(tree)!r}))"
    done = subprocess.run(
        [sys.executable, "-c", code, *words], cwd=ROOT / ".ci", capture_output=True, text=True, timeout=40
    )
    assert "Traceback" not in done.stderr
    return done.returncode, [line.split()[1] for line in done.stdout.splitlines() if line.startswith("started")]


def test_continues_after_a_failure_and_repeats_only_that_stage(tree: Path) -> None:
    assert nightly(tree, STAGES | {"long-1": "false"}) == (1, list(STAGES))
    assert nightly(tree, STAGES) == (0, ["long-1"])
    assert nightly(tree, STAGES) == (0, [])


@pytest.mark.parametrize(
    ("change", "repeated"),
    [
        ("echo 1 > code.py", list(STAGES)),
        ("rm code.py", list(STAGES)),
        ("touch new.py", list(STAGES)),
        ("mkdir docs; touch README.md docs/site.py", ["docs"]),
        ("touch code.py; git rm --cached code.py", []),
    ],
)
def test_a_change_repeats_the_stages_that_depend_on_it(tree: Path, change: str, repeated: list[str]) -> None:
    nightly(tree, STAGES)
    subprocess.run(change, shell=True, cwd=tree, check=True)
    assert nightly(tree, STAGES) == (0, repeated)


def test_a_change_during_a_stage_records_neither_version(tree: Path) -> None:
    assert nightly(tree, {"long": "touch new.py"}) == (1, ["long"])
    (tree / "new.py").unlink()
    assert nightly(tree, {"long": "true"}) == (0, ["long"])


def test_stages_are_listed_selected_and_forced(tree: Path) -> None:
    assert nightly(tree, STAGES, "--list") == (0, [])
    assert nightly(tree, STAGES, "lon") == (2, [])
    assert nightly(tree, STAGES, "long-2") == (0, ["long-2"])
    assert nightly(tree, STAGES | {"long-2": "false"}, "--force", "long") == (1, ["long-1", "long-2"])


@pytest.mark.parametrize(
    ("ending", "status"), [("true", 0), ("trap '' INT; sleep 60", 1), ("kill $PPID; sleep 60", 143)]
)
def test_no_process_survives_a_pass_a_timeout_or_a_signal(tree: Path, ending: str, status: int) -> None:
    assert nightly(tree, {"long": f"{DETACH}; sleep 0.2; {ending}"}, limit=4) == (status, ["long"])
    assert not Path("/proc", (tree.parent / "pid").read_text("utf-8").strip()).exists()


def files_of(command: str) -> list[str]:
    """Return the test files that a make command would pass to pytest."""
    words = [*shlex.split(command), "--dry-run"]
    printed = subprocess.check_output(words, cwd=ROOT, env=os.environ | {"MAKEFLAGS": ""}, text=True)
    return [word for word in printed.split() if word.startswith("tests/") and word.endswith(".py")]


@pytest.mark.parametrize("target", ["test-long", "test-oldest", "test-newest"])
def test_the_stages_run_each_file_exactly_once(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / ".ci")
    commands = runpy.run_path(str(ROOT / ".ci" / "nightly.py"))["STAGES"].values()
    files = [file for command in commands if target in command for file in files_of(command)]
    assert files and sorted(files) == sorted(set(files_of(f"make {target}")))


def test_the_long_tests_include_every_file_except_the_programs_and_installations() -> None:
    expected = set(ROOT.glob("tests/**/test_*.py")) - {*ROOT.glob("tests/programs/*"), *ROOT.glob("tests/installs/*")}
    assert {ROOT / file for file in files_of("make test-long")} == expected
