"""Every engine pauses, resumes and steps aside on CUDA without a race, and trains as it does without decent-opt."""

from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.integrations._internal.launcher import fast_network
from tests.gpu.frameworks import on_hosts
from tests.integrations.engine_scripts import TRAINING, assert_close, launched, pauses_and_resumes, plain, play
from tests.integrations.engines import DRIVERS, Megatron, Model, Zero
from tests.integrations.measured_runs import STEPS, comparing

pytestmark = pytest.mark.emulated
QUICK = ("Ddp", "Fsdp2")
PARAMETERS = [pytest.param(one, marks=() if repr(one) in QUICK else pytest.mark.long) for one in DRIVERS]


def on_cuda(driver):
    streams = {"zero": {"overlap_comm": True}} if isinstance(driver, Zero) else {}
    pauses_and_resumes(dist.get_rank(), driver.but(device="cuda", **streams))


@pytest.mark.parametrize("driver", PARAMETERS, ids=repr)
def test_pausing_and_resuming_changes_no_result(ranks, driver):
    on_hosts(ranks, partial(on_cuda, driver), (0, 0, 1, 1))


def on_a_fast_network(driver):
    driver = driver.but(device="cuda")
    start, expected = plain(driver, TRAINING)
    with (  # The emulated network is slow.
        mock.patch.object(fast_network, "FAST_BITS_PER_GPU", 1.0),
        launched(driver) as (run, output),
    ):
        assert_close([*play(run, TRAINING), run.weights() - start], expected, tolerance=0)
    assert (f"training with plain {driver.name}" in output.getvalue()) == (dist.get_rank() == 0)


@pytest.mark.parametrize("driver", PARAMETERS[1:], ids=repr)  # The launcher does not know the toy engine.
def test_the_default_measures_nccl_and_steps_aside(ranks, driver):
    on_hosts(ranks, partial(on_a_fast_network, driver), (0, 0, 1, 1))


def with_a_frozen_model(settings, comes_first):
    driver = Megatron(device="cuda", settings=settings)
    with comparing(driver) as (run, output, clock):
        frozen = driver.wrap(Model().cuda().requires_grad_(False))
        run = driver.start() if comes_first else run
        for _ in range(STEPS):
            frozen(torch.ones(2, 48, device="cuda"))
            play(run, "l ")
            clock.now += 1
    assert ("times as fast" in output.getvalue()) == (dist.get_rank() == 0)


@pytest.mark.parametrize("comes_first", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("is_sharded", [True, pytest.param(False, marks=pytest.mark.long)])
def test_compare_measures_beside_a_megatron_model_without_buckets(ranks, is_sharded, comes_first):
    on_hosts(ranks, partial(with_a_frozen_model, {"use_distributed_optimizer": is_sharded}, comes_first), (0, 0, 1, 1))
