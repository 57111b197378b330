"""Reject a plain module whose ranks are the stages of a pipeline, although their parameters look like replicas.

A later stage receives activations and returns their gradient, so its input is a leaf that requires one. The first
stage's is not. The ranks compare their first inputs in a poll, because a stage that waited would block the pipeline.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from decent_opt.communication.votes import Polls
from decent_opt.errors import ConfigError
from decent_opt.replica.fingerprint import PIPELINE_HINT

_TOPIC = "input without a gradient"

# The hook looks its state up, so that copies and pickles of a model have none.
_watched: WeakKeyDictionary[nn.Module, tuple[Polls, RemovableHandle]] = WeakKeyDictionary()


def reject_pipeline_stages(model: nn.Module) -> None:
    """Make the first training pass raise `ConfigError` in a later stage. All ranks of the world must call this."""
    if not dist.is_initialized() or dist.get_world_size() == 1 or dist.get_backend() in ("fake", "mpi"):
        return
    with suppress(dist.DistError):  # A short program on rank 0 may have closed the store.
        polls = Polls("stages")
        if model not in _watched and not isinstance(model, torch.jit.ScriptModule):
            _watched[model] = polls, model.register_forward_pre_hook(_check_input, with_kwargs=True)


def _check_input(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if torch.compiler.is_compiling() or not torch.is_grad_enabled() or model not in _watched:
        return
    polls, hook = _watched.pop(model)
    hook.remove()
    needing_gradients = [one for one in (*args, *kwargs.values()) if isinstance(one, Tensor) and one.requires_grad]
    is_received = any(one.is_leaf and not isinstance(one, nn.Parameter) for one in needing_gradients)
    if not is_received:
        polls.answer(_TOPIC, None)
        polls.is_answered(_TOPIC)  # The store has the answer once this returns, and so before the next stage begins.
    elif polls.is_answered(_TOPIC):
        raise ConfigError(
            f"process_group must be set for the stages of a pipeline, got None. Rank {dist.get_rank()} looks like a "
            f"later stage, because its input requires a gradient and another rank's does not{PIPELINE_HINT}. If all "
            "ranks are replicas, pass process_group=dist.group.WORLD."
        )
