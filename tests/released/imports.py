"""Find the public modules, and what a script imports from them."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]


@contextmanager
def horovod() -> Iterator[None]:
    """Modules that need Horovod can be imported inside the block, also where it is not built."""
    if find_spec("horovod"):
        yield
        return
    sys.modules.update({name: mock.MagicMock() for name in ("horovod", "horovod.torch")})
    try:
        yield
    finally:  # what was made of the mock goes with it
        for name in [name for name in sys.modules if "horovod" in name]:
            del sys.modules[name]


def public_modules() -> list[str]:
    """Return the modules that define `__all__`, except private ones and the command line, as docs/site.py does."""
    names = {"decent_opt.recipes.api"}
    for folder, package in (("decent_opt", "decent_opt"), ("integrations", "decent_opt.integrations")):
        for file in (ROOT / folder).rglob("*.py"):
            if "\n__all__" in file.read_text("utf-8"):
                parts = file.relative_to(ROOT / folder).with_suffix("").parts
                names.add(".".join([package, *parts]).removesuffix(".__init__"))
    return sorted(name for name in names if "._" not in name and name != "decent_opt.cli")


def imported_by(script: Path) -> Iterator[str]:
    """Yield what a script imports from decent_opt, as "module:name"."""
    for node in ast.walk(ast.parse(script.read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("decent_opt"):
            yield from (f"{node.module}:{alias.name}" for alias in node.names)
