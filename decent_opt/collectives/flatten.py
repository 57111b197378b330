"""Present a list of dense tensors as flat buffers of matrices, for the quantized all-reduce."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from decent_opt.compression.tiles import Matrix, matrix_of, memory_order
from decent_opt.errors import ConfigError


def flattened(bucket: Sequence[Tensor]) -> tuple[Tensor, tuple[Matrix, ...], Callable[[], None] | None]:
    """Return a flat buffer, its matrices and, unless it is a view, a function that copies it back to the tensors."""
    views = [in_memory_order(tensor) for tensor in bucket]
    matrices: list[Matrix] = []
    offset = 0
    for tensor in bucket:
        matrices.append(matrix_of(tensor, offset))
        offset += matrices[-1].numel
    if len(views) == 1 and views[0].is_contiguous():
        return views[0].view(-1), tuple(matrices), None
    buffer = torch.cat([view.reshape(-1) for view in views])

    def copy_back() -> None:
        results = buffer.split([view.numel() for view in views])
        torch._foreach_copy_(views, [result.view(view.shape) for result, view in zip(results, views, strict=True)])

    return buffer, tuple(matrices), copy_back


def buckets_of(tensors: Sequence[Tensor], bucket_bytes: int) -> Iterator[list[Tensor]]:
    """Group the small tensors by device and dtype, in an order that is the same on all ranks."""
    small: dict[tuple[torch.device, torch.dtype], list[Tensor]] = defaultdict(list)
    nbytes: dict[tuple[torch.device, torch.dtype], int] = defaultdict(int)
    for tensor in tensors:
        if not (tensor.is_floating_point() or tensor.is_complex()):
            raise ConfigError(f"gradients must be floating-point or complex, got {tensor.dtype}")
        if 2 * tensor.nbytes > bucket_bytes:
            yield [tensor]
            continue
        kind = tensor.device, tensor.dtype
        if nbytes[kind] + tensor.nbytes > bucket_bytes:
            yield small.pop(kind)
            nbytes[kind] = 0
        small[kind].append(tensor)
        nbytes[kind] += tensor.nbytes
    yield from small.values()


def in_memory_order(tensor: Tensor) -> Tensor:
    """Return a real view of a tensor that is contiguous if the tensor is dense."""
    view = tensor.detach().permute(memory_order(tensor))
    return torch.view_as_real(view) if view.is_complex() else view
