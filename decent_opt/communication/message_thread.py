"""A thread that exchanges messages while the main thread computes the next step."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, wait
from queue import SimpleQueue
from typing import Any

import torch

import decent_opt.monitoring  # noqa: F401 (registers its exit hooks first, so that they run after `_finish`)
from decent_opt._exit import at_exit

_Calls = SimpleQueue[tuple[Callable[[], Any], Future[Any], int | None] | None]
LAST_WAIT = 5.0  # seconds to wait at exit for unfinished calls, such as those that receive neighbors' messages
_open: set[Future[Any]] = set()


class MessageThread:
    """Runs calls in order on a thread that starts with the first call. A call from that thread runs immediately.

    Attributes:
        posts: Whether this thread posts messages. If so, the main thread must not, because neighbors expect them in a
            fixed order.
    """

    posts = False

    def __init__(self) -> None:
        self._calls: _Calls = SimpleQueue()
        self._thread: threading.Thread | None = None

    def __call__[Result](self, call: Callable[[], Result]) -> Future[Result]:
        """Queue a call, and return a future of its result or exception."""
        future: Future[Result] = Future()
        if self._thread is threading.current_thread():
            _do(call, future)
            return future
        if self._thread is None or not self._thread.is_alive():  # threads do not survive a fork
            # A daemon thread, so that an exiting process does not wait for a lost peer's timeout.
            self._thread = threading.Thread(target=_serve, args=(self._calls,), daemon=True, name="decent_opt messages")
            self._thread.start()
            weakref.finalize(self, self._calls.put, None)
        if torch.is_inference_mode_enabled():  # thread-local, and required to modify inference tensors
            call = torch.inference_mode()(call)
        _open.add(future)
        future.add_done_callback(_open.discard)
        self._calls.put((call, future, torch.cuda.current_device() if torch.cuda.is_initialized() else None))
        return future

    def close(self) -> None:
        """End the thread after its queued calls."""
        self._calls.put(None)
        self._thread, self._calls = None, SimpleQueue()


def _do[Result](call: Callable[[], Result], future: Future[Result], device: int | None = None) -> None:
    try:
        if device is not None:
            torch.cuda.set_device(device)  # the current device is thread-local and defaults to the first GPU
        future.set_result(call())
    except BaseException as error:  # raised again by `future.result()`
        future.set_exception(error)


@torch.no_grad()  # grad mode is thread-local
def _serve(calls: _Calls) -> None:
    while (item := calls.get()) is not None:
        call, future, device = item
        _do(call, future, device)
        del item, call, future  # while the thread waits for the next call it must not keep tensors alive


@at_exit
def _finish() -> None:
    """Wait for unfinished calls, because a thread that returns from torch during shutdown aborts the process."""
    wait(tuple(_open), LAST_WAIT)
