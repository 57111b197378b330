"""Importing the library loads no heavy optional package."""

from __future__ import annotations

import subprocess
import sys


def test_import_loads_no_optional_packages() -> None:
    # Compared with torch alone, which may import rich for its own reasons.
    code = "import sys, torch; before = set(sys.modules)\n"
    code += "import decent_opt, decent_opt.communication, decent_opt.topology, decent_opt.recipes.catalogue\n"
    code += "heavy = {'typer', 'rich', 'networkx', 'matplotlib', 'transformers', 'deepspeed'}\n"
    code += "print(sorted(heavy & (set(sys.modules) - before)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=100)
    assert done.stdout.strip() == "[]"
