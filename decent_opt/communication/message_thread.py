"""A thread that exchanges messages while the main thread computes the next step."""

from __future__ import annotations

import atexit
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, wait
from queue import SimpleQueue
from typing import Any, TypeVar

import torch

_Result = TypeVar("_Result")
_Calls = SimpleQueue[tuple[Callable[[], Any], Future[Any], int | None] | None]
LAST_WAIT = 5.0  # seconds that the process waits at its end for calls that are not done, as for neighbours' messages
_open: set[Future[Any]] = set()


class MessageThread:
    """Runs calls one after the other, in a thread that the first one starts. A call from that thread runs at once.

    Attributes:
        posts: this thread posts messages, so the main thread must post none: neighbours expect them in one order.
    """

    posts = False

    def __init__(self) -> None:
        self._calls: _Calls = SimpleQueue()
        self._thread: threading.Thread | None = None

    def __call__(self, call: Callable[[], _Result]) -> Future[_Result]:
        """Hand over a call; the future's `result()` waits for it, and returns or raises what the call did."""
        future: Future[_Result] = Future()
        if self._thread is threading.current_thread():
            _do(call, future)
            return future
        if self._thread is None or not self._thread.is_alive():  # a forked process has none
            # A daemon: a process that ends must not stay until a lost peer's timeout has passed.
            self._thread = threading.Thread(target=_serve, args=(self._calls,), daemon=True, name="decent_opt messages")
            self._thread.start()
            weakref.finalize(self, self._calls.put, None)
        if torch.is_inference_mode_enabled():  # which holds for one thread; tensors made in it change in it only
            call = torch.inference_mode()(call)
        _open.add(future)
        future.add_done_callback(_open.discard)
        self._calls.put((call, future, torch.cuda.current_device() if torch.cuda.is_initialized() else None))
        return future

    def close(self) -> None:
        """Let the thread end when it has run what it was given."""
        self._calls.put(None)
        self._thread, self._calls = None, SimpleQueue()


def _do(call: Callable[[], _Result], future: Future[_Result], device: int | None = None) -> None:
    try:
        if device is not None:
            torch.cuda.set_device(device)  # each thread has its own, and begins with the host's first GPU
        future.set_result(call())
    except BaseException as error:  # for whoever asks for the result
        future.set_exception(error)


@torch.no_grad()  # which holds for one thread
def _serve(calls: _Calls) -> None:
    while (item := calls.get()) is not None:
        call, future, device = item
        _do(call, future, device)
        del item, call, future  # while the thread waits for the next call it must not keep tensors alive


@atexit.register
def _finish() -> None:
    """A thread that comes back from torch's own code while the interpreter ends would abort the process."""
    wait(tuple(_open), LAST_WAIT)
