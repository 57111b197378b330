"""Streams, events and futures of the fake CUDA device, and the log of what a thread did with it."""

from __future__ import annotations

import threading
import traceback
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from tests.gpu.races import Checker, ids

T = TypeVar("T")


class _ThreadState(threading.local):
    log: Log | None = None
    stream: Stream | None = None  # None for the default stream
    checker: Checker | None = None


here = _ThreadState()
_streams: weakref.WeakValueDictionary[int, Stream] = weakref.WeakValueDictionary()


class Log:
    """What one thread did with the device: what made it wait, the number of kernels, and the bytes over PCIe."""

    def __init__(self) -> None:
        self.stops: Counter[str] = Counter()
        self.kernels = 0
        self.bytes_to_device = 0
        self.bytes_to_host = 0

    @classmethod
    def begin(cls) -> Log:
        here.log = cls()
        return here.log

    @classmethod
    def current(cls) -> Log:
        """The log that this thread began last, or else an empty one."""
        return here.log or cls()


class Stream:
    """Copies that are still to be made. All else is done at once.

    Under the checker, it only names a stream: ranks that share the object through a cache still have one stream each.
    """

    def __init__(self, device: object = None, priority: int = 0) -> None:
        self._copies: deque[Callable[[], None]] = deque()
        self._lock = threading.RLock()
        self.given = 0
        self.done = 0
        self.priority = priority
        self.id = next(ids)
        _streams[self.id] = self

    def __hash__(self) -> int:
        # Ranks are threads, and must not find each other's tensors in a global cache whose keys are streams.
        return hash((self.id, here.checker and here.checker.id))

    def put(self, copy: Callable[[], None]) -> None:
        with self._lock:
            self._copies.append(copy)
            self.given += 1

    def run(self, until: int) -> None:
        """Make the first so many of all copies."""
        with self._lock:
            while self.done < until:
                self._copies.popleft()()
                self.done += 1

    def wait_stream(self, other: Stream) -> None:
        other.record_event().wait(self)

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event(blocking=True)
        event.record(self)
        return event

    def synchronize(self) -> None:
        stop("Stream.synchronize", self.record_event())


class Event:
    def __init__(self, blocking: bool = False, enable_timing: bool = False) -> None:
        self.blocking = blocking
        self.id = next(ids)
        self.stream = current_stream()
        self.copies = 0

    def record(self, stream: Stream | None = None) -> None:
        self.stream = stream or current_stream()
        self.copies = self.stream.given
        if here.checker is not None:
            here.checker.record(self.id, self.stream.id)

    def wait(self, stream: Stream | None = None) -> None:
        self.stream.run(self.copies)
        if here.checker is not None:
            here.checker.wait(self.id, (stream or current_stream()).id)

    def query(self) -> bool:
        """Under the checker, the device completes only what the host waits for."""
        if here.checker is not None:
            return here.checker.is_complete(self.id)
        return self.stream.done >= self.copies

    def elapsed_time(self, end: Event) -> float:
        """Every span takes one millisecond."""
        assert self.query() and end.query()
        return 1.0

    def synchronize(self) -> None:
        assert self.blocking  # else the thread that waits takes a core of its own
        if not self.query():
            stop("synchronize", self)


class Future(torch.futures.Future[T]):
    """A future that orders streams if it has `devices`, as in torch's `ivalue_inl.h`."""

    def __init__(self, *, devices: Sequence[Any] | None = None) -> None:
        super().__init__()
        self._devices = devices
        self._event = Event()

    def set_result(self, result: T) -> None:
        if self._devices and _device_tensors(result):
            self._event.record()
        super().set_result(result)

    def wait(self) -> T:
        value = super().wait()
        if self._devices:
            self._event.wait()
            for tensor in _device_tensors(value):
                tensor.record_stream(current_stream())
        return value

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        def on_new_stream(_: object) -> None:
            with on_stream(Stream() if self._devices else None):
                with suppress(Exception):  # The callback gets the error from its own `wait`.
                    self.wait()
                callback(self)

        super().add_done_callback(on_new_stream)

    def then(self, callback: Callable[[Any], Any]) -> Future[Any]:
        child: Future[Any] = Future(devices=self._devices)

        def complete(done: Future[T]) -> None:
            try:
                child.set_result(callback(done))
            except Exception as error:
                child.set_exception(error)

        self.add_done_callback(complete)
        return child


@cache
def default_stream() -> Stream:
    return Stream()


def current_stream(device: object = None) -> Stream:
    return here.stream or default_stream()


@contextmanager
def on_stream(stream: Stream | None) -> Iterator[None]:
    before = here.stream
    here.stream = stream or before
    try:
        yield
    finally:
        here.stream = before


def stop(what: str, event: Event | None = None) -> None:
    """Let the host wait for an event, by default for the current stream, and log the line that asked for it."""
    event = event or current_stream().record_event()
    event.stream.run(event.copies)
    if here.checker is not None:
        here.checker.synchronize(event.id)
    if here.log is not None:
        frames = [f for f in traceback.extract_stack(limit=60) if "/decent_opt/" in f.filename]
        place = f"{frames[-1].filename.rpartition('/decent_opt/')[2]}:{frames[-1].lineno}" if frames else "a test"
        here.log.stops[f"{what} at {place}"] += 1


def synchronize(device: object = None) -> None:
    """Let the host wait for all streams."""
    stop("cuda.synchronize")
    if here.checker is not None:
        here.checker.synchronize()
    for reference in _streams.valuerefs():
        if stream := reference():
            stream.run(stream.given)


def _device_tensors(value: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor) and leaf.is_cuda]
