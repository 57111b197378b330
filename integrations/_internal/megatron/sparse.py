"""What `sparse` needs from a Megatron model: its master weights, its tied weights, and the steps that it skips."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decent_opt.errors import ConfigError
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.duplicates import unmarked_parameters
from decent_opt.integrations._internal.megatron.buckets import Bucket
from decent_opt.sparse.method import Sparse
from decent_opt.sparse.public_weights import ONE_PARAMETER, Spans, spans_in


def prepare_model(model: Any, buckets: Iterable[Bucket], sparse: Sparse, hooks: Replacements) -> None:
    """Connect a model chunk to its state.

    Raises:
        ConfigError: With float16, whose loss scale the model does not know.
    """
    if sparse.config.slices > 1 and any(p.requires_grad and p.dtype == torch.float16 for p in model.parameters()):
        raise ConfigError("Megatron's weights must be bfloat16 or float32 with sparse, got float16. Use --bf16.")
    keys = {parameter: key for bucket in buckets for parameter, key in bucket.keys.items()}
    # Another pipeline stage has a copy, and may be spread differently over the hosts.
    tied = {parameter for parameter in keys if getattr(parameter, "shared_embedding", False)}
    sparse.dense_keys = {keys[parameter] for parameter in tied}
    shared = tied | unmarked_parameters(model.parameters(), model.tp_group.size())
    sparse.weights.locate = partial(_master_weights, list(keys), shared)
    hooks.after(model, "zero_grad_buffer", sparse.discard)
    hooks.after(model, "load_state_dict", sparse.restart)


def _master_weights(parameters: list[Tensor], shared: set[Tensor], tensors: Sequence[Tensor]) -> dict[Tensor, Spans]:
    """Find the float32 copies of 16-bit parameters, and the views of the others."""
    found: dict[Tensor, Spans] = {}
    for parameter in parameters:
        if (master := getattr(parameter, "main_param", None)) is not None:
            found[master] = () if parameter in shared else ONE_PARAMETER
    storages = {parameter.untyped_storage().data_ptr() for parameter in parameters}
    for tensor in tensors:
        is_view = not hasattr(tensor, "to_local") and tensor.untyped_storage().data_ptr() in storages
        if is_view and tensor not in found:
            found[tensor] = spans_in(tensor, (parameter for parameter in parameters if parameter not in shared))
    return found
