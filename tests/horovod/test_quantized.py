"""`quantize_gradients` behind Horovod's own optimizer, and `decentralize(algorithm="allreduce")`, in real processes."""

from __future__ import annotations

import threading
from typing import Any
from unittest import mock

import pytest

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

import horovod.torch as hvd
import torch
from torch import Tensor, nn

from decent_opt import ConfigError
from decent_opt.collectives.meter import Meter
from decent_opt.communication import survey, transfer_sizes
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.integrations.horovod import quantize_gradients
from decent_opt.testing import seeded
from tests.helpers.training import flat
from tests.horovod.pool import HorovodPool
from tests.horovod.quantized_checks import (
    TOLERANCE,
    Worlds,
    averaged,
    backward,
    check_decentralize,
    check_mean_estimate,
    check_traffic,
    common,
    error_of,
    exact_sum,
    gradient_of,
    quantized,
    trained,
)
from tests.horovod.shared_checks import horovod_optimizer, train
from tests.integrations.ddp.small_ddp import batch, net, sgd

pytestmark = pytest.mark.long  # test_smoke.py runs one case of each method.


@pytest.mark.parametrize("n", [2, 4])
def test_all_ranks_get_the_same_estimate_of_the_mean(worlds: Worlds, n: int) -> None:
    check_mean_estimate(worlds, n)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_other_dtypes(worlds: Worlds, dtype: torch.dtype) -> None:
    found = common(worlds[4].run(averaged, {}, {}, (), dtype))
    assert error_of(found, exact_sum(range(4)) / 4) < TOLERANCE


@pytest.mark.parametrize(
    ("ours", "horovods", "factor"),
    [
        ({"bucket_bytes": 1}, {}, 1),
        ({}, {"groups": 2}, 1),
        ({}, {"gradient_predivide_factor": 2.0}, 1),
        ({}, {"op": hvd.Sum}, 4),
    ],
    ids=["small buckets", "groups", "predivide", "sum"],
)
def test_options_that_do_not_change_the_estimate(
    worlds: Worlds, ours: dict[str, Any], horovods: dict[str, Any], factor: int
) -> None:
    expected = factor * worlds[4].run(averaged, {}, {})[0]
    assert torch.equal(common(worlds[4].run(averaged, ours, horovods)), expected)


def averaged_on_long_link(rank: int) -> tuple[Tensor, int]:
    with (
        mock.patch.object(survey, "_network_stack", return_value=rank),
        mock.patch.object(transfer_sizes, "LONG_ROUND_TRIP", 0),
        mock.patch.object(transfer_sizes, "_ASSUMED_RATE", 1e15),
        mock.patch.object(Meter, "send_and_receive", autospec=True, side_effect=Meter.send_and_receive) as transfer,
    ):
        return averaged(rank, {"bucket_bytes": 1}, {}), transfer.call_count


def test_buckets_share_a_transfer_on_a_long_link(worlds: Worlds) -> None:
    expected = worlds[2].run(averaged, {"bucket_bytes": 1}, {})[0]
    for found, transfers in worlds[2].run(averaged_on_long_link):
        assert torch.equal(found, expected)
        assert transfers == 3  # one per step


def test_accumulated_gradients_are_exchanged_once(worlds: Worlds) -> None:
    found = common(worlds[4].run(averaged, {}, {"backward_passes_per_step": 3}))
    assert error_of(found, exact_sum(range(4), range(3)) / 4) < TOLERANCE


@pytest.mark.parametrize("skipping", [(0,), (1, 2), (0, 1, 2, 3)])
def test_unused_parameters_change_the_order_of_the_hooks(worlds: Worlds, skipping: tuple[int, ...]) -> None:
    found = common(worlds[4].run(averaged, {"bucket_bytes": 1}, {}, skipping))
    assert error_of(found, exact_sum(range(4), skipping=skipping) / 4) < TOLERANCE


@pytest.mark.parametrize("bucket_bytes", [1, 25_000_000])
def test_hosts(worlds: Worlds, bucket_bytes: int) -> None:
    found = common(worlds[4].run(averaged, {"host_size": 2, "bucket_bytes": bucket_bytes}, {}))
    assert 0.01 < error_of(found, exact_sum(range(4)) / 4) < TOLERANCE


def on_named_hosts(rank: int) -> Tensor:
    with mock.patch("socket.gethostname", return_value="abba"[rank]):
        return averaged(rank, {}, {})


def test_hosts_are_found_by_name(worlds: Worlds) -> None:
    found = common(worlds[4].run(on_named_hosts))
    assert error_of(found, exact_sum(range(4)) / 4) < TOLERANCE
    assert not torch.equal(found, worlds[4].run(averaged, {}, {})[0])


def in_a_process_set(rank: int) -> Tensor:
    process_set = hvd.add_process_set([1, 2, 3])
    model = net()
    optimizer, _ = quantized(model, process_set=process_set)
    backward(model, rank)
    optimizer.synchronize()
    hvd.barrier()
    hvd.remove_process_set(process_set)
    return gradient_of(model)


def test_process_set(worlds: Worlds) -> None:
    outside, *members = worlds[4].run(in_a_process_set)
    assert torch.allclose(outside, exact_sum([0]))
    assert error_of(common(members), exact_sum([1, 2, 3]) / 3) < TOLERANCE


@pytest.mark.parametrize(("n", "host_size"), [(2, 1), (4, 1), (4, 2)])
def test_traffic(worlds: Worlds, n: int, host_size: int) -> None:
    check_traffic(worlds, n, host_size)


def overlaps(rank: int) -> bool:
    """Return whether a bucket is averaged while the backward pass waits for it."""
    model = net()
    optimizer, _ = quantized(model, {"bucket_bytes": 1})
    train(model, optimizer, rank, range(1))
    done = threading.Event()
    seen = []
    original = QuantizedAllReduce.add

    def add(self: QuantizedAllReduce, *args: Any) -> None:
        original(self, *args)
        done.set()

    model.first.weight.register_hook(lambda _: seen.append(done.wait(20)))
    with mock.patch.object(QuantizedAllReduce, "add", add):
        train(model, optimizer, rank, range(1))
    return seen == [True]


def test_the_exchange_overlaps_with_the_backward_pass(worlds: Worlds) -> None:
    assert all(worlds[2].run(overlaps))


def scaled_and_clipped(rank: int) -> Tensor:
    model = net()
    optimizer, compression = quantized(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for step in range(3):
        before = flat(model)
        optimizer.zero_grad()
        scaler.scale(model(batch(rank, step)).square().mean() * (torch.inf if rank == step == 1 else 1)).backward()
        optimizer.synchronize()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        with optimizer.skip_synchronize():
            scaler.step(optimizer)
        scaler.update()
        assert torch.equal(flat(model), before) == (step == 1)
    assert (scaler.get_scale(), len(compression.monitor.records)) == (512, 3)
    return flat(model)


def test_an_overflow_on_one_rank_skips_the_step_on_all(worlds: Worlds) -> None:
    assert common(worlds[4].run(scaled_and_clipped)).isfinite().all()


def embedding_gradient(rank: int, sparse_as_dense: bool, quantize: bool) -> Tensor:
    with seeded(0):
        model = nn.Sequential(nn.Embedding(64, 64, sparse=True), nn.Linear(64, 64))
    optimizer = horovod_optimizer(model, hvd.Compression.none, sparse_as_dense=sparse_as_dense)
    if quantize:
        quantize_gradients(optimizer, bucket_bytes=1)
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.arange(8) + rank).square().sum().backward()
        optimizer.synchronize()
    assert model[0].weight.grad.is_sparse
    return model[0].weight.grad.to_dense()


@pytest.mark.parametrize("sparse_as_dense", [False, True])
def test_sparse_gradients(worlds: Worlds, sparse_as_dense: bool) -> None:
    found = common(worlds[4].run(embedding_gradient, sparse_as_dense, True))
    expected = worlds[4].run(embedding_gradient, sparse_as_dense, False)[0]
    assert error_of(found, expected) <= (TOLERANCE if sparse_as_dense else 0)
    assert not found[11:].any()


def uneven_epochs(rank: int) -> tuple[Tensor, Tensor]:
    """Rank 0 has one batch fewer per epoch. Return the gradients of the last epoch's first and last step."""
    model = net()
    optimizer, _ = quantized(model)
    for _ in range(2):
        gradients = []
        for step in range(2 if rank == 0 else 3):
            optimizer.zero_grad()
            backward(model, rank, step)
            optimizer.synchronize()
            gradients.append(gradient_of(model))
        hvd.join()
    return gradients[0], gradients[-1]


def test_steps_after_a_join_are_exact(worlds: Worlds) -> None:
    firsts, lasts = zip(*worlds[4].run(uneven_epochs), strict=True)
    assert 0.01 < error_of(common(list(firsts)), exact_sum(range(4)) / 4) < TOLERANCE
    assert error_of(common(list(lasts[1:])), exact_sum([1, 2, 3], [2]) / 4) < 1e-6


def interrupted(rank: int, fails: bool) -> Tensor:
    """Go through what `hvd.elastic.run` does after a failure, with a new worker in the place of rank 1."""
    model = net()
    optimizer, _ = quantized(model)
    state = hvd.elastic.TorchState(model, optimizer)
    train(model, optimizer, rank, range(2))
    state.save()
    if fails:
        failure = hvd.HorovodInternalError("a worker has left")
        with mock.patch.object(hvd, "alltoall_async", side_effect=failure), pytest.raises(hvd.HorovodInternalError):
            train(model, optimizer, rank, range(2, 3))
        state.restore()
    if rank == 1:
        model = net()
        optimizer, _ = quantized(model)
        state = hvd.elastic.TorchState(model, optimizer)
    state.sync()
    train(model, optimizer, rank, range(2, 4))
    return flat(model)


@pytest.mark.parametrize("fails", [False, True])
def test_a_restored_run_with_a_new_worker_is_bit_exact(worlds: Worlds, fails: bool) -> None:
    assert torch.equal(common(worlds[4].run(interrupted, fails)), common(worlds[4].run(trained)))


@pytest.mark.parametrize("n", [2, 4])
def test_decentralize_gives_the_same_model(worlds: Worlds, n: int) -> None:
    check_decentralize(worlds, n)


def test_one_worker_trains_as_usual(worlds: Worlds) -> None:
    model = net()
    train(model, sgd(model), 0, range(4))
    assert torch.allclose(worlds[1].run(trained)[0], flat(model))


def misconfigured(rank: int) -> None:
    with pytest.raises(ConfigError, match=r"optimizer must come from hvd\.DistributedOptimizer, got SGD"):
        quantize_gradients(sgd(net()))
    with pytest.raises(ConfigError, match=r"op must be .* got hvd\.Adasum"):
        quantized(net(), op=hvd.Adasum)
    with pytest.raises(ConfigError, match=r"compression must be .* got FP16Compressor"):
        quantize_gradients(horovod_optimizer(net(), hvd.Compression.fp16))
    for ours, error, message in [
        ({"bits": 5}, ConfigError, "bits"),
        ({"host_size": 3}, ConfigError, "host_size must be"),
        ({"bits": 2 + rank}, Disagreement, "bits"),
    ]:
        model = net()
        with pytest.raises(error, match=message):
            train(model, quantized(model, ours)[0], rank, range(1))


def test_errors_reach_every_rank(worlds: Worlds) -> None:
    worlds[2].run(misconfigured)


def waits_alone(rank: int) -> None:
    model = net()
    optimizer, _ = quantized(model, {"timeout": 0.5})
    if rank == 0:
        with pytest.raises(PeerLost, match=r"within 0\.5 s"):
            train(model, optimizer, rank, range(1))


def test_a_missing_rank_times_out() -> None:
    pool = HorovodPool(2)  # The operation stays open, so the processes cannot be used again.
    try:
        pool.run(waits_alone)
    finally:
        pool.close()
