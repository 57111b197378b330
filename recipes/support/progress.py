"""Progress bars that appear only in a terminal."""

from __future__ import annotations

import os
import sys
from typing import Any

from tqdm import tqdm


def progress_bar(*args: Any, disable: bool = False, **options: Any) -> tqdm[Any]:
    """Create a bar from tqdm's arguments, which is hidden unless stderr is a terminal."""
    return tqdm(*args, disable=disable or None, **options)


def hide_library_bars_in_pipes() -> None:
    """Turn off the bars that transformers and datasets draw while they load and save, unless stderr is a terminal."""
    if sys.stderr.isatty():
        return
    if "transformers" in sys.modules:
        sys.modules["transformers"].logging.disable_progress_bar()
    if hasattr(sys.modules.get("datasets"), "disable_progress_bar"):  # A project may have its own datasets.py.
        sys.modules["datasets"].disable_progress_bar()
    else:  # It is imported only for the data that need it.
        os.environ.setdefault("HF_DATASETS_DISABLE_PROGRESS_BARS", "1")
