"""The size of a model's weights, against which a learning rate counts as high or low."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from decent_opt.replica.bucket import flatten

_LARGEST_WEIGHTS = 1e3  # A tensor with a larger RMS holds a mask or packed codes.
_OUTLIER = 3
_SMALLEST_MATRIX = 4096
_SIZE_RANGE = 256


@torch.no_grad()
def weight_sums(weights: Iterable[tuple[Tensor, bool]], device: torch.device) -> tuple[Tensor, int]:
    """Return the sum of all squared weights, including frozen ones, and the number of those that are marked as trained.

    The root of their ratio is the weights' RMS. For an adapter, that is far more than the size of its own weights, and
    it tolerates a higher rate to match. Quantized weights do not count.
    """
    weights = [(weight, is_trained) for weight, is_trained in weights if _has_plain_values(weight)]
    squares = [torch.zeros((), dtype=torch.float32, device=device)]
    for weight, is_trained in weights:
        values = flatten(weight)[0]
        square = torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32)).square()
        if not is_trained:  # No round repairs a frozen NaN.
            square = square.nan_to_num(0.0)
        squares.append(square.masked_fill(square > len(values) * _LARGEST_WEIGHTS**2, 0).to(squares[0]))
    return _sum_without_outliers(squares, [0, *(weight.numel() for weight, _ in weights)]), sum(
        weight.numel() for weight, is_trained in weights if is_trained
    )


def _sum_without_outliers(squares: list[Tensor], sizes: list[int]) -> Tensor:
    """Sum the tensors' squared norms, with each large tensor's RMS limited by the upper quartile of theirs.

    `nn.Embedding` starts at an RMS of 1, and would otherwise make any rate look low for the other layers.
    """
    smallest = max(_SMALLEST_MATRIX, max(sizes) // _SIZE_RANGE)  # Adapters and vectors say nothing about the model.
    means = {index: squares[index] / size for index, size in enumerate(sizes) if size >= smallest}
    if means:
        limit = _OUTLIER**2 * torch.stack([*means.values()]).sort().values[3 * (len(means) - 1) // 4]
        squares = [means[i].minimum(limit) * sizes[i] if i in means else one for i, one in enumerate(squares)]
    return torch.stack(squares).sum()


def _has_plain_values(weight: Tensor) -> bool:
    is_dense = type(weight.data) is Tensor and weight.layout == torch.strided and not weight.is_meta
    return is_dense and weight.dtype.itemsize > 1 and (weight.is_floating_point() or weight.is_complex())
