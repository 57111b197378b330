"""The public API is what docs/support.md states, and the manual teaches nothing else."""

from __future__ import annotations

import inspect
import re
from importlib import import_module
from pathlib import Path

from decent_opt import DecentConfig, __version__
from decent_opt.recipes.support.catalogue import RECIPES
from tests.docs.blocks import MANUAL, REFERENCES
from tests.released.imports import horovod, imported_by, public_modules

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def exported() -> dict[str, object]:
    """Return every public object under its dotted name."""
    with horovod():
        modules = [import_module(name) for name in public_modules()]
        return {f"{module.__name__}.{name}": getattr(module, name) for module in modules for name in module.__all__}


def test_stated_modules_are_those_that_define_all() -> None:
    section = (ROOT / "docs/support.md").read_text("utf-8").partition("\n## Public API\n")[2].partition("\n## ")[0]
    stated = {"decent_opt"}
    for package, modules in re.findall(r"^\* In `([\w.]+)`: (.*)$", section, re.MULTILINE):
        stated |= {f"{package}.{module}" for module in re.findall(r"`(\w+)`", modules)}
    assert stated == set(public_modules())


def test_public_classes_and_functions_have_docstrings() -> None:
    defined = {name: thing for name, thing in exported().items() if inspect.isclass(thing) or inspect.isfunction(thing)}
    assert [name for name, thing in defined.items() if not thing.__doc__] == []


def test_manual_uses_only_public_names() -> None:
    text = "\n".join(page.read_text("utf-8") for page in (*MANUAL, *REFERENCES))
    text = re.sub(r"-m decent_opt[\w.]+", "", text)  # commands
    used = set(re.findall(r"\bdecent_opt(?:\.\w+)+", text))
    for module, names in re.findall(r"from (decent_opt[\w.]*) import (\w+(?:, \w+)*)", text):
        used |= {f"{module}.{name}" for name in names.split(", ")}
    # Commands, a package, a file name and paths in DeepSpeed's JSON look like Python names.
    others = {
        f"decent_opt.{name}" for name in ("run", "probe", "integrations", "recipes", "json", *DecentConfig.model_fields)
    }
    assert used - others - set(public_modules()) - exported().keys() == set()


def test_current_version_is_in_the_changelog() -> None:
    versions = re.findall(r"^## (\d.*)$", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
    assert versions[0] == __version__


def test_recipes_import_only_public_names_and_use_all_of_their_api() -> None:
    used = {path.replace(":", ".") for name in RECIPES for path in imported_by(ROOT / f"recipes/{name}.py")}
    public = exported().keys()
    assert used - public == set()
    lines = re.findall(r"^decent_opt\.recipes\.api (.*)$", (HERE / "manual.txt").read_text("utf-8"), re.MULTILINE)
    released = {f"decent_opt.recipes.api{member}" for line in lines for member in line.split()}
    assert {name for name in public if ".recipes." in name} - used - released == set()
