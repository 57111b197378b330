"""Measure a call on the GPU, or on the CPU if there is none."""

from __future__ import annotations

import statistics
import time
from collections import defaultdict
from collections.abc import Callable

import torch
from torch.profiler import ProfilerActivity, profile

DEVICE = torch.device("cuda", 0) if torch.cuda.is_available() else torch.device("cpu")


def wait() -> float:
    """Wait for the device, and return the time."""
    torch.get_device_module(DEVICE).synchronize()
    return time.perf_counter()


def host_and_total_ms(call: Callable[[], object], repeats: int) -> tuple[float, float]:
    """Return the median milliseconds until the call returns, and until the device has finished its work too."""
    host = []
    total = []
    for _ in range(repeats):
        start = wait()
        call()
        host.append(time.perf_counter() - start)
        total.append(wait() - start)
    return 1e3 * statistics.median(host), 1e3 * statistics.median(total)


def device_work(call: Callable[[], object], repeats: int) -> dict[str, tuple[float, float]]:
    """Return the launches and milliseconds per call of each kernel and copy, from the longest. A CPU has none."""
    with profile(activities=[ProfilerActivity.CUDA if DEVICE.type == "cuda" else ProfilerActivity.CPU]) as profiler:
        for _ in range(repeats):
            call()
        wait()
    nanoseconds = defaultdict(list)
    for event in profiler.profiler.kineto_results.events():  # `profiler.events()` would take seconds.
        if event.device_type() == torch.autograd.DeviceType.CUDA and not event.is_user_annotation():
            nanoseconds[event.name()].append(event.duration_ns())
    work = {name: (len(times) / repeats, sum(times) / repeats / 1e6) for name, times in nanoseconds.items()}
    return dict(sorted(work.items(), key=lambda item: -item[1][1]))
