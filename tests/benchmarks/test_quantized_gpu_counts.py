"""The counted GPU costs of the quantized all-reduce stay within their targets for a 1B model."""

from __future__ import annotations

import pytest
import torch

from benchmarks.quantized_gpu_counts import count, llama_shapes

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("workers", "host_size"), [(2, 1), (3, 1), (8, 8)])
def test_launches_memory_traffic_and_scratch(workers: int, host_size: int) -> None:
    counts = count(llama_shapes(), torch.float32, 4, workers, host_size)
    assert 3 * counts.buckets <= counts.launches.total() <= 1000
    assert 4 < counts.bytes_per_parameter <= 30
    assert 0 < counts.scratch_bytes <= 3 * counts.mean_bucket_bytes
