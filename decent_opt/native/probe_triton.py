"""The smallest Triton kernel, which shows whether Triton can compile and launch anything on a device."""

import torch
import triton
import triton.language as tl

from decent_opt.native import gpu


@triton.jit
def _store_one(address):  # type: ignore[no-untyped-def]
    tl.store(address, 1.0)


def launch_probe(device: torch.device) -> None:
    """Run the kernel and wait for it. This raises whatever Triton, its compiler or the driver raises."""
    value = torch.zeros(1, dtype=torch.float32, device=device)
    with gpu.on(device):
        _store_one[(1,)](value, **gpu.FUSED)
    if value.item() != 1:
        raise RuntimeError("the kernel did not write its result")
