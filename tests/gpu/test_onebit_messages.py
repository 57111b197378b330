"""The messages of 1-bit sync on a GPU: what is copied when, and where whole second moments are kept."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest import mock

import pytest
import torch
from emulated_gpu.checks import counted

from decent_opt import Decentralized
from decent_opt.algorithms.onebit import exchange, second_moment_sync, whole_moments
from decent_opt.buckets import compressed_allreduce, transfer
from decent_opt.buckets.compressed_allreduce import CompressedAllReduce
from decent_opt.buckets.host_copy import HostCopy, copies, uploads
from decent_opt.communication.loopback import LoopbackTransport, Turns
from decent_opt.testing import run_ranks
from tests.gpu.local_training import VECTOR_SIZE, train_vector

pytestmark = pytest.mark.gpu
DEVICE = torch.device("cuda", 0)
BUCKETS = 6
WHOLE = 1  # the round that sends whole second moments
USUAL = 2  # the first of the rounds that send a part of them
STEPS = 5
train = partial(train_vector, bucket_mb=4e-6 * VECTOR_SIZE / BUCKETS, waiting_rounds=0)


@pytest.fixture(autouse=True)
def short_schedule() -> Iterator[None]:
    with (
        mock.patch.object(Turns, "PATIENCE", 0.0),  # A rank would keep its turn while it waits for its message thread.
        mock.patch.multiple(second_moment_sync, WHOLE=(WHOLE + 1,), EVERY=USUAL + 1),
        mock.patch.multiple(whole_moments, PIECES=2, MIN_PIECE=1),
    ):
        yield


@pytest.mark.long
@pytest.mark.parametrize("workers", [2, 3])
def test_second_moments_match_cpu_and_resume_bit_exactly(workers: int) -> None:
    expected = run_ranks(train, workers, "loopback", ("cpu", range(STEPS)))
    saved = run_ranks(train, workers, "loopback", ("cuda", range(WHOLE + 1)))
    resumed = run_ranks(train, workers, "loopback", ("cuda", range(WHOLE + 1, STEPS), saved))
    uninterrupted = run_ranks(train, workers, "loopback", ("cuda", range(STEPS)))
    for one, other, on_cpu in zip(uninterrupted, resumed, expected, strict=True):
        assert torch.equal(one["x"], other["x"]) and torch.equal(one["v"], other["v"])
        assert torch.allclose(one["v"], on_cpu["v"], rtol=1e-4)  # the C kernels round differently


@pytest.mark.parametrize("workers", [0, 3])
def test_the_mean_of_whole_second_moments_does_not_depend_on_the_pieces(workers: int) -> None:
    generator = torch.Generator().manual_seed(0)
    payloads = torch.empty(workers, second_moment_sync.nbytes(slice(0, 101)), dtype=torch.uint8)
    for payload in payloads:
        second_moment_sync.encode(torch.randn(101, generator=generator).square(), payload)
    found = torch.full(payloads.shape[1:], 7, dtype=torch.uint8)
    expected = found.cuda()
    whole_moments.encode_mean(list(payloads), found, 5, DEVICE)
    second_moment_sync.encode_mean(list(payloads.cuda()), expected, 5)
    assert torch.equal(found, expected.cpu())


@pytest.mark.long
def test_whole_second_moments_stay_in_host_memory_which_is_then_released() -> None:
    def buffers(step: int, optimizer: Decentralized) -> tuple[Any, ...]:
        optimizer.rounds.finish_round()
        messages = optimizer.rounds.algorithm.messages
        on_device = [(one.data_ptr(), len(one)) for both in messages._codec._buffers.values() for one in both]
        kept = (*messages._host_buffers._kept.values(), *messages.all_reduce._buffers._kept.values())
        trailers = {one.device.type for _, *both in messages.received_moments for one in both}
        return on_device, [(one.untyped_storage().data_ptr(), len(one)) for one in kept], trailers

    with mock.patch.object(exchange, "release_pinned_memory") as release:
        seen = run_ranks(train, 3, "loopback", ("cuda", range(STEPS), None, buffers))[0]["seen"]
    on_device, on_host, trailers = zip(*seen, strict=True)
    assert all(of_step == on_device[0] for of_step in on_device)
    assert trailers == (set(), {"cpu"}, {"cuda"}, {"cuda"}, {"cuda"})
    assert on_host[-1] == on_host[-2]
    assert max(size for _, size in on_host[-1]) < VECTOR_SIZE / BUCKETS < min(size for _, size in on_host[WHOLE])
    assert release.call_count == 3  # once on each worker


@pytest.mark.long
def test_waves_are_sent_and_uploaded_one_by_one() -> None:
    events: list[str] = []
    syncs: list[str] = []
    thread = threading.local()

    def recording(owner: Any, name: str, event: str) -> Any:
        plain = getattr(owner, name)

        def record(*args: Any) -> Any:
            if getattr(thread, "is_recorded", False):
                events.append(event)
            return plain(*args)

        return mock.patch.object(owner, name, record)

    def run(self: CompressedAllReduce, *args: Any, plain: Any = CompressedAllReduce.exchange) -> Any:
        thread.is_recorded = self._transport.rank == 0 and args[2] == USUAL
        with counted() as counts:
            traffic = plain(self, *args)
        if thread.is_recorded:
            syncs.extend(counts.syncs)
        return traffic

    with (
        mock.patch.object(CompressedAllReduce, "exchange", run),
        recording(HostCopy, "read", "download"),
        recording(LoopbackTransport, "post", "post"),
        recording(compressed_allreduce, "on_device", "upload"),
        recording(compressed_allreduce, "finish_copying", "wait"),
        recording(compressed_allreduce, "check", "check"),
        recording(transfer, "to_device", "upload"),
    ):
        run_ranks(train, 3, "loopback", ("cuda", range(USUAL + 1)))
    # Two waves of three buckets. Neither the worker's own message nor its own mean is uploaded.
    scatter = ["download"] * 3 + ["post"]
    reduce = ["check"] * 2 + ["upload"] * 2 + ["wait", "post"]
    assert events == 2 * scatter + 2 * reduce + 4 * ["check", "upload"]
    assert all(sync.lower().startswith("event") for sync in syncs), syncs  # no blocking copy
    assert copies(DEVICE).priority == uploads(DEVICE).priority == -1


@pytest.mark.long
@pytest.mark.emulated
def test_after_a_weight_jump_the_host_waits_only_for_the_restart() -> None:
    def jump(step: int, optimizer: Decentralized) -> None:
        optimizer.before_change()
        if step == 8:
            optimizer.param_groups[0]["params"][0].detach().fill_(-1)
        torch.cuda.synchronize()

    work = partial(train_vector, steps=range(13), after_step=jump, waiting_rounds=2)
    expected, found = (run_ranks(work, 3, "loopback", (device,)) for device in ("cpu", "cuda"))
    for on_gpu, on_cpu in zip(found, expected, strict=True):
        assert [step for step, syncs in enumerate(on_gpu["syncs"]) if syncs and step > 2] == [10]
        assert (on_gpu["x"] + 1).abs().max() < 0.03  # a few steps of a few learning rates each
        assert (on_gpu["x"] - on_cpu["x"]).abs().mean() < 1e-6  # single values may be quantized to another level
