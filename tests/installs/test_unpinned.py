"""The manual's install commands work on the oldest and the newest Python, with whatever versions pip selects today."""

import os
import shutil

import pytest

from tests.packaging.building import copy_checkout, run
from tests.packaging.extras import EXAMPLES, Shell, command, dpo_with_lora

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PYTHONS = {"oldest": "python=3.12", "newest": "python"}


def install(folder, what):
    line = command("quickstart.md", f"pip install {what}")
    run("sh", "-c", f". ../venv/bin/activate && PIP_COMPILE=0 {line}", cwd=folder / "source", timeout=1200)


@pytest.fixture(scope="module", params=PYTHONS)
def folder(request, tmp_path_factory):
    """A folder with the source, and with an environment `bare` that each test copies, to install torch only once."""
    conda = shutil.which("micromamba") or shutil.which("conda")
    assert conda, "These tests need micromamba or conda to install Python."
    folder = tmp_path_factory.mktemp(request.param)
    try:
        channel = ("--override-channels", "-c", "conda-forge")
        run(conda, "create", "-y", "-p", folder / "python", *channel, PYTHONS[request.param], cwd=folder, timeout=600)
        run(folder / "python/bin/python", "-m", "venv", "venv", cwd=folder)
        copy_checkout(folder / "source", symlinks=True)
        install(folder, ".")
        (folder / "venv").rename(folder / "bare")
        yield folder
    finally:
        shutil.rmtree(folder)


@pytest.mark.parametrize("extra", EXAMPLES)
def test_an_extra_installs_and_runs_its_example(extra, folder, tmp_path):
    shutil.rmtree(folder / "venv", ignore_errors=True)
    shutil.copytree(folder / "bare", folder / "venv", symlinks=True, copy_function=os.link)
    if extra != "bare":
        install(folder, f"'.[{extra}]'")
    shell = Shell(folder / "venv", tmp_path)
    print(shell("decent-opt doctor"))  # It lists the versions.
    EXAMPLES[extra](shell)
    if extra == "recipes":
        dpo_with_lora(shell)
