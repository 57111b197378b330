"""Per-tensor inner products and norms of gradients g and first moments m, for `worker/clip_grad.py`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from decent_opt.buckets.bucket import flatten
from decent_opt.native import gpu


def products(g: list[Tensor], m: list[Tensor], device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    """Return <g, m>, ||g|| and ||m|| on `device`, each as a vector with one entry per tensor.

    This does not synchronize with the accelerator.
    """
    if has_kernels(device) and all(are_plain(pair, device, gpu.DTYPES) for pair in zip(m, g, strict=True)):
        dots, g_squares, m_squares = gpu.products(g, m).unbind(1)
        return dots, g_squares.sqrt(), m_squares.sqrt()
    return _in_torch([flatten(grad)[0] for grad in g], [flatten(moment)[0] for moment in m], device)


def are_plain(
    tensors: Sequence[Tensor], device: torch.device, dtypes: Sequence[torch.dtype] = (torch.float32,)
) -> bool:
    """Return whether the compiled kernels for `device` can operate on these tensors of one parameter.

    The tensors must share one of `dtypes`, be on that device, and be dense in memory with the same strides.
    """
    last = tensors[-1]
    kind = last.dtype, device, last.stride()
    uniform = last.dtype in dtypes and all((t.dtype, t.device, t.stride()) == kind for t in tensors)
    return uniform and (last.is_contiguous() or not flatten(last)[1])


def has_kernels(device: torch.device) -> bool:
    """Return whether the Triton kernel for `products` is usable on `device`.

    The first call compiles the kernel and synchronizes with the device.
    """
    return gpu.usable(device, _alike)


def _in_torch(g: list[Tensor], m: list[Tensor], device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    """Implement `products` with PyTorch operations."""

    def stacked(numbers: Iterable[Tensor]) -> Tensor:
        result = torch.stack([number.to(device) for number in numbers])
        return result.to(torch.promote_types(result.dtype, torch.float32))

    dots = (torch.dot(grad.flatten().to(moment.dtype), moment.flatten()) for grad, moment in zip(g, m, strict=True))
    return stacked(dots), stacked(torch._foreach_norm(g)), stacked(torch._foreach_norm(m))


def _alike(device: torch.device) -> bool:
    """Return whether the Triton kernel matches the PyTorch implementation on sample data."""
    g, m = (
        [piece.to(dtype) for piece, dtype in zip(vector, gpu.DTYPES, strict=True)] for vector in gpu.samples(2, device)
    )
    dots, g_norms, m_norms = _in_torch([piece.float() for piece in g], [piece.float() for piece in m], device)
    expected = torch.stack([dots, g_norms.square(), m_norms.square()], dim=1)
    return torch.allclose(gpu.products(g, m), expected, rtol=1e-4, atol=1e-2)
