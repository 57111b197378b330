"""The file in which a job's processes record their activity for the launcher. See `monitoring/activity.py`."""

from __future__ import annotations

import os
import tempfile

MARKER = "PYTHON_DECENT_OPT_MARKER"  # The variable that holds the file's path.


def create_marker() -> str:
    """Create the marker file, name it in the environment, and return its path."""
    descriptor, path = tempfile.mkstemp(prefix="decent-opt-")
    os.close(descriptor)
    os.environ[MARKER] = path
    return path
