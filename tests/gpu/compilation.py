"""Compile Triton kernels in a new interpreter, since this one may have imported Triton in its interpreter mode."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

SECONDS_PER_ARGUMENT = 280


def compile_variants(module: str, *arguments: str) -> list[dict[str, Any]]:
    """Run a compilation script of this folder, and return its description of each compiled variant.

    Triton's own cache (`~/.triton` or `TRITON_CACHE_DIR`) keeps the results between runs. Its key covers the source of
    a kernel and of the functions that it calls, the specialization, the target and the compiler.
    """
    done = subprocess.run(
        [sys.executable, "-m", f"tests.gpu.{module}", *arguments],
        env={**os.environ, "TRITON_INTERPRET": "0"},
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=SECONDS_PER_ARGUMENT * max(1, len(arguments)),
    )
    assert done.returncode == 0, done.stderr[-2000:]
    return [json.loads(line) for line in done.stdout.splitlines()]
