"""Whether the workers' first gradients are noise."""

import pytest
import torch

from decent_opt.algorithms.onebit.second_moment import are_noise
from decent_opt.communication import connect
from decent_opt.testing import run_ranks


def verdict(rank, common, absent):
    own, shared = (torch.randn(5000, generator=torch.Generator().manual_seed(seed)) for seed in (rank, 9))
    moments = [*(own + common * shared).split([3, 4000, 997])]
    return are_noise(moments, [None] * 3 if rank in absent else moments, connect(), None)


@pytest.mark.parametrize(
    ("common", "absent", "noise"),
    [(0, (), True), (1, (), False), (0, (0,), True), (1, (0,), False), (0, (0, 1), False), (0, (0, 1, 2), False)],
)
def test_workers_without_a_step_do_not_count(common, absent, noise):
    assert run_ranks(verdict, 3, "loopback", (common, absent)) == [noise] * 3
