"""Every engine connects, pauses, resumes and steps aside on CUDA without a race, and trains as without decent-opt."""

import re
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.nccl import Communicator

from decent_opt.exchange.attachment import attachment_of
from decent_opt.launcher import fast_network
from tests.gpu.frameworks import on_hosts
from tests.integrations.engine_scripts import (
    TRAINING,
    assert_close,
    launched,
    pauses_and_resumes,
    plain,
    play,
    sent_messages,
)
from tests.integrations.engines import DRIVERS, Ddp, Megatron, Model, Zero
from tests.integrations.measured_runs import STEPS, comparing

pytestmark = pytest.mark.gpu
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


def in_the_middle_range(driver, plain_seconds):
    with (
        mock.patch.object(fast_network, "UNCERTAIN_BITS_PER_GPU", 1.0),
        comparing(driver.but(device="cuda"), lossless=False, flag="") as (run, output, clock),
    ):
        for _ in range(STEPS):
            with sent_messages() as sizes:
                play(run, "l ")
            clock.now += 1 if attachment_of(run.model).is_active else plain_seconds
    return bool(sizes), output.getvalue()


@pytest.mark.parametrize(("plain_seconds", "flag"), [(0.6, "off"), (1.5, "allreduce")])
@pytest.mark.parametrize("driver", PARAMETERS[1:], ids=repr)
def test_in_the_middle_range_the_default_keeps_whichever_is_faster(ranks, driver, plain_seconds, flag):
    results = on_hosts(ranks, partial(in_the_middle_range, driver, plain_seconds), (0, 0, 1, 1))
    assert [is_compressed for is_compressed, _ in results] == [flag != "off"] * 4
    assert re.search(f"for reproducible runs, use .*{flag}", results[0][1])


def late_connections(driver):
    """Return the operations that NCCL would have to connect for after the first forward pass."""
    used = set()
    run_calls = Communicator.run

    def record(communicator, calls, is_batch):
        if communicator.options.group_name.startswith("decent"):
            rings = {"broadcast": "all_gather", "reduce": "reduce_scatter"}  # They share those connections.
            used.update(
                (communicator, rings.get(name, name), name in ("send", "recv") and peer)
                for name, _, _, peer, _ in calls
            )
        run_calls(communicator, calls, is_batch)

    driver = driver.but(device="cuda")
    with mock.patch.object(Communicator, "run", record), launched(driver, algorithm="allreduce") as (run, _):
        with torch.no_grad() if isinstance(driver, Ddp) else nullcontext():
            run.loss(0)
        early = set(used)
        play(run, "ml l ")
    assert early
    return [operation for _, *operation in used - early]


@pytest.mark.emulated
@pytest.mark.parametrize("driver", PARAMETERS, ids=repr)
def test_all_connections_are_made_before_the_first_backward_pass(ranks, driver):
    assert on_hosts(ranks, partial(late_connections, driver), (0, 0, 1, 1)) == [[]] * 4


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
