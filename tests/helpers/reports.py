"""Isolate a test from what earlier runs in its process have reported."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from decent_opt.monitoring import announcements, job_sinks, metrics_file, report


@contextmanager
def fresh_reports() -> Iterator[None]:
    """Report as if no method had been announced or run in this process."""
    with (
        mock.patch.object(report, "_process", report._Process()),
        mock.patch.object(announcements, "_process", announcements._Process()),
        mock.patch.object(metrics_file, "_process", metrics_file._Process()),
        mock.patch.object(job_sinks, "_process", job_sinks._Process()),
    ):
        yield
