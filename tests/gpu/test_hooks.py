"""Gradient hooks on the fake CUDA device, with collectives that behave like NCCL's."""

from __future__ import annotations

import pytest
import torch

from tests.gpu.checking import checked
from tests.gpu.fake import fake_cuda, fake_triton
from tests.gpu.hook_training import HOOKS, gradients
from tests.helpers.combinations import quick


@pytest.mark.parametrize("kind", quick(["blocks"], HOOKS))
def test_gradients_match_cpu_and_memory_is_not_freed_early(kind: str) -> None:
    expected, _ = gradients(kind, "cpu", 4)
    with fake_cuda(), checked():
        found, log = gradients(kind, "cuda", 4)
    assert all(torch.allclose(x, same, atol=1e-6) for x, same in zip(found, expected, strict=True))
    assert not log.stops


def test_signs_take_as_many_kernels_for_many_parameters_as_for_few() -> None:
    pytest.importorskip("triton")
    with fake_cuda(), fake_triton(run=False), checked():
        logs = [gradients("signs", "cuda", layers)[1] for layers in (2, 20)]
    assert logs[0].kernels == logs[1].kernels < 100
