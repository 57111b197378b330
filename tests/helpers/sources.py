"""Find the package's source files."""

from __future__ import annotations

import os
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2] / "decent_opt"


def sources() -> dict[str, Path]:
    """Map each dotted name below decent_opt ("" for its __init__) to its file, following symlinks."""
    found = {}
    for folder, _, files in os.walk(PACKAGE, followlinks=True):
        for file in files:
            path = Path(folder, file)
            if path.suffix == ".py":
                parts = path.relative_to(PACKAGE).with_suffix("").parts
                found[".".join(p for p in parts if p != "__init__")] = path
    return found
