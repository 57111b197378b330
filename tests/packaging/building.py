"""Copy the working tree, and build a wheel from it without the network."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
BUILD_FILES = ("pyproject.toml", "setup.py", "MANIFEST.in", "LICENSE", "README.md", "CHANGELOG.md", "SECURITY.md")
LINKED_FOLDERS = ("integrations", "recipes")
# Added to the copy: new subpackages and data files must be packaged without a change to the configuration.
NEW_FILES = (
    "decent_opt/added/__init__.py",
    "integrations/_added/__init__.py",
    "integrations/_added/nested/__init__.py",
    "recipes/added/__init__.py",
    "recipes/added_data/two_nodes.yaml",
    "recipes/added_data/run.sh",
)
# With build isolation, pip would download setuptools.
OFFLINE = ("--no-deps", "--no-build-isolation", "--no-index", "--no-cache-dir", "--quiet")


def run(*command: object, cwd: Path, timeout: float = 200) -> str:
    """Run a command without the PYTHONPATH and the git settings of the caller, and return its output."""
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH" and not name.startswith("GIT_")}
    env["GIT_CONFIG_GLOBAL"] = os.devnull
    env["GIT_CONFIG_NOSYSTEM"] = "1"
    done = subprocess.run(list(map(str, command)), cwd=cwd, env=env, capture_output=True, text=True, timeout=timeout)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def write(file: Path, text: str = "") -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, "utf-8")


def copy_checkout(target: Path, *, symlinks: bool) -> Path:
    """Copy the files that a build reads. Without symlinks, write the text files that git creates in their place."""
    for name in ("decent_opt", *LINKED_FOLDERS):
        ignore = shutil.ignore_patterns("__pycache__", ".*", "*~")
        shutil.copytree(CHECKOUT / name, target / name, symlinks=True, ignore=ignore)
    for name in BUILD_FILES:
        shutil.copy(CHECKOUT / name, target)
    for name in NEW_FILES:
        write(target / name)
    for name in LINKED_FOLDERS:
        link = target / "decent_opt" / name
        link.unlink()
        if symlinks:
            link.symlink_to(f"../{name}")
        else:
            write(link, f"../{name}")
    return target


def build_wheel(source: Path, into: Path) -> Path:
    run(sys.executable, "-m", "pip", "wheel", *OFFLINE, "--wheel-dir", into, source, cwd=into)
    (wheel,) = into.glob("decent_opt-*.whl")
    return wheel
