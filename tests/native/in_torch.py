"""Disable the native kernels, to get torch's results as a reference."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from decent_opt.native.build import SWITCH, library


@contextmanager
def in_torch() -> Iterator[None]:
    """No thread or process of a test uses compiled code inside."""
    with patch.dict(os.environ, {SWITCH: "0"}):
        library.cache_clear()
        try:
            yield
        finally:
            library.cache_clear()
