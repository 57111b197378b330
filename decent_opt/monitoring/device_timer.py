"""Time the phases of a step on a GPU without synchronizing: record events in some steps, and read them later."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

import torch

# Steps per timed step. A prime, because each micro-batch may count as a step, and only the first includes the weights'
# differences and Muon's updates.
EVERY = 7


class DeviceTimer:
    """Measures named spans on the current CUDA stream. It does nothing while `device` is None.

    Attributes:
        device: The device whose streams are timed.
        is_timing: Whether this step is one of those that are timed.
    """

    def __init__(self) -> None:
        self.device: torch.device | None = None
        self._steps = 0
        self._spans: list[tuple[str, torch.cuda.Event, torch.cuda.Event]] = []
        self.is_timing = False
        self._seconds: dict[str, float] = {}

    @contextmanager
    def span(self, name: str) -> Iterator[None]:
        """Time the work that the block puts on the current stream, if this step is timed."""
        if not self.is_timing or torch.cuda.is_current_stream_capturing():
            yield
            return
        start = self._event()
        yield
        self._spans.append((name, start, self._event()))

    def end_step(self) -> dict[str, float]:
        """Return the seconds per name of the latest timed step that the device has completed."""
        if self.device is None or torch.cuda.is_current_stream_capturing():
            return self._seconds
        if self._spans and all(end.query() for _, _, end in reversed(self._spans)):
            self._seconds = defaultdict(float)
            for name, start, end in self._spans:
                self._seconds[name] += start.elapsed_time(end) / 1000
            self._spans = []
        self._steps += 1
        self.is_timing = self._steps % EVERY == 2 and not self._spans  # the first two steps connect and compile
        return self._seconds

    def _event(self) -> torch.cuda.Event:
        event = torch.cuda.Event(enable_timing=True)
        torch.cuda.current_stream(self.device).record_event(event)
        return event
