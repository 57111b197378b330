"""Run exchanges in order, overlapped with compute: on a thread with gloo, and on a side stream with NCCL."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.message_thread import MessageThread
from decent_opt.communication.transport import Transport


class Background:
    """A queue of exchanges over one transport.

    NCCL calls are launched from the calling thread. They do not block, and communicators that are used concurrently
    deadlock unless all ranks launch their kernels in the same order.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._thread = MessageThread()
        self._jobs: list[Future[None]] = []
        self._streams: dict[torch.device, Any] = {}
        self._unfinished: list[tuple[torch.futures.Future[Tensor], Tensor]] = []

    def run(self, exchange: Callable[[], None], buffer: Tensor, finishes: bool = True) -> torch.futures.Future[Tensor]:
        """Start an exchange that modifies `buffer`, and return a future of the buffer.

        Args:
            finishes: If False, the future completes only with the next exchange that finishes, on the same device.
        """
        device = buffer.device
        ready = None
        if not buffer.is_cpu:
            accelerator = torch.get_device_module(device)
            if device not in self._streams:
                self._streams[device] = accelerator.Stream(device, priority=-1)
            ready = accelerator.current_stream(device).record_event()
            buffer.record_stream(self._streams[device])
        # Without `devices`, a future does not make its consumer's stream wait.
        result: torch.futures.Future[Tensor] = torch.futures.Future(devices=[] if buffer.is_cpu else [device])
        job = partial(self._complete, exchange, buffer, ready, result, finishes)
        if self.is_stream_ordered(device):
            job()
            return result
        previous = self._jobs[-1] if self._jobs else None
        self._jobs.append(self._thread(partial(_run_after, previous, job, result)))
        # Only Python's `wait` raises the error of `set_exception`. A callback passes it on to C++ consumers like DDP.
        return result.then(torch.futures.Future.wait)

    def is_stream_ordered(self, device: torch.device) -> bool:
        """Return whether exchanges on this device only order streams, as with NCCL, and never block the host."""
        return isinstance(self._transport, DistributedTransport) and self._transport.is_stream_ordered(device)

    def wait(self) -> None:
        """Wait for all exchanges, or make the current stream wait for them. Raises the first error."""
        jobs = self._jobs
        self._jobs = []
        if jobs:
            jobs[-1].result()
        for device, stream in self._streams.items():
            torch.get_device_module(device).current_stream(device).wait_stream(stream)

    def close(self) -> None:
        """End the thread after its last exchange."""
        self._thread.close()

    def _complete(
        self,
        exchange: Callable[[], None],
        buffer: Tensor,
        ready: Any,
        result: torch.futures.Future[Tensor],
        finishes: bool,
    ) -> None:
        stream = self._streams.get(buffer.device)
        if stream is not None:
            # Not in `run`: the caller is ahead of the thread, so this exchange would also wait for later buffers.
            stream.wait_event(ready)
        with torch.get_device_module(buffer.device).stream(stream):
            exchange()
            self._unfinished.append((result, buffer))
            while finishes and self._unfinished:
                future, value = self._unfinished.pop(0)
                future.set_result(value)  # records an event on the side stream


def _run_after(previous: Future[None] | None, job: Callable[[], None], result: torch.futures.Future[Tensor]) -> None:
    """Run a job, or repeat the error of the previous one, so that a lost peer costs only one timeout."""
    try:
        if previous is not None:
            previous.result()
        job()
    except Exception as error:
        result.set_exception(error)  # type: ignore[arg-type]
        raise
