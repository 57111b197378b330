"""The messages of 1-bit sync on an accelerator: what is copied when, and where whole second moments are kept."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from decent_opt import Decentralized
from decent_opt.algorithms.onebit import exchange, second_moment_sync, whole_moments
from decent_opt.buckets import compressed_allreduce, transfer
from decent_opt.buckets.compressed_allreduce import CompressedAllReduce
from decent_opt.buckets.host_copy import HostCopy, copies, uploads
from decent_opt.communication.loopback import LoopbackTransport, Turns
from decent_opt.testing import run_ranks
from tests.gpu.fake import DEVICE, Cuda, Log, Mode, fake_cuda, to_cuda

ELEMENTS = 1536
BUCKETS = 6
WHOLE = 1  # the round that sends whole second moments
USUAL = 2  # the first of the rounds that send a part of them
STEPS = 5


@pytest.fixture(autouse=True)
def short_schedule() -> Iterator[None]:
    with (
        fake_cuda(),
        mock.patch.object(Turns, "PATIENCE", 0.0),
        mock.patch.object(second_moment_sync, "WHOLE", (WHOLE + 1,)),
        mock.patch.object(second_moment_sync, "EVERY", USUAL + 1),
        mock.patch.multiple(whole_moments, PIECES=2, MIN_PIECE=1),
    ):
        yield


def train(rank: int, device: str, steps: range, saved: list[Any] | None = None, watch: Any = None) -> dict[str, Any]:
    move = to_cuda if device == "cuda" else torch.clone
    with Mode() if device == "cuda" else nullcontext():
        x = nn.Parameter(move(torch.ones(ELEMENTS)))
        base = torch.optim.AdamW([x], lr=0.01, foreach=False)
        optimizer = Decentralized(base, bucket_mb=4e-6 * ELEMENTS / BUCKETS, waiting_rounds=0)
        if saved is not None:
            x.detach().copy_(move(saved[rank]["x"]))
            state = saved[rank]["state"]
            optimizer.load_state_dict(tree_map_only(Tensor, lambda t: move(t) if t.dim() else t, state))
        seen = []
        for step in steps:
            x.grad = move(torch.randn(ELEMENTS, generator=torch.Generator().manual_seed(10 * step + rank)))
            optimizer.step()
            if watch is not None:
                optimizer.rounds.finish_round()
                seen.append(watch(optimizer.rounds.algorithm.messages))
        result = {"state": optimizer.state_dict(), "x": x.detach(), "v": base.state[x]["exp_avg_sq"], "seen": seen}
        optimizer.close()
    return tree_map_only(Cuda, lambda tensor: tensor.inner, result)


@pytest.mark.long
@pytest.mark.parametrize("workers", [pytest.param(2, marks=pytest.mark.long), 3])
def test_second_moments_arrive_as_on_the_cpu_also_after_a_resume(workers: int) -> None:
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
    expected = to_cuda(found)
    with Mode():
        whole_moments.encode_mean(list(payloads), found, 5, DEVICE)
        second_moment_sync.encode_mean(list(map(to_cuda, payloads)), expected, 5)
    assert torch.equal(found, expected.inner)


@pytest.mark.long
def test_whole_second_moments_stay_in_host_memory_which_is_then_released() -> None:
    def watch(messages: exchange.OneBitExchange) -> tuple[Any, ...]:
        on_device = [(one.data_ptr(), len(one)) for both in messages._codec._buffers.values() for one in both]
        kept = (*messages._host_buffers._kept.values(), *messages.all_reduce._buffers._kept.values())
        trailers = {one.device.type for _, *both in messages.received_moments for one in both}
        return on_device, [(one.data_ptr(), len(one)) for one in kept], trailers

    with mock.patch.object(exchange, "release_pinned_memory") as release:
        on_device, on_host, trailers = zip(
            *run_ranks(train, 3, "loopback", ("cuda", range(STEPS), None, watch))[0]["seen"], strict=True
        )
    assert all(buffers == on_device[0] for buffers in on_device)
    assert trailers == (set(), {"cpu"}, {"cuda"}, {"cuda"}, {"cuda"})
    assert on_host[-1] == on_host[-2]
    assert max(nbytes for _, nbytes in on_host[-1]) < ELEMENTS / BUCKETS < min(nbytes for _, nbytes in on_host[WHOLE])
    assert release.call_count == 3  # once on each worker


@pytest.mark.long
def test_waves_are_sent_and_uploaded_one_by_one() -> None:
    events: list[str] = []
    stops: Counter[str] = Counter()
    recorded = mock.patch.object(Log, "is_recorded", False, create=True)

    def noting(owner: Any, name: str, event: str) -> Any:
        plain = getattr(owner, name)

        def noted(*args: Any) -> Any:
            if Log.current().is_recorded:
                events.append(event)
            return plain(*args)

        return mock.patch.object(owner, name, noted)

    def run(self: CompressedAllReduce, *args: Any, plain: Any = CompressedAllReduce.exchange) -> Any:
        log = Log.begin()
        log.is_recorded = self._transport.rank == 0 and args[2] == USUAL
        traffic = plain(self, *args)
        if log.is_recorded:
            stops.update(stop.partition(" at ")[0] for stop in log.stops.elements())
        return traffic

    with (
        recorded,
        mock.patch.object(CompressedAllReduce, "exchange", run),
        noting(HostCopy, "read", "download"),
        noting(LoopbackTransport, "post", "post"),
        noting(compressed_allreduce, "on_device", "upload"),
        noting(compressed_allreduce, "finish_copying", "wait"),
        noting(compressed_allreduce, "check", "check"),
        noting(transfer, "to_device", "upload"),
    ):
        run_ranks(train, 3, "loopback", ("cuda", range(USUAL + 1)))
    # Two waves of three buckets. Neither the worker's own message nor its own mean is uploaded.
    scatter = ["download"] * 3 + ["post"]
    reduce = ["check"] * 2 + ["upload"] * 2 + ["wait", "post"]
    assert events == 2 * scatter + 2 * reduce + 4 * ["check", "upload"]
    assert set(stops) <= {"synchronize"}  # events, and no blocking copy
    assert copies(DEVICE).priority == uploads(DEVICE).priority == -1
