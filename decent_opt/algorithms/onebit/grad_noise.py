"""How gradients g lie to first moments m, tensor by tensor; `clipping.py` judges by it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from decent_opt.buckets.bucket import flatten
from decent_opt.native import gpu


def products(g: list[Tensor], m: list[Tensor], device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    """<g, m>, ||g|| and ||m||, each (tensors,), on this device. The host does not wait for an accelerator."""
    if has_kernels(device) and all(are_plain(pair, device) for pair in zip(m, g, strict=True)):
        dots, of_g, of_m = gpu.products(g, m).unbind(1)
        return dots, of_g.sqrt(), of_m.sqrt()
    return _in_torch(g, m, device)


def are_plain(tensors: Sequence[Tensor], device: torch.device) -> bool:
    """Can compiled code for this device work on these tensors of one parameter?"""
    last = tensors[-1]
    alike = all(t.dtype == torch.float32 and t.device == device and t.stride() == last.stride() for t in tensors)
    return alike and (last.is_contiguous() or not flatten(last)[1])


def has_kernels(device: torch.device) -> bool:
    """Triton's. The first call compiles them, and waits for the device."""
    return gpu.usable(device, _alike)


def _in_torch(g: list[Tensor], m: list[Tensor], device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    def stacked(numbers: Iterable[Tensor]) -> Tensor:
        found = torch.stack([number.to(device) for number in numbers])
        return found.to(torch.promote_types(found.dtype, torch.float32))

    dots = (torch.dot(one.flatten().to(other.dtype), other.flatten()) for one, other in zip(g, m, strict=True))
    return stacked(dots), stacked(torch._foreach_norm(g)), stacked(torch._foreach_norm(m))


def _alike(device: torch.device) -> bool:
    g, m = gpu.samples(2, device)
    dots, of_g, of_m = _in_torch(g, m, device)
    expected = torch.stack([dots, of_g.square(), of_m.square()], dim=1)
    return torch.allclose(gpu.products(g, m), expected, rtol=1e-4, atol=1e-2)
