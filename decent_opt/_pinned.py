"""The only place that pins host memory. Where little can be pinned, it leaves that to the script.

Pageable memory serves every copy that pinned memory does, but the host then waits for each download. So whether a
buffer is pinned affects only speed, and ranks need not agree on it.

Only torch's allocator pins here, because it clears CUDA's last error before it raises. After a failed
`cudaHostRegister`, the script's next kernel would raise that error instead.
"""

from __future__ import annotations

import logging
import platform
from collections.abc import Sequence

import torch
from torch import Tensor

logger = logging.getLogger(__name__)


class _Process:
    def __init__(self) -> None:
        # WSL2 may pin less than 1 GB, and a data loader fails if it finds too little of that left.
        self.may_pin = "microsoft" not in platform.release().lower()


_process = _Process()


def host_empty(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialized host buffer for copies from or to a device. It is pinned for CUDA, if possible."""
    pinned = _try_to_pin(shape, dtype) if device.type == "cuda" else None
    return torch.empty(shape, dtype=dtype, device="cpu") if pinned is None else pinned


def uploaded(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a CPU tensor's values on a device, through pinned memory so that the copy does not block the host."""
    if device.type == "cuda":
        tensor = host_empty(tensor.shape, tensor.dtype, device).copy_(tensor)
    return tensor.to(device, non_blocking=True)


def pinned_slab(nbytes: int, spare_bytes: int) -> Tensor | None:
    """Return pinned bytes for lasting use, or None unless the script could then still pin `spare_bytes`."""
    if (slab := _try_to_pin([nbytes], torch.uint8)) is None:
        return None
    if _try_to_pin([spare_bytes], torch.uint8) is None:
        slab = None
    release_pinned_memory()  # torch would keep what was dropped here for later requests of the same size.
    return slab


def release_pinned_memory() -> None:
    """Return the unused blocks of torch's cache of pinned memory to the system, if this version of torch can."""
    empty_cache = getattr(torch.accelerator, "empty_host_cache", None) or getattr(torch._C, "_host_emptyCache", None)
    if empty_cache is not None and torch.cuda.is_initialized():
        empty_cache()


def _try_to_pin(shape: Sequence[int], dtype: torch.dtype) -> Tensor | None:
    if not _process.may_pin:
        return None
    try:
        return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)
    except RuntimeError as error:  # It is no OutOfMemoryError. A broken device raises again at its next use.
        _process.may_pin = False
        logger.warning(
            "decent-opt cannot pin more host memory (%s), so it uses pageable memory, whose copies are slower.",
            str(error).partition("\n")[0],
        )
    release_pinned_memory()
    return None
