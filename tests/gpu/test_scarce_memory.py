"""A job that fits without decent-opt also fits with it, where little can be pinned or the GPU has the host's memory."""

import gc
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest import mock
from weakref import WeakSet

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.machines import integrated_gpu, limited_pinning
from torch import nn
from torch.distributed import fsdp

import decent_opt
from decent_opt import _pinned
from decent_opt.collectives import memory
from decent_opt.collectives.memory import MemoryPool
from decent_opt.communication.host_copy import HostCopy
from decent_opt.config import DecentConfig
from decent_opt.launcher import fast_network
from tests.gpu import frameworks
from tests.gpu.frameworks import fsdp2, launched, on_hosts, zero

pytestmark = pytest.mark.emulated
long = pytest.mark.long
GPU = torch.device("cuda", 0)
WIDTH = 128
LAYERS = 8
WEIGHT_BYTES = LAYERS * WIDTH**2 * 2  # in bfloat16, which is the size of the cache on two hosts


@contextmanager
def pinning_at_most(nbytes):
    with mock.patch.object(_pinned._process, "may_pin", True), limited_pinning(nbytes):
        yield


def test_the_emulator_fails_to_pin_as_cuda_does():
    with limited_pinning(1024):
        torch.empty(600, dtype=torch.uint8, pin_memory=True)  # torch rounds it up, and keeps it when it is dropped.
        with pytest.raises(RuntimeError, match="CUDA error: out of memory"):
            torch.empty(1, pin_memory=True)
        torch.ones(1, device=GPU)
        assert torch.cuda.cudart().cudaHostRegister(torch.empty(1).data_ptr(), 4, 0) == 2
        with pytest.raises(RuntimeError, match="CUDA error: out of memory"):  # the last error, which this clears
            torch.ones(1, device=GPU)
        torch.ones(1, device=GPU)
        torch.accelerator.empty_host_cache()
        torch.empty(1, pin_memory=True)


def test_only_one_module_pins_memory():
    files = [path for path in Path(decent_opt.__file__).parent.rglob("*.py") if "pin_memory" in path.read_text("utf-8")]
    assert [path.name for path in files] == ["_pinned.py"]


def test_copies_continue_in_pageable_memory_after_one_warning(caplog):
    values = torch.arange(1000.0, device=GPU)
    with pinning_at_most(100):
        for _ in range(2):
            assert torch.equal(_pinned.uploaded(HostCopy(values).read(), GPU), values)
    assert caplog.text.count("cannot pin more host memory (CUDA error: out of memory)") == 1


@pytest.mark.parametrize("limit", [2**16, 2**16 + 2**15, 2**17 - 1])
def test_the_cache_leaves_pinned_memory_for_the_script(limit):
    with pinning_at_most(limit):
        pool = MemoryPool(DecentConfig())
        buffers = [pool.allocate(1024, torch.uint8, GPU) for _ in range(256)]
        assert buffers[0].is_pinned()
        assert not buffers[-1].is_pinned()
        torch.empty(2**15, dtype=torch.uint8, pin_memory=True)


@pytest.mark.parametrize(("kernel", "pins"), [("6.6.87.2-microsoft-standard-WSL2", False), ("6.8.0-52-generic", True)])
def test_nothing_is_pinned_under_wsl2(kernel, pins):
    with (
        mock.patch("platform.release", return_value=kernel),
        mock.patch.object(_pinned, "_process", _pinned._Process()),
    ):
        assert MemoryPool(DecentConfig()).allocate(4, torch.uint8, GPU).is_pinned() == pins
        assert HostCopy(torch.ones(4, device=GPU)).read().is_pinned() == pins


def with_and_without_pinning(train, options):
    expected = launched(train, **options)
    with pinning_at_most(4096 * dist.get_rank()):  # Rank 0 can pin nothing, and rank 1 a part.
        found = launched(train, **options)
        assert not _pinned._process.may_pin
    assert torch.equal(found, expected)


@pytest.mark.parametrize(
    ("train", "options"),
    [
        pytest.param(partial(fsdp2, 4), {"micro_batches": 2}, id="fsdp2"),
        pytest.param(partial(fsdp2, 4), {"algorithm": "sparse"}, id="sparse", marks=long),
        pytest.param(partial(zero, 2), {}, id="zero2", marks=long),
    ],
)
def test_results_do_not_depend_on_what_each_rank_can_pin(ranks, train, options):
    on_hosts(ranks, partial(with_and_without_pinning, train, options))


def train_with_adam(rows=2048):
    """Train with activations that dwarf the model. Return the cache's size after each step, and its place."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    for module in (*model, model):
        fsdp.fully_shard(module, mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16))
    optimizer = torch.optim.AdamW(model.parameters())
    x = torch.randn(rows, WIDTH, device="cuda")
    sizes = []
    for _ in range(4):
        for _ in range(2):
            model(x).float().square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        sizes.append(sum(pool.nbytes for pool in memory.pools))
    return sizes, {pool.device.type for pool in memory.pools}


@contextmanager
def fresh_machine(nbytes):
    gc.collect()
    with mock.patch.object(memory, "pools", WeakSet()), integrated_gpu(nbytes):
        yield


# The size of the bandwidth test's messages depends on timing, and can exceed all memory of so small a machine.
@mock.patch.object(fast_network, "measure_bits_per_gpu", mock.Mock(return_value=1e9))
def train_with_little_to_spare():
    with fresh_machine(2**30):
        before = torch.cuda.memory_allocated()
        launched(train_with_adam, micro_batches=2, cache_gb=0.0)
        needed = torch.cuda.max_memory_allocated() - before
    # The whole cache would fit half of what is free at the start, but not beside the activations.
    assert needed > 4 * WEIGHT_BYTES
    with fresh_machine(needed + WEIGHT_BYTES * 3 // 4):
        sizes, _ = launched(train_with_adam, micro_batches=2)
    assert 0 < sizes[-1] <= WEIGHT_BYTES * 3 // 8


def test_the_cache_takes_half_of_what_training_leaves_of_shared_memory(ranks):
    on_hosts(ranks, train_with_little_to_spare)


def train_with_plenty(is_integrated):
    with fresh_machine(2**30) if is_integrated[dist.get_rank()] else mock.patch.object(memory, "pools", WeakSet()):
        return launched(partial(train_with_adam, 8), micro_batches=2)


@pytest.mark.parametrize("is_integrated", [(True, True), (True, False)], ids=["both", "one"])
def test_an_integrated_gpu_caches_and_holds_in_its_own_memory_from_the_third_step(ranks, is_integrated):
    full = WEIGHT_BYTES + WEIGHT_BYTES // 2  # with the held gradients
    assert on_hosts(ranks, partial(train_with_plenty, is_integrated))[0] == ([0, 0, full, full], {"cuda"})


def train_on_integrated_gpu(train, options):
    with mock.patch.object(frameworks, "STEPS", 5):
        expected = launched(train, **options)
        with fresh_machine(2**30), mock.patch.object(MemoryPool, "_charge", autospec=True, return_value=True) as charge:
            found = launched(train, **options)
    assert {call.args[0].device.type for call in charge.call_args_list} == {"cuda"}
    # Gradients that are not held are summed in another order, and bfloat16 has 8 bits.
    assert frameworks.relative_error(found.float(), expected.float()) < 2**-6


@long
@pytest.mark.parametrize(
    ("train", "options"),
    [
        pytest.param(partial(zero, 2), {"lossless": True}, id="zero2"),
        pytest.param(partial(zero, 3), {"lossless": True}, id="zero3"),
        pytest.param(frameworks.fsdp1, {"lossless": True}, id="fsdp1"),
        pytest.param(fsdp2, {"algorithm": "sparse", "micro_batches": 1}, id="sparse"),
    ],
)
def test_every_engine_starts_its_cache_late_on_an_integrated_gpu(ranks, train, options):
    on_hosts(ranks, partial(train_on_integrated_gpu, train, options))


def test_skipped_and_repeated_updates_do_not_end_the_wait():
    optimizer = torch.optim.SGD([torch.zeros(1)])
    with fresh_machine(2**20):
        pool = MemoryPool(DecentConfig())
        for updates in (0, 0, 2, 0, 1):
            pool.note_pass()
            assert pool.allocate(1, torch.uint8, GPU) is None
            for _ in range(updates):
                optimizer.step()
        pool.note_pass()
        assert pool.allocate(1, torch.uint8, GPU).is_cuda
        assert not pool.is_exhausted


@pytest.mark.parametrize("cache_device", [None, "cpu", "gpu"])
def test_an_explicit_limit_holds_from_the_start_on_an_integrated_gpu(cache_device):
    with fresh_machine(2**20):
        pool = MemoryPool(DecentConfig(cache_gb=1e-6, cache_device=cache_device))
        assert pool.allocate(512, torch.uint8, GPU).is_cuda == (cache_device != "cpu")
        assert pool.allocate(512, torch.uint8, GPU) is None


def test_the_budget_respects_a_gpu_that_may_use_only_a_part_of_the_memory():
    with fresh_machine(2**20), mock.patch.object(memory, "available_host_bytes", return_value=2**30):
        pool = MemoryPool(DecentConfig(cache_device="gpu"), can_wait=False)
        assert pool.allocate(2**19 + 1, torch.uint8, GPU) is None
        assert pool.allocate(2**19, torch.uint8, GPU) is not None
