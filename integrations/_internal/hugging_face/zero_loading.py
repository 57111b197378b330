"""Load a ZeRO-3 model on every host, so that its weights do not cross the slow link at start-up.

Under ZeRO-3, transformers reads the checkpoint, or initializes a new model, only where `get_rank()` is 0, and
DeepSpeed then broadcasts each parameter from the first rank of the group that shards it. With one group per host, the
other hosts would keep uninitialized memory. During these two calls, `get_rank()` therefore counts within the group.
"""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Callable
from functools import wraps
from typing import Any

import torch.distributed as dist
from torch import nn

from decent_opt._patching import once, patch
from decent_opt.integrations._internal.deepspeed.sharding import answering_rank

logger = logging.getLogger(__name__)


@once
def load_on_every_host() -> None:
    """Make the first rank of each shard group load or initialize ZeRO-3 models. Idempotent, not collective."""
    import transformers
    from transformers.integrations import deepspeed

    load = inspect.getattr_static(transformers.PreTrainedModel, "_load_pretrained_model", None)
    if isinstance(load, staticmethod):
        patch("transformers.PreTrainedModel", _load_pretrained_model=staticmethod(_per_group(load.__func__)))
    elif os.environ.get("RANK", "0") == "0":
        logger.warning(
            "transformers %s has no static method PreTrainedModel._load_pretrained_model, so with ZeRO-3 only the "
            "first host loads pretrained weights, and it sends them to the others when the engine is built.",
            transformers.__version__,
        )
    # Without this function, too, the engine copies the first host's weights to the others.
    if hasattr(deepspeed, "initialize_weights_zero3"):
        patch(deepspeed.__name__, initialize_weights_zero3=_per_group(deepspeed.initialize_weights_zero3))


def _per_group(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function of a model so that it sees the ranks of the group that shards the model."""

    @wraps(function)
    def in_shard_group(model: nn.Module, *args: Any, **kwargs: Any) -> Any:
        groups = (getattr(parameter, "ds_process_group", None) for parameter in model.parameters())
        group = next((group for group in groups if group is not None), None)
        if group is None:
            return function(model, *args, **kwargs)
        with answering_rank(dist.get_rank(group)):
            return function(model, *args, **kwargs)

    return in_shard_group
