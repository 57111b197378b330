"""Prescribe the times from which `sparse` chooses its share."""

from contextlib import contextmanager
from unittest import mock

from decent_opt.communication.link_probe import LinkProbe, LinkTimes
from decent_opt.monitoring.report import RunReport


@contextmanager
def link(transfer, compute=1.0):
    """Probe the link as usual, but report these seconds for a whole gradient and for this rank's step."""
    measure = LinkProbe.measure

    def slowly(*args):
        measure(*args)
        return LinkTimes(0.0, transfer)

    with mock.patch.object(LinkProbe, "measure", slowly), mock.patch.object(RunReport, "compute_seconds", compute):
        yield
