"""Progress bars that redraw only in a terminal. A pipe or a log file gets an occasional line instead."""

from __future__ import annotations

import io
import os
import sys
import time
from typing import Any

from tqdm import tqdm

LOG_SECONDS = 30.0


def progress_bar(*args: Any, **options: Any) -> tqdm[Any]:
    """Create a bar on stderr from tqdm's arguments."""
    if not sys.stderr.isatty():
        # At any other position, tqdm moves the cursor. A width of 0 leaves only the numbers.
        options |= {"file": _LogLines(), "position": 0, "ncols": 0, "bar_format": None}
    bar: tqdm[Any] = tqdm(*args, **options)
    return bar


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


class _LogLines(io.StringIO):
    """A stream that prints one of tqdm's redraws every `LOG_SECONDS` as a line, and drops the others."""

    def __init__(self) -> None:
        super().__init__()
        self._printed_at = time.monotonic()

    def write(self, text: str) -> int:
        if text.strip() and time.monotonic() - self._printed_at >= LOG_SECONDS:
            self._printed_at = time.monotonic()
            print(text.strip(), file=sys.stderr, flush=True)
        return len(text)
