"""Run code on the fake CUDA device under the race checker of `races.py`.

with fake_cuda(), checked():                # one rank, in this thread
    ...
with fake_cuda():
    results = run_checked(work, ranks=4)    # `work(rank)` in threads, where `connect()` returns a `FakeNccl`

Both include `Mode()`, and raise `RaceError` at the end. Only tensors that are created inside are checked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from decent_opt.communication.connect import connect, set_thread_transport
from decent_opt.communication.message_thread import MessageThread
from decent_opt.compression import fused
from decent_opt.testing import run_ranks
from tests.gpu.fake import Mode, host_access
from tests.gpu.nccl import FakeNccl, Groups
from tests.gpu.races import Checker, cheap_stack_traces
from tests.gpu.streams import Future, here


@contextmanager
def checked() -> Iterator[None]:
    """Check this thread and its message threads."""
    checker = Checker()
    with _patches(), _reporting_to(checker):
        yield
    checker.verify()


def run_checked(work: Callable[[int], Any], ranks: int) -> list[Any]:
    """Return `work(rank)` of every rank. Each has a GPU of its own."""
    checkers = [Checker() for _ in range(ranks)]
    groups = Groups()

    def run(rank: int) -> Any:
        set_thread_transport(FakeNccl(connect(), groups, range(ranks)))
        try:
            with _reporting_to(checkers[rank]):
                return work(rank)
        except BaseException:
            groups.abort()
            raise

    with _patches(), mock.patch("decent_opt.worker.base.time_limit", return_value=None):  # no process group
        results = run_ranks(run, ranks, "loopback")
    for checker in checkers:
        checker.verify()
    return results


@contextmanager
def _reporting_to(checker: Checker | None) -> Iterator[None]:
    before = here.checker
    here.checker = checker
    try:
        with Mode():
            yield
    finally:
        here.checker = before


@contextmanager
def _patches() -> Iterator[None]:
    with ExitStack() as stack:
        stack.enter_context(cheap_stack_traces())
        stack.enter_context(mock.patch.object(torch.futures, "Future", Future))
        stack.enter_context(mock.patch.object(MessageThread, "__call__", _submit))
        for name in ("tolist", "numpy", "data_ptr"):  # the ways to host memory that bypass the dispatcher
            stack.enter_context(mock.patch.object(Tensor, name, _as_host_read(name)))
        for name in ("_kernels", "_segments"):
            stack.enter_context(mock.patch.object(fused, name, _cached_per_rank(getattr(fused, name))))
        yield


def _cached_per_rank(function: Any) -> Callable[..., Any]:
    """Replace a process-wide cache of device memory, because a kernel must not read another rank's."""
    cached = cache(lambda checker, *args: function.__wrapped__(*args))
    return lambda *args: cached(here.checker, *args)


def _submit(thread: MessageThread, call: Callable[[], Any], submit: Any = MessageThread.__call__) -> Any:
    return submit(thread, _reporting_to(here.checker)(call))


def _as_host_read(name: str) -> Callable[..., Any]:
    plain = getattr(Tensor, name)

    def method(tensor: Tensor, **kwargs: Any) -> Any:
        host_access(name, [tensor])
        return plain(tensor, **kwargs)

    return method
