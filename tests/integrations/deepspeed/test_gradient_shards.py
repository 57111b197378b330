"""What ZeRO's step reads after the exchange: gradients on its own stream, and the norms of offloaded ones."""

from __future__ import annotations

from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch

from decent_opt.integrations._internal.deepspeed.allreduce import AllReduceEngine
from decent_opt.integrations._internal.deepspeed.gradient_shards import GradientSlice, gradient_shards


def offloaded_shards(stage: int, values: torch.Tensor) -> Any:
    """Return the shards of a stand-in engine with one gradient."""
    engine = mock.Mock(device=torch.device("cuda", 0), zero_optimization_stage=lambda: stage)
    engine.optimizer.norm_for_param_grads = {}
    with mock.patch("torch.distributed.get_rank", return_value=0):
        shards: Any = gradient_shards(engine)
    shards.slices = lambda: [GradientSlice(values, values.shape, 0, values)]
    return shards


def test_the_overflow_check_of_stage_3_waits_for_the_exchange() -> None:
    shards = offloaded_shards(3, torch.ones(4))
    enqueued = []
    awaited = []
    shards.zero.inf_or_nan_tracker.fill_ = lambda overflow: enqueued.append("flag")
    shards.zero.reduce_and_partition_stream.wait_stream = awaited.extend
    engine = mock.Mock(_shards=shards, _bucket_bytes=64, _average_slices=lambda *_: enqueued.append("gradients"))
    with mock.patch.object(torch.cuda, "current_stream", return_value=enqueued):
        AllReduceEngine._average_shards(engine)
    assert awaited == ["gradients", "flag"]


@pytest.mark.parametrize("scale", [1e-4, 1e20])  # The squares of the second overflow float32.
def test_offloaded_norms_have_the_precision_of_float64(scale: float) -> None:
    values = scale * torch.randn(2**21 + 5, generator=torch.Generator().manual_seed(0))
    shards = offloaded_shards(2, values)
    shards.refresh_norms(shards.slices())
    (norm,) = shards.zero.norm_for_param_grads.values()
    assert float(norm) == pytest.approx(np.linalg.norm(values.numpy().astype(np.float64)), rel=1e-10)
    assert shards.zero.local_overflow is False
