"""The row of DDP against measurements that others have published, on clusters of GPUs.

Where a source gives the time of one host alone, that is the step; else what its fastest method without waiting takes.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest

from decent_opt.planner.hardware import Link
from decent_opt.planner.job import Job
from decent_opt.planner.step_time import step
from tests.planner.estimates import DDP, GPU

NVLINK = 130e9  # bytes per second, of V100


class Published(NamedTuple):
    """A step as it was measured."""

    seconds: float
    job: Job
    link: Link


def tcp(gbit: float, latency: float = 5e-5) -> Link:
    return Link.nominal(1e9 * gbit, latency, NVLINK, rdma=False, trees=True)


def infiniband(gbit: float) -> Link:
    return Link.nominal(1e9 * gbit, 5e-6, NVLINK, rdma=True, trees=True)


# tutorials.baguasys.com/benchmark, "Trade-off of algorithms regarding network conditions": epochs of BERT-Large on
# SQuAD (88,524 samples) with 16 hosts of 8 V100 and 6 samples a GPU, read from the figures. Latency and bandwidth were
# changed by hand. An epoch without waiting takes 62 s.
STEPS = 88_524 / (128 * 6)
BERT_LARGE = Job(128, 335e6, 62 / STEPS, 8)

PUBLISHED = {
    **{
        f"latency-bound: BERT-Large, 128 GPUs, 100 Gbit/s, {ms} ms": Published(
            epoch / STEPS, BERT_LARGE, tcp(100, ms / 1000)
        )
        for ms, epoch in {1: 290, 2: 498, 3: 695, 4: 858, 5: 904}.items()
    },
    **{
        f"BERT-Large, 128 GPUs, {gbit} Gbit/s": Published(epoch / STEPS, BERT_LARGE, tcp(gbit))
        for gbit, epoch in {1: 2585, 2: 1290, 4: 645, 8: 325}.items()
    },
    # github.com/pytorch/pytorch, benchmarks/distributed/ddp/README.md: 2 DGX-1 of 8 V100, 4 x 100 Gbit/s InfiniBand.
    "ResNet-101, 16 GPUs": Published(0.179, Job(16, 44.5e6, 0.162, 8), infiniband(400)),
    # github.com/NVIDIA/DeepLearningExamples, PyTorch/LanguageModeling/Transformer-XL/README.md: 8 DGX-2H of 16 V100 and
    # 8 x 100 Gbit/s InfiniBand, the large model in FP32, 4 x 384 tokens a GPU; 514,500 tokens/s, one host 69,070.
    "Transformer-XL, 128 GPUs": Published(
        128 * 4 * 384 / 514_500, Job(128, 257e6, 16 * 4 * 384 / 69_070, 16), infiniband(800)
    ),
}


@pytest.mark.parametrize("name", PUBLISHED)
def test_ddp_is_within_30_percent_of_what_was_published(name: str) -> None:
    measured, job, link = PUBLISHED[name]
    assert step(job, link, GPU, DDP).seconds == pytest.approx(measured, rel=0.3)


def test_latency_dominates_latency_bound_case() -> None:
    """With 4 ms a step takes 7 times as long as without, and a plan that knew no latency would be far off."""
    with_them, job, _ = PUBLISHED["latency-bound: BERT-Large, 128 GPUs, 100 Gbit/s, 4 ms"]
    assert step(job, tcp(100, 0), GPU, DDP).seconds < 0.3 * with_them
