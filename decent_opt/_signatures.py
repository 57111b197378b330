"""Inspect other people's code without evaluating its annotations, which may name what only a type checker imports."""

from __future__ import annotations

import functools
import inspect
import sys

if sys.version_info >= (3, 14):  # Earlier versions never evaluate an annotation later.
    from annotationlib import Format

    signature = functools.partial(inspect.signature, annotation_format=Format.FORWARDREF)
    get_annotations = functools.partial(inspect.get_annotations, format=Format.FORWARDREF)
else:
    signature = inspect.signature
    get_annotations = inspect.get_annotations
