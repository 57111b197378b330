"""Turn the emulated GPU into that of a machine with little memory, for a block of code in this process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import torch

from emulated_gpu.build import native


@contextmanager
def limited_pinning(nbytes: int) -> Iterator[None]:
    """Let only `nbytes` more be pinned, as under WSL2."""
    native().empty_host_cache()
    before = native().exchange_pinnable_bytes(native().pinned_bytes() + nbytes)
    try:
        yield
    finally:
        native().exchange_pinnable_bytes(before)


@contextmanager
def integrated_gpu(nbytes: int) -> Iterator[None]:
    """Make the GPU and the host share `nbytes` of free memory, as on GB10 or Strix Halo.

    The GPU's tensors and pinned memory count against it, but pageable memory does not.
    """
    from emulated_gpu.cuda import properties

    native().empty_host_cache()
    torch.cuda.reset_peak_memory_stats()

    def used() -> int:
        return torch.cuda.memory_allocated() + native().pinned_bytes()

    total = used() + nbytes
    before = native().exchange_device_bytes(total)
    native().set_integrated(True)
    try:
        with (
            mock.patch.multiple(properties, is_integrated=1, total_memory=total),
            mock.patch("decent_opt.collectives.memory.available_host_bytes", side_effect=lambda: total - used()),
        ):
            yield
    finally:
        native().exchange_device_bytes(before)
        native().set_integrated(False)
