"""Importing the library loads no heavy optional package."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest


def test_import_loads_no_optional_packages() -> None:
    # Compared with torch alone, which may import rich for its own reasons.
    code = "import sys, torch; before = set(sys.modules)\n"
    code += "import decent_opt, decent_opt.communication, decent_opt.topology, decent_opt.recipes.support.catalogue\n"
    code += "from decent_opt import *\n"
    code += "heavy = {'typer', 'rich', 'networkx', 'matplotlib', 'transformers', 'deepspeed'}\n"
    code += "print(sorted(heavy & (set(sys.modules) - before)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=100)
    assert done.stdout.strip() == "[]"


LAZY_IMPORT = """
import sys
import decent_opt

assert set(decent_opt.__all__) <= set(dir(decent_opt))
assert "torch" not in sys.modules
folders = {name.split(".")[1] for name in sys.modules if name.startswith("decent_opt.")}
assert {name for name in folders if not name.startswith("_")} <= {"errors", "integrations"}, folders

assert callable(decent_opt.optim.proximal)
assert decent_opt.optim.PDSGDM is decent_opt.PDSGDM
assert decent_opt.integrations.ddp.decentralize
"""


def test_names_and_submodules_are_imported_on_first_use() -> None:
    subprocess.run([sys.executable, "-c", LAZY_IMPORT], check=True, timeout=100)


def test_help_does_not_import_torch() -> None:
    code = "import sys; from decent_opt.cli import app\n"
    code += "for command in ([], ['run'], ['plan'], ['doctor']): app([*command, '--help'], standalone_mode=False)\n"
    code += "assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=100)


@pytest.mark.parametrize("options", [[], ["--config", "cpd"], ["--config", "sparse", "--compare"]])
def test_the_launcher_starts_its_command_without_importing_torch(options: list[str], tmp_path: Path) -> None:
    code = "import os, sys; from decent_opt.cli import app\n"
    code += "os.execvp = lambda *_: sys.exit(f\"torch: {'torch' in sys.modules}\")\n"
    code += f"app(['run', *{options}, '--', 'true'])"
    variables = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=variables, timeout=100)
    assert done.stderr.strip() == "torch: False"
