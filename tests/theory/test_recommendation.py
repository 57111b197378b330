"""The planner decides between the default and plain training only beyond its own error."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decent_opt.communication.bandwidth_test import FAST_BITS_PER_GPU
from decent_opt.theory.methods import DDP
from decent_opt.theory.plan import plan
from decent_opt.theory.recommendation import Verdict, default_row, recommended, verdict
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
    ("share", "processor", "steps_aside"), [(0.99, GPU, False), (1.0, GPU, True), (1.0, Processor(), False)]
)
def test_the_default_steps_aside_at_the_launchers_rate(share: float, processor: Processor, steps_aside: bool) -> None:
    link = Link(share * FAST_BITS_PER_GPU / 8 * JOB.gpus_per_host, 0.0)
    assert default_row(plan(JOB, link, processor)).steps_aside == steps_aside
