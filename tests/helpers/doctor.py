"""Read the report of `decent-opt doctor --gpu`."""

from __future__ import annotations

import re


def results_in(output: str) -> dict[str, tuple[str, str]]:
    """Map the name of each check in a report to its status and its finding."""
    rows = re.findall(r"^(ok|FAILED|skip) +(.*?) +\d+\.\d s  (.*)$", output, re.MULTILINE)
    return {name: (status, found) for status, name, found in rows}
