"""Nothing in the suite imports a test module. Shared code belongs in helper modules."""

from __future__ import annotations

import ast
from pathlib import Path

TESTS = Path(__file__).parent


def imported_names(path: Path) -> set[str]:
    """Return every component of the dotted names that a file imports, including inside functions."""
    names = []
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names += [alias.name for alias in node.names]
        if isinstance(node, ast.ImportFrom) and node.module:
            names.append(node.module)
    return {part for name in names for part in name.split(".")}


def test_no_test_module_is_imported() -> None:
    test_modules = {path.stem for path in TESTS.rglob("test_*.py")}
    violations = [
        f"{path.relative_to(TESTS)} imports {name}"
        for path in sorted(TESTS.rglob("*.py"))
        for name in sorted(imported_names(path) & test_modules)
    ]
    assert not violations, "Move the shared code into a helper module."
