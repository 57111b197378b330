"""Verify that all ranks have the same version and configuration, and raise on every rank before any can hang.

with agreement(transport) as fingerprint:
    fingerprint["period"] = "8"     # compared across ranks when the block ends
    ...                             # an error raised in here also reaches every rank
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from decent_opt._version import __version__
from decent_opt.communication.transport import Transport
from decent_opt.errors import Disagreement

_VERSION = "the version of decent-opt"  # Message formats may change between versions.


@contextmanager
def agreement(transport: Transport, if_missing: str = "") -> Iterator[dict[str, str]]:
    """Collect a fingerprint of named values, and raise `Disagreement` on every rank unless all ranks have the same.

    An exception inside the block is sent to the other ranks before it is raised, because they would otherwise wait for
    the failed rank. That rank then raises its own exception, and the others raise a `Disagreement` that names it.

    Args:
        if_missing: Advice that is appended to the error if a name is missing from one rank's fingerprint.
    """
    fingerprint: dict[str, str] = {}
    failure: Exception | None = None
    try:
        yield fingerprint
    except Exception as error:
        failure = error
    report = f"{type(failure).__name__}: {failure}" if failure else None
    own = {_VERSION: __version__} | fingerprint
    answers = transport.gather((report, own))
    if failure is not None:
        raise failure
    for rank, (other_report, other_claims) in enumerate(answers):
        if other_report is not None:
            raise Disagreement(f"rank {rank} rejected its configuration: {other_report}")
        _compare(own, other_claims, transport.rank, rank, if_missing)


def gather_results[Item](transport: Transport, compute: Callable[[], Item]) -> list[Item]:
    """Return what a function returns on each rank. If it raises on any, all ranks raise, as in `agreement`."""
    try:
        result = compute()
    except Exception as error:
        transport.gather((f"{type(error).__name__}: {error}", []))
        raise
    answers = transport.gather((None, [result]))
    for rank, (report, _) in enumerate(answers):
        if report is not None:
            raise Disagreement(f"rank {rank} has failed: {report}")
    return [result for _, (result,) in answers]


def _compare(
    mine: Mapping[str, str], theirs: Mapping[str, str], my_rank: int, their_rank: int, if_missing: str
) -> None:
    for name in [*mine, *(name for name in theirs if name not in mine)]:
        if mine.get(name) != theirs.get(name):
            advice = "" if name in mine and name in theirs else if_missing
            raise Disagreement(
                f"{name} must be the same on all ranks, got {mine.get(name, 'nothing')} on rank {my_rank} and "
                f"{theirs.get(name, 'nothing')} on rank {their_rank}{advice}"
            )
