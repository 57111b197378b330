"""The size of a model's trained weights, against which a learning rate counts as high or low.

A low-rank adapter changes a frozen matrix, which is far larger than its own weights, and it tolerates a higher rate to
match. So each adapter adds the squares of one such matrix to its own. Other frozen weights do not count.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from decent_opt.replica.bucket import flatten

USUAL_RMS = 0.02  # of a language model's matrices, for weights that cannot be measured
_LARGEST_WEIGHTS = 1e3  # A tensor with a larger RMS holds a mask or packed codes.
_OUTLIER = 3
_SMALLEST_MATRIX = 4096
_SIZE_RANGE = 256
_MINOR_SHARE = 0.1  # of the trained elements, such as the biases or a small head beside adapters

type _Sides = tuple[int, ...]
"""The rows and columns of a matrix in ascending order, since some layers store it transposed."""


class Weight(NamedTuple):
    """This rank's part of a parameter, and the shape of all of it. `values` is None if they are quantized."""

    values: Tensor | None
    shape: Sequence[int]
    is_trained: bool

    @classmethod
    def of(cls, parameter: Tensor, is_trained: bool, part: Tensor | None = None) -> Weight:
        """Describe a parameter, which FSDP2 or ZeRO-3 may have sharded. `part` replaces the shard that it holds."""
        values = getattr(parameter, "ds_tensor", parameter) if part is None else part
        values = getattr(values, "_local_tensor", values)
        if (packed := getattr(parameter, "quant_state", None)) is not None:  # bitsandbytes stores 4 bits in any dtype.
            return cls(None, packed.shape, is_trained)
        shape = getattr(parameter, "ds_shape", parameter.shape)
        return cls(values if _has_plain_values(values) else None, shape, is_trained)

    @property
    def elements(self) -> int:
        """The number of values that this rank can read."""
        return 0 if self.values is None else self.values.numel()


@torch.no_grad()
def weight_sums(weights: Iterable[Weight], device: torch.device) -> Tensor:
    """Return the sums that `weight_rms` needs, without waiting for the device. Those of several shards add up.

    They are the squares and the number of all trained weights, and the same two for those that are not adapters.

    Args:
        weights: All of a model's, in the order of its `parameters()`.
    """
    weights = list(weights)
    frozen: dict[_Sides, list[Weight]] = defaultdict(list)
    for weight in weights:
        if not weight.is_trained and len(weight.shape) > 1:
            # Three dimensions are the stacked matrices of experts.
            sides = weight.shape[1:] if len(weight.shape) == 3 else _as_matrix(weight)
            frozen[tuple(sorted(sides))].append(weight)
    adapters, others, pairs = _find_adapters([weight for weight in weights if weight.is_trained], frozen)

    # Shapes do not tell which of several equal matrices have adapters, so each counts with the share that does.
    adapted = [
        (weight, min(1, count / len(frozen[sides]))) for sides, count in pairs.items() for weight in frozen[sides]
    ]
    counted = [*((weight, 1.0) for weight in (*others, *adapters)), *adapted]
    squares = _squares_without_outliers([weight for weight, _ in counted], device)
    squares = [square if share == 1 else share * square for square, (_, share) in zip(squares, counted, strict=True)]

    adapter_elements = sum(weight.elements for weight in adapters)
    other_elements = sum(weight.elements for weight in others)
    own_part = adapter_elements / max(1, sum(math.prod(weight.shape) for weight in adapters))
    quantized = own_part * sum(share * math.prod(weight.shape) for weight, share in adapted if weight.values is None)
    zero = torch.zeros((), dtype=torch.float32, device=device)
    stacked = torch.stack([zero, *squares])
    total = stacked.sum() + USUAL_RMS**2 * quantized
    return torch.stack(
        [total, zero + (adapter_elements + other_elements), stacked[: 1 + len(others)].sum(), zero + other_elements]
    )


def weight_rms(sums: Tensor) -> Tensor:
    """Return the RMS of the trained weights, or 0 without any. Adapters do not raise that of a large head."""
    squares, elements, other_squares, other_elements = sums
    mean = squares / elements.clamp(min=1)
    other_mean = other_squares / other_elements.clamp(min=1)
    return torch.where(other_elements > _MINOR_SHARE * elements, mean.minimum(other_mean), mean).sqrt()


def _find_adapters(
    trained: list[Weight], frozen: dict[_Sides, list[Weight]]
) -> tuple[list[Weight], list[Weight], Counter[_Sides]]:
    """Return the adapters' matrices, the other trained weights, and the number of adapters for each frozen shape.

    An adapter is two consecutive matrices whose product has the shape of a frozen one, which is larger than both.
    """
    found: set[int] = set()
    pairs: Counter[_Sides] = Counter()
    matrices = [(index, _as_matrix(weight)) for index, weight in enumerate(trained) if len(weight.shape) > 1]
    for (index, first), (next_index, second) in pairwise(matrices):
        for left, right in ((second, first), (first, second)):
            sides = tuple(sorted((left[0], right[1])))
            fits = index not in found and left[1] == right[0] and sides in frozen
            if fits and math.prod(left) + math.prod(right) < math.prod(frozen[sides][0].shape):
                found |= {index, next_index}
                pairs[sides] += 1
    others = [weight for index, weight in enumerate(trained) if index not in found]
    return [trained[index] for index in sorted(found)], others, pairs


def _as_matrix(weight: Weight) -> tuple[int, int]:
    return weight.shape[0], math.prod(weight.shape[1:])


def _squares_without_outliers(weights: list[Weight], device: torch.device) -> list[Tensor]:
    """Return the squared norms, with each large tensor's RMS limited by the upper quartile of theirs.

    `nn.Embedding` starts at an RMS of 1, and would otherwise make any rate look low for the other layers.
    """
    squares = [_squared_norm(weight, device) for weight in weights]
    sizes = [weight.elements for weight in weights]
    # Adapters and vectors say nothing about the model.
    smallest = max(_SMALLEST_MATRIX, max(sizes, default=0) // _SIZE_RANGE)
    means = {index: squares[index] / size for index, size in enumerate(sizes) if size >= smallest}
    if not means:
        return squares
    limit = _OUTLIER**2 * torch.stack([*means.values()]).sort().values[3 * (len(means) - 1) // 4]
    return [means[i].minimum(limit) * sizes[i] if i in means else one for i, one in enumerate(squares)]


def _squared_norm(weight: Weight, device: torch.device) -> Tensor:
    if weight.values is None:
        return torch.zeros((), dtype=torch.float32, device=device)
    values = flatten(weight.values)[0]
    square = torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32)).square()
    if not weight.is_trained:  # No round repairs a frozen NaN.
        square = square.nan_to_num(0.0)
    return square.masked_fill(square > len(values) * _LARGEST_WEIGHTS**2, 0).to(device, torch.float32)


def _has_plain_values(weight: Tensor) -> bool:
    is_dense = type(weight.data) is Tensor and weight.layout == torch.strided and not weight.is_meta
    return is_dense and weight.dtype.itemsize > 1 and (weight.is_floating_point() or weight.is_complex())
