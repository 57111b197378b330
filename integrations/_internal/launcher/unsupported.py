"""Apply `fallback.py` to the block in which the launcher attaches its method to one model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from decent_opt.config import Source
from decent_opt.errors import Unsupported
from decent_opt.integrations._internal.attachment import attachment_of
from decent_opt.integrations._internal.fallback import fall_back, leave_plain


@contextmanager
def plain_if_unsupported(model: nn.Module, source: Source = None) -> Iterator[None]:
    """End the block with a warning if it raises `Unsupported` and `fall_back` allows that, and restore the model."""
    try:
        yield
    except Unsupported as error:
        fall_back(type(getattr(model, "module", model)).__name__, error, source)
        restore(model)


def restore(*models: object) -> None:
    """Give models their framework's collectives for good. Objects that are not modules are ignored."""
    leave_plain(*models)
    for model in models:
        if isinstance(model, nn.Module) and (attachment := attachment_of(model)) is not None:
            attachment.close()
