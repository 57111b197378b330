"""Isolate a test from what earlier runs in its process have reported."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from decent_opt.monitoring.process import Process, process


def forget_reports() -> None:
    """Report as if no method had been announced or run in this process. Existing models keep counting their steps."""
    kept = Process(on_attach=process.on_attach, counters=process.counters, served_optimizers=process.served_optimizers)
    vars(process).update(vars(kept))


@contextmanager
def fresh_reports() -> Iterator[None]:
    """Run `forget_reports` for the duration of the block."""
    with mock.patch.dict(vars(process)):
        forget_reports()
        yield


def messages(output: str) -> list[str]:
    """Return decent-opt's messages in a program's output, each with its indented lines."""
    return re.findall(r"decent-opt: .*(?:\n  .*)*", output)
