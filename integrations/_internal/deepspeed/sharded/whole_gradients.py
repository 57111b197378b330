"""The all-reduce of stage 0 and `BF16_Optimizer`, in which every rank needs whole gradients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.integrations._internal.duplicates import duplicates_of_engine


@torch.no_grad()
def average_gradients(
    engine: Any,
    allreduce: QuantizedAllReduce,
    plain: Callable[..., None],
    gradients: list[Any],
    elements_per_buffer: int,
) -> None:
    """Run `_reduce_non_expert_gradients`, which keeps only the sparse gradients and those of shared weights."""
    views = _views_of_flat_buffers(engine.optimizer, gradients)
    # Stages may be spread differently over the hosts, so quantization would let a tied weight's copies drift apart.
    ties = engine.module.get_tied_weights_and_groups() if engine.pipeline_parallelism else []
    weights = duplicates_of_engine(engine).union(weight for weight, _ in ties)
    shared = (views.get(weight, weight.grad) for weight in weights)
    addresses = {gradient.data_ptr() for gradient in shared if gradient is not None and not gradient.is_sparse}
    exact = []
    quantized = []
    for gradient in list(views.values()) or gradients:
        if isinstance(gradient, Tensor) and gradient.data_ptr() not in addresses:
            quantized.append(gradient)
        else:
            exact.append(gradient)
    plain(exact, elements_per_buffer)
    # Positions identify the gradients only among equally many, because a script may freeze parameters.
    allreduce.average_(quantized, [(index, len(quantized)) for index in range(len(quantized))])
    factor = engine.sequence_parallel_size if engine.gradient_average else allreduce.size
    if factor != 1:
        for gradient in quantized:
            gradient.mul_(factor)


def _views_of_flat_buffers(optimizer: Any, gradients: list[Any]) -> dict[Tensor, Tensor]:
    """Cut the buffers of `BF16_Optimizer` into each parameter's gradient. As vectors, they would not be quantized."""
    views: dict[Tensor, Tensor] = {}
    for group, flat in enumerate(getattr(optimizer, "fp32_groups_gradients_flat", ())):
        if any(flat is gradient for gradient in gradients):  # Those of experts are reduced elsewhere.
            pairs = zip(optimizer.bf16_groups[group], optimizer.fp32_groups_gradients[group], strict=True)
            views |= {parameter: values.view(parameter.shape) for parameter, values in pairs if len(values)}
    return views
