"""The bare package and each extra alone run their page's example. tests/installs repeats this with real installations.

Each environment links only the declared dependencies from the current one. Blocking imports would not be enough,
because frameworks also read the metadata of other packages.
"""

import sys
import venv
import zipfile
from importlib.metadata import Distribution, distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.packaging.building import build_wheel, copy_checkout
from tests.packaging.extras import EXAMPLES, Shell, dpo_with_lora

FOR_DEVELOPERS = {"test", "lint", "docs", "dev"}


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    folder = tmp_path_factory.mktemp("package")
    with zipfile.ZipFile(build_wheel(copy_checkout(folder / "source", symlinks=True), folder)) as wheel:
        wheel.extractall(folder / "unpacked")
    return Distribution.at(next(folder.glob("unpacked/*.dist-info")))


def with_dependencies(package, extra):
    """Return the distributions that pip would install for one extra of a package."""
    found = {}
    pending = [(package, extra)]
    while pending:
        current, extra = pending.pop()
        if (current.name, extra) not in found:
            found[current.name, extra] = current
            for needed in map(Requirement, current.requires or ()):
                if needed.marker is None or needed.marker.evaluate({"extra": extra}):
                    pending += [(distribution(needed.name), name) for name in needed.extras or [""]]
    return {name: current for (name, _), current in found.items()}.values()


def shell_with(package, extra, folder):
    environment = folder / "venv"
    venv.create(environment, symlinks=True)
    (site_packages,) = environment.glob("lib/python*/site-packages")
    for installed in with_dependencies(package, extra):
        paths = [line.partition(",")[0] for line in installed.read_text("RECORD").splitlines()]
        for name in {path.partition("/")[0] for path in paths} - {"..", "__pycache__"}:
            if not (site_packages / name).exists():  # A namespace package belongs to several.
                (site_packages / name).symlink_to(installed.locate_file(name))
        for script in installed.entry_points.select(group="console_scripts"):
            code = f"import importlib, sys\nsys.exit(importlib.import_module({script.module!r}).{script.attr}())\n"
            file = environment / "bin" / script.name
            file.write_text(f"#!{environment}/bin/python\n{code}", "utf-8")
            file.chmod(0o755)
        if installed.name == "ninja":  # a binary
            (environment / "bin/ninja").symlink_to(Path(sys.executable).with_name("ninja"))
    (folder / "job").mkdir()
    return Shell(environment, folder / "job")


def test_every_extra_has_an_example(package):
    assert set(package.metadata.get_all("Provides-Extra")) - FOR_DEVELOPERS == EXAMPLES.keys() - {"bare"}


@pytest.mark.parametrize("extra", EXAMPLES)
def test_an_extra_alone_runs_its_example(extra, package, tmp_path):
    shell = shell_with(package, extra, tmp_path)
    visible = shell("python -c 'import importlib.metadata as m; print(*(d.name for d in m.distributions()))'").split()
    assert "pytest" not in visible
    assert ("deepspeed" in visible) == (extra == "deepspeed")
    EXAMPLES[extra](shell)


@pytest.mark.long
def test_the_recipes_extra_alone_trains_dpo_with_lora(package, tmp_path):
    dpo_with_lora(shell_with(package, "recipes", tmp_path))


def test_the_doctor_reports_integrations_that_raise_or_crash(package, tmp_path):
    shell = shell_with(package, "accelerate", tmp_path)
    (site_packages,) = shell.environment.glob("lib/python*/site-packages")
    for name, code in {"deepspeed": "raise OSError('no nvcc')", "horovod": "import os; os._exit(7)"}.items():
        (site_packages / f"{name}.py").write_text(code, "utf-8")
        (site_packages / f"{name}-1.0.dist-info").mkdir()
        (site_packages / f"{name}-1.0.dist-info/METADATA").write_text(f"Name: {name}\nVersion: 1.0\n", "utf-8")
    printed = shell("! decent-opt doctor")
    assert "cannot be imported with deepspeed 1.0: OSError: no nvcc" in printed
    assert "cannot be imported with horovod 1.0: Python exited with status 7" in printed
    assert "imports with accelerate" in printed and "transformers is not installed" in printed
    assert "All checks passed" not in printed
