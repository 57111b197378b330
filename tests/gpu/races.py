"""Detect races and use after free on one simulated GPU, with the event handler of torch's CUDA sanitizer.

Two accesses race if they share a byte, one of them writes, and no chain of events or host synchronizations orders them.
The sanitizer knows only whole tensors on the device, so this module adds three things:

* Each allocation is cut at the ends of the accessed byte ranges, and each segment is one of the sanitizer's tensors.
* The host is one more stream, which accesses pinned memory. All threads of a rank share it.
* Allocating and freeing are writes on the allocating stream, because the caching allocator reuses memory in that
  stream's order. A free also waits for the streams given to `record_stream`. Pinned memory may be freed at any time.
"""

from __future__ import annotations

import itertools
import math
import sys
import threading
import traceback
import weakref
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

from torch import Tensor, UntypedStorage
from torch.cuda._sanitizer import Access, EventHandler

HOST = 0
MAX_RUNS = 32  # A view with more contiguous runs than this also claims gaps between them.
ids = itertools.count(HOST + 1)  # of streams, events, segments and checkers
_SIMULATION = {"races.py", "streams.py", "fake.py", "triton_accesses.py"}


class RaceError(AssertionError):
    """The result on a GPU would depend on timing."""


@dataclass
class Allocation:
    """A storage. Segment i covers the bytes from `cuts[i]` to the next cut. Pinned memory has the stream `HOST`."""

    storage: weakref.ref[UntypedStorage]
    stream: int
    recorded: set[int] = field(default_factory=set)
    cuts: list[int] = field(default_factory=lambda: [0])
    segments: list[int] = field(default_factory=lambda: [next(ids)])


class Range(NamedTuple):
    allocation: Allocation
    begin: int = 0
    end: int = sys.maxsize


class Checker:
    """The accesses and synchronizations of one rank. Memory that it has not seen allocated is not checked.

    Attributes:
        findings: A description of each race. They are not raised at once, because the code under test might catch them.
    """

    def __init__(self) -> None:
        self.id = next(ids)
        self.findings: list[str] = []
        self._handler = EventHandler()
        self._streams = {HOST}
        self._lock = threading.RLock()
        self._allocations: dict[int, Allocation] = {}
        self._freed: deque[int] = deque()

    def verify(self) -> None:
        """Raise `RaceError` with the first few findings, if there are any."""
        with self._updated():
            if self.findings:
                raise RaceError("\n".join(list(dict.fromkeys(self.findings))[:3]))

    # -- memory --------------------------------------------------------------------------------------------------

    def allocate(self, tensor: Tensor, stream: int) -> None:
        storage = tensor.untyped_storage()
        key = id(storage)
        with self._updated():
            if key not in self._allocations:
                # The garbage collector may interrupt any method, so the callback only queues the free.
                allocation = Allocation(weakref.ref(storage, lambda _: self._freed.append(key)), stream)
                self._allocations[key] = allocation
                self._handler.tensors_accessed.create_tensor(allocation.segments[0], None)
                self.access("allocation", stream, [], [Range(allocation)])

    def free(self, tensor: Tensor) -> None:
        """Release a storage that lives on with a size of zero."""
        with self._updated():
            if allocation := self._allocations.pop(id(tensor.untyped_storage()), None):
                self._free(allocation)

    def record_stream(self, tensor: Tensor, stream: int) -> None:
        with self._updated(stream):
            if allocation := self._allocations.get(id(tensor.untyped_storage())):
                allocation.recorded.add(stream)

    def ranges_of(self, tensors: Iterable[Tensor]) -> list[Range]:
        """Return the bytes of plain tensors."""
        with self._updated():
            known = [(self._allocations.get(id(t.untyped_storage())), t) for t in tensors if t.numel()]
        return [Range(allocation, *run) for allocation, tensor in known if allocation for run in _runs(tensor)]

    def ranges_at(self, name: str, runs: Iterable[tuple[int, int]]) -> list[Range]:
        """Return the bytes between pairs of addresses that a kernel has accessed. They must be allocated."""
        with self._updated():
            storages = [(allocation, allocation.storage()) for allocation in self._allocations.values()]
        live = [(allocation, s.data_ptr(), s.nbytes()) for allocation, s in storages if s is not None]
        ranges = []
        for begin, end in runs:
            parts = [
                Range(allocation, max(begin - base, 0), min(end - base, nbytes))
                for allocation, base, nbytes in live
                if base < end and begin < base + nbytes
            ]
            if sum(part.end - part.begin for part in parts) < end - begin:
                self.findings.append(f"use after free: {name} accesses memory that is not allocated")
            ranges += parts
        return ranges

    def access(self, name: str, stream: int, reads: list[Range], writes: list[Range]) -> None:
        with self._updated(stream):
            for error in self._launch(name, stream, reads, writes):
                self.findings.append(
                    f"race: {_describe(error.current_access)}\ndoes not wait for {_describe(error.previous_access)}"
                )
            if stream == HOST:  # Whatever is launched later also runs later.
                self._handler._handle_stream_synchronization(HOST)

    # -- synchronization -----------------------------------------------------------------------------------------

    def record(self, event: int, stream: int) -> None:
        with self._updated(stream):
            self._handler._handle_event_creation(event)
            self._handler._handle_event_record(event, stream)

    def wait(self, event: int, stream: int) -> None:
        with self._updated(stream):
            self._handler._handle_event_wait(event, stream)

    def synchronize(self, event: int | None = None) -> None:
        """Let the host wait for an event, or for the whole device."""
        with self._updated():
            if event is None:
                self._handler._handle_device_synchronization()
            else:
                self._handler._handle_event_synchronization(event)

    def is_complete(self, event: int) -> bool:
        """Return whether the host has already waited for everything that precedes an event."""
        with self._updated():
            syncs = self._handler.syncs
            clock = syncs.recorded_sync_states.get(event, {})
            return all(number <= syncs.host_sync_state[stream] for stream, number in clock.items())

    # -- helpers -------------------------------------------------------------------------------------------------

    @contextmanager
    def _updated(self, stream: int = HOST) -> Iterator[None]:
        """Take the lock, register the stream, and check the queued frees before the order of streams changes."""
        with self._lock:
            if stream not in self._streams:
                self._streams.add(stream)
                self._handler._handle_stream_creation(stream)
            while self._freed:
                self._free(self._allocations.pop(self._freed.popleft()))
            yield

    def _free(self, allocation: Allocation) -> None:
        # Not a launch, which would make the stream look busy to `is_complete`.
        waited_for = {allocation.stream, *allocation.recorded}
        is_after = self._handler.syncs.is_ordered_after
        for segment in allocation.segments:
            history = self._handler.tensors_accessed.accesses.pop(segment)
            if allocation.stream == HOST:
                continue
            for access in filter(None, (history.write, *history.reads)):
                if not any(is_after(stream, access.seq_num, access.stream) for stream in waited_for):
                    self.findings.append(
                        f"use after free: stream {allocation.stream} may reuse memory during {_describe(access)}"
                    )

    def _launch(self, name: str, stream: int, reads: list[Range], writes: list[Range]) -> list[Any]:
        for allocation, begin, end in (*reads, *writes):
            self._cut(allocation, begin)
            self._cut(allocation, end)
        written = _segments(writes)
        read = _segments(reads) - written
        return self._handler._handle_kernel_launch(stream, read, written, set(), name, defaultdict(list))

    def _cut(self, allocation: Allocation, offset: int) -> None:
        """Start a segment at this offset. It inherits the accesses to the segment that it was a part of."""
        index = bisect_left(allocation.cuts, offset)
        if allocation.cuts[index : index + 1] == [offset]:
            return
        known = self._handler.tensors_accessed.accesses
        history = known[allocation.segments[index - 1]]
        segment = next(ids)
        known[segment] = replace(history, reads=list(history.reads))
        allocation.cuts.insert(index, offset)
        allocation.segments.insert(index, segment)


def cheap_stack_traces() -> Any:
    """Return the patch under which a `Checker` must run. The sanitizer's own traces `stat` every file in the stack."""

    def extract(frames: Iterable[Any], lookup_lines: bool) -> list[Any]:
        return [(frame.f_code, line) for frame, line in itertools.islice(frames, 30)]

    stand_in = SimpleNamespace(walk_stack=traceback.walk_stack, StackSummary=SimpleNamespace(extract=extract))
    return mock.patch("torch.cuda._sanitizer.traceback", stand_in)


def _segments(ranges: list[Range]) -> set[int]:
    return {s for a, begin, end in ranges for s in a.segments[bisect_left(a.cuts, begin) : bisect_left(a.cuts, end)]}


def _runs(tensor: Tensor) -> list[tuple[int, int]]:
    """Return the contiguous byte ranges of a view, as offsets in its storage."""
    dimensions = sorted(zip(tensor.stride(), tensor.shape, strict=True))
    length = 1
    while dimensions and (dimensions[0][0] <= length or math.prod(size for _, size in dimensions) > MAX_RUNS):
        stride, size = dimensions.pop(0)
        length += stride * (size - 1)
    starts = [int(tensor.storage_offset())]
    for stride, size in dimensions:
        starts = [start + stride * index for start in starts for index in range(size)]
    return [(start * tensor.itemsize, (start + length) * tensor.itemsize) for start in starts]


def _describe(access: Access) -> str:
    places = [
        f"\n    {code.co_filename}:{line} in {code.co_name}"
        for code, line in access.stack_trace
        if "/lib/python" not in code.co_filename and Path(code.co_filename).name not in _SIMULATION
    ]
    where = "the host" if access.stream == HOST else f"stream {access.stream}"
    return f"{access.operator} ({access.type.name.lower()}) on {where}{''.join(places[-5:])}"
