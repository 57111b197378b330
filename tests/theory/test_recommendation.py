"""The planner decides between the default and plain training only beyond its own error."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decent_opt.communication.bandwidth_test import FAST_BITS_PER_GPU, UNCERTAIN_BITS_PER_GPU
from decent_opt.theory.methods import DDP
from decent_opt.theory.plan import plan
from decent_opt.theory.recommendation import Verdict, default_row, own_baseline, recommended, verdict
from decent_opt.theory.time import Job, Link, Processor

JOB = Job(16, 1e9, 1.0, 8)
GPU = Processor(memory=80e9)


@pytest.mark.parametrize(
    ("plain_seconds", "default_seconds", "expected"),
    [
        (2.0, 1.53, Verdict.DEFAULT),
        (2.0, 1.55, Verdict.UNDECIDED),
        (2.0, 2.59, Verdict.UNDECIDED),
        (2.0, 2.61, Verdict.PLAIN),
        (1.06, 1.0, Verdict.UNDECIDED),
        (1.04, 1.0, Verdict.PLAIN),  # Compute alone takes a second, so there is nothing to gain.
    ],
)
def test_a_difference_must_exceed_the_error(plain_seconds: float, default_seconds: float, expected: Verdict) -> None:
    rows = plan(JOB, Link(1e9, 0.0), GPU)
    ddp = next(row for row in rows if row.method.name == DDP)
    plain = replace(ddp, seconds=plain_seconds, trains=JOB.step / plain_seconds)
    default = replace(default_row(rows), seconds=default_seconds)
    assert verdict([plain, default]) is expected
    assert recommended([plain, default]) is (plain if expected is Verdict.PLAIN else default)


@pytest.mark.parametrize(
    ("bits", "processor", "compares", "steps_aside"),
    [
        (0.99 * UNCERTAIN_BITS_PER_GPU, GPU, False, False),
        (UNCERTAIN_BITS_PER_GPU, GPU, True, False),
        (0.99 * FAST_BITS_PER_GPU, GPU, True, False),
        (FAST_BITS_PER_GPU, GPU, False, True),
        (UNCERTAIN_BITS_PER_GPU, Processor(), False, False),
        (FAST_BITS_PER_GPU, Processor(), False, False),
    ],
)
def test_the_ranges_are_the_launchers(bits: float, processor: Processor, compares: bool, steps_aside: bool) -> None:
    default = default_row(plan(JOB, Link(bits / 8 * JOB.gpus_per_host, 0.0), processor))
    assert (default.compares, default.steps_aside) == (compares, steps_aside)


def test_a_plain_ring_passes_all_other_shards_over_pcie() -> None:
    job = Job(8, 8e9, 1.0, 4, precision="bf16-mixed", engine="fsdp2")
    rows = plan(job, Link.nominal(800e9, 1e-5, inside=12e9, rdma=True), GPU)
    assert own_baseline(rows).seconds == pytest.approx(7 / 8 * job.fsdp_bytes / 12e9, rel=0.01)
