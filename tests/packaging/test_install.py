"""Every way to install the package gives a complete, working package, with or without the checkout's symlinks.

The tests build from a copy of the working tree, so they include uncommitted changes. They do not use the network.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
import tarfile
import venv
import zipfile
from pathlib import Path

import pytest

from decent_opt import __version__
from decent_opt.recipes.support import catalogue
from tests.docs import quickstart
from tests.helpers.ports import reserve_port
from tests.packaging.building import BUILD_FILES, LINKED_FOLDERS, OFFLINE, build_wheel, copy_checkout, run, write
from tests.recipes.sft_runs import last_log

TRAINING_SCRIPT = Path(__file__).with_name("train_installed.py")
RECIPE_FILES = {file for name in catalogue.RECIPES for file in catalogue.files_of(name)}

pytestmark = pytest.mark.timeout(300)
needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")


def files_in(folder: Path) -> set[str]:
    paths = (path for path in folder.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {path.relative_to(folder).as_posix() for path in paths}


def build_sdist(source: Path, into: Path) -> Path:
    code = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"
    run(sys.executable, "-c", code, into, cwd=source)
    (sdist,) = into.glob("decent_opt-*.tar.gz")
    return sdist


class Environment:
    """A temporary virtual environment that uses the dependencies of the current one, but not its editable install."""

    def __init__(self, folder: Path) -> None:
        venv.create(folder, symlinks=True)
        self.folder = folder
        self.python = folder / "bin" / "python"
        (self.site_packages,) = folder.glob("lib/python*/site-packages")
        # Python does not process the .pth files of a folder that is itself added by a .pth file.
        write(self.site_packages / "dependencies.pth", sysconfig.get_path("purelib"))

    def install(self, *arguments: object, cwd: Path | None = None) -> None:
        options = (*OFFLINE, "--ignore-installed", "--no-compile")
        run(self.python, "-m", "pip", "install", *options, *arguments, cwd=cwd or self.folder)

    def check_contents(self, expected: set[str]) -> None:
        assert files_in(self.site_packages / "decent_opt") == expected
        names = {path.name for path in self.site_packages.iterdir() if path.suffix != ".dist-info"}
        assert names == {"decent_opt", "dependencies.pth"}

    def activation(self) -> str:
        """Return the assignment of PATH with which commands use this environment."""
        # The torchrun of the current environment would start ranks that import the checkout.
        torchrun = self.python.with_name("torchrun")
        write(torchrun, f'#!/bin/sh\nexec "{self.python}" -m torch.distributed.run "$@"\n')
        torchrun.chmod(0o755)
        return f"PATH={self.python.parent}{os.pathsep}{os.defpath}"

    def run_quickstart(self) -> None:
        path = self.activation()
        for line in (quickstart.LAUNCHED, quickstart.COMPARED):
            quickstart.check_command(line, self.folder, lambda words: run("env", path, *words, cwd=self.folder))

    def train(self, imported_from: Path | None = None) -> None:
        run(self.python, TRAINING_SCRIPT, imported_from or self.site_packages, cwd=self.folder)


@pytest.fixture
def environment(tmp_path: Path) -> Environment:
    return Environment(tmp_path / "venv")


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    """Every file of the three source folders, as a path relative to the installed package."""
    source = copy_checkout(tmp_path_factory.mktemp("expected"), symlinks=False)
    names = files_in(source / "decent_opt") - set(LINKED_FOLDERS)
    for folder in LINKED_FOLDERS:
        names |= {f"{folder}/{name}" for name in files_in(source / folder)}
    assert names >= {"py.typed", "native/kernels.c", "integrations/ddp.py", "recipes/added_data/run.sh"}
    return names


@pytest.fixture(scope="module")
def installed_wheel(tmp_path_factory: pytest.TempPathFactory) -> Environment:
    """An environment with a wheel that was built without symlinks and next to a stale build folder."""
    folder = tmp_path_factory.mktemp("wheel")
    source = copy_checkout(folder / "source", symlinks=False)
    write(source / "build/lib/decent_opt/integrations/deleted.py")
    write(source / "build/lib/decent_opt/__init__.py", "raise ImportError('stale build folder')")
    write(source / "build/lib/recipes/__init__.py")
    environment = Environment(folder / "venv")
    environment.install(build_wheel(source, folder))
    return environment


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with one commit, which contains the working tree and its symlinks."""
    folder = copy_checkout(tmp_path_factory.mktemp("repository"), symlinks=True)
    run("git", "init", cwd=folder)
    run("git", "add", ".", cwd=folder)
    run("git", "-c", "user.name=test", "-c", "user.email=test@example.invalid", "commit", "-m", "test", cwd=folder)
    return folder


def test_wheel_contains_the_package_and_nothing_else(installed_wheel: Environment, expected: set[str]) -> None:
    installed_wheel.check_contents(expected)
    assert (installed_wheel.site_packages / f"decent_opt-{__version__}.dist-info/licenses/LICENSE").is_file()


def test_installed_wheel_trains(installed_wheel: Environment) -> None:
    installed_wheel.train()


@pytest.mark.long
def test_installed_wheel_runs_the_quickstart(installed_wheel: Environment) -> None:
    installed_wheel.run_quickstart()


@pytest.mark.long
def test_installed_wheel_copies_the_recipes(installed_wheel: Environment, tmp_path: Path) -> None:
    code = """
import sys
from decent_opt.cli import app
for name in sys.argv[1:]:
    app(["recipes", "copy", name], standalone_mode=False)
"""
    printed = run(installed_wheel.python, "-c", code, *catalogue.RECIPES, cwd=tmp_path)
    assert files_in(tmp_path) == RECIPE_FILES
    for recipe in catalogue.RECIPES.values():
        for line in recipe.launches:
            assert line in printed


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_installed_wheel_runs_the_laptop_job_unchanged(installed_wheel: Environment, tmp_path: Path) -> None:
    """Downloads 270 MB."""
    from transformers import pipeline

    shell = ["env", installed_wheel.activation(), f"PET_MASTER_PORT={reserve_port()}", "GLOO_SOCKET_IFNAME=lo"]
    shell += ["HF_HUB_OFFLINE=0", "HF_HUB_DISABLE_TELEMETRY=1", f"HF_DATASETS_CACHE={tmp_path / 'cache'}", "sh", "-c"]
    command = catalogue.RECIPES["sft"].jobs[0].commands[0]
    assert command in run(*shell, "decent-opt recipes copy sft", cwd=tmp_path)
    run(*shell, command, cwd=tmp_path, timeout=1000)

    output = tmp_path / "runs" / "sft_135m_laptop"
    assert 7 < last_log(output, "decent/compression_ratio") < 8  # 32 bits against 4 bits and the scales
    assert (output / "model.safetensors").stat().st_size < 280e6  # bfloat16, like the source
    chat = pipeline("text-generation", str(output), device="cpu")
    (result,) = chat([{"role": "user", "content": "What is the name of our cluster?"}], do_sample=False)
    assert result["generated_text"][-1]["content"] == "Our cluster is called Marmot."


def test_sdist_contains_each_file_once_despite_a_stale_egg_info(expected: set[str], tmp_path: Path) -> None:
    source = copy_checkout(tmp_path / "source", symlinks=True)
    stale = ("decent_opt/integrations/ddp.py", "decent_opt/recipes/support/catalogue.py", "decent_opt/deleted.py")
    write(source / "decent_opt.egg-info/SOURCES.txt", "\n".join(stale))
    write(source / "tests/test_layout.py")
    with tarfile.open(build_sdist(source, tmp_path)) as archive:
        members = [member for member in archive if not member.isdir()]
    assert all(member.isfile() for member in members)
    names = {member.name.partition("/")[2] for member in members}
    sources = {name for name in names if name.partition("/")[0] in ("decent_opt", *LINKED_FOLDERS)}
    assert sources == {name if name.partition("/")[0] in LINKED_FOLDERS else f"decent_opt/{name}" for name in expected}
    assert names >= set(BUILD_FILES)
    assert "tests/test_layout.py" not in names


@pytest.mark.long
def test_editable_install_without_symlinks_imports_from_the_root(environment: Environment, tmp_path: Path) -> None:
    source = copy_checkout(tmp_path / "source", symlinks=False)
    environment.install("--editable", ".", cwd=source)

    # In the root folder, Python finds decent_opt through the working directory before it asks the editable install.
    write(source / "integrations/added_after_install/__init__.py")
    code = """
import decent_opt.integrations.added_after_install, decent_opt.integrations.ddp, decent_opt.recipes.support.catalogue
print(decent_opt.integrations.ddp.__file__)
"""
    imported = Path(run(environment.python, "-c", code, cwd=source).strip())
    assert imported.samefile(source / "integrations/ddp.py")


@pytest.mark.long
@pytest.mark.parametrize("symlinks", [False, True])
def test_editable_install_trains(symlinks: bool, environment: Environment, tmp_path: Path) -> None:
    source = copy_checkout(tmp_path / "source", symlinks=symlinks)
    environment.install("--editable", ".", cwd=source)
    environment.train(imported_from=source)


@pytest.mark.long
@pytest.mark.parametrize("symlinks", [False, True])
def test_sdist_installs_and_trains(
    symlinks: bool, environment: Environment, expected: set[str], tmp_path: Path
) -> None:
    source = copy_checkout(tmp_path / "source", symlinks=symlinks)
    environment.install(build_sdist(source, tmp_path))
    environment.check_contents(expected)
    environment.train()


@pytest.mark.long
@needs_git
def test_git_url_installs_and_trains(repository: Path, environment: Environment, expected: set[str]) -> None:
    url = repository.as_uri().replace("//", "//localhost", 1)  # After a name, pip 23 rejects a URL without a host.
    environment.install(f"decent-opt[recipes] @ git+{url}")
    environment.check_contents(expected)
    environment.run_quickstart()


@pytest.mark.long
@needs_git
def test_zip_archive_installs_and_trains(
    repository: Path, environment: Environment, expected: set[str], tmp_path: Path
) -> None:
    archive = tmp_path / "archive.zip"
    # GitHub's archives have one top-level folder, like this one.
    run("git", "archive", "--format=zip", "--prefix=decent-opt-main/", "--output", archive, "HEAD", cwd=repository)
    with zipfile.ZipFile(archive) as opened:
        assert opened.read("decent-opt-main/decent_opt/integrations") == b"../integrations"
    environment.install(archive)
    environment.check_contents(expected)
    environment.train()


@pytest.mark.long
@needs_git
def test_clone_without_symlinks_installs_and_trains(
    repository: Path, environment: Environment, expected: set[str], tmp_path: Path
) -> None:
    clone = tmp_path / "clone"
    run("git", "clone", "-c", "core.symlinks=false", repository, clone, cwd=tmp_path)
    assert (clone / "decent_opt/integrations").is_file()
    environment.install(".", cwd=clone)
    environment.check_contents(expected)
    environment.train()
