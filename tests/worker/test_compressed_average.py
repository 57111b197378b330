"""The averages that integrations insert are bit-identical on all workers, small, and close to the exact average."""

from __future__ import annotations

import copy
import math
from contextlib import nullcontext

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.state.optimizer_state import COPY, REMAINDER
from decent_opt.testing import run_ranks, seeded

CPD = {"algorithm": "cpd", "period": 8}
PAPER = {"algorithm": "cpd-paper"}
ONEBIT = {"algorithm": "onebit"}
SHAPE = (400, 200)


def build(options, dtype=torch.float32):
    with seeded(0):
        weight = nn.Parameter((0.02 * torch.randn(SHAPE)).to(dtype))
    return weight, Decentralized(torch.optim.Adam([weight], 1e-3), report=False, **options)


def train(rank, weight, optimizer, steps, after_step=lambda weight: None):
    """Take noisy steps, which leave out the first rows."""
    for step in steps:
        weight.grad = torch.randn(SHAPE, generator=torch.Generator().manual_seed(1000 * rank + step)).to(weight.dtype)
        weight.grad[:45] = 0
        optimizer.step()
        after_step(weight.data)


def average(rank, options, dtype=torch.float32, after_step=lambda weight: None, edit=lambda *_: None):
    """Return a worker's own weights, the exact and the compressed average, and the latter's bits per parameter."""
    weight, optimizer = build(options, dtype)
    train(rank, weight, optimizer, range(20), after_step)
    optimizer.rounds.finish_round()
    edit(rank, weight.data, optimizer.state[weight])

    def values():
        return weight.detach().float() + optimizer.state[weight].get(REMAINDER, 0)

    own = values()
    with optimizer.averaged():
        exact = values()
    counts = optimizer.monitor.report._measurement
    before = counts.total.sent_bytes
    with optimizer.rounds.compressed_averages():
        optimizer.consensus_()
    return own, exact, values(), 8 * (counts.total.sent_bytes - before) / weight.numel()


def check(workers, *args, **kwargs):
    results = run_ranks(lambda rank: average(rank, *args, **kwargs), workers, "loopback")
    own, exact, compressed, _ = results[0]
    assert all(torch.equal(other.view(torch.int32), compressed.view(torch.int32)) for _, _, other, _ in results)
    # The codec's relative squared error is 0.036 at 3 bits.
    assert (compressed - exact).square().sum() <= 0.05 * (own - exact).square().sum()
    return own, exact, compressed, sum(bits for *_, bits in results) / workers


@pytest.mark.parametrize(
    ("workers", "options", "dtype", "most_bits"),
    [
        (2, CPD, torch.float32, 4),
        (2, CPD, torch.bfloat16, 4),
        (2, PAPER, torch.float32, 4),
        (2, PAPER | {"compressor": "topk"}, torch.float32, 4),
        (2, PAPER | {"outer_momentum": 0.5}, torch.float32, 12),  # three tensors
        (4, CPD, torch.float32, 8),
        (2, ONEBIT, torch.float32, 4),
        (8, CPD, torch.float32, 14),  # The exact average takes 56.
        (8, PAPER | {"topology": "ring"}, torch.float32, 17),
    ],
)
def test_the_average_is_small_and_keeps_unchanged_rows(workers, options, dtype, most_bits):
    own, _, compressed, bits = check(workers, options, dtype)
    assert 3 < bits <= most_bits
    assert torch.equal(compressed[:20], own[:20])  # The next ones share a chunk of signs with trained rows.


@pytest.mark.parametrize("options", [CPD, ONEBIT])
def test_pruned_weights_and_rows_that_the_script_resets_stay_exact(options):
    is_kept = torch.rand(SHAPE, generator=torch.Generator().manual_seed(1)) < 0.5

    def restrict(weight):
        weight[60:63] = 0.01
        weight.mul_(is_kept)

    _, exact, compressed, _ = check(2, options, after_step=restrict)
    assert not compressed[~is_kept].any()
    assert torch.equal(compressed[60:63], exact[60:63])


def test_weights_far_from_the_reference_take_further_passes():
    *_, bits = check(2, CPD, edit=lambda rank, weight, state: weight[100:200].add_(1))
    assert 4.5 < bits < 8


@pytest.mark.parametrize("options", [CPD, ONEBIT])
@pytest.mark.parametrize("fault", ["reference", "nan"])
def test_an_unusable_bucket_is_averaged_exactly(options, fault):
    def damage(rank, weight, state):
        if rank == 1:
            (weight if fault == "nan" else state[COPY])[50, 50] += math.nan if fault == "nan" else 1

    _, exact, compressed, bits = check(2, options, edit=damage)
    assert torch.equal(compressed, exact) and bits > 32


def test_pd_averages_exactly():
    _, exact, compressed, bits = check(2, {"algorithm": "pd"})
    assert torch.equal(compressed, exact) and bits == pytest.approx(32, abs=0.01)


@pytest.mark.parametrize(("workers", "options"), [(2, CPD), (6, CPD), (3, ONEBIT)])
def test_neither_an_evaluation_nor_a_resume_changes_the_result(workers, options):
    def run(rank, is_interrupted):
        weight, optimizer = build(options)
        train(rank, weight, optimizer, range(11))
        if is_interrupted:
            with optimizer.rounds.compressed(optimizer.averaged):
                pass
            saved = copy.deepcopy((weight.data, optimizer.state_dict()))
            weight, optimizer = build({})
            weight.data.copy_(saved[0])
            optimizer.load_state_dict(saved[1])
        train(rank, weight, optimizer, range(11, 14))
        with optimizer.rounds.compressed_averages():
            optimizer.consensus_()
        return weight.data

    assert torch.equal(*(run_ranks(run, workers, "loopback", (flag,))[0] for flag in (False, True)))


@pytest.mark.parametrize(("workers", "options"), [(2, CPD), (4, CPD), (6, CPD), (2, ONEBIT)])
def test_frequent_averages_keep_updates_that_are_tiny_against_the_weights(workers, options):
    def update(rank, is_compressed):
        weight, optimizer = build(options)
        optimizer.param_groups[0]["lr"] = 1e-6
        start = weight.data.clone()
        for step in range(16):
            train(rank, weight, optimizer, [step])
            with optimizer.rounds.compressed_averages() if is_compressed else nullcontext():
                optimizer.consensus_()
        return weight.data - start

    exact, compressed = (run_ranks(update, workers, "loopback", (flag,))[0] for flag in (False, True))
    assert (compressed - exact).norm() < 0.2 * exact.norm()  # the codec's relative error at 3 bits


@pytest.mark.long
@pytest.mark.parametrize("workers", [2, 4, 6])
def test_the_workers_still_find_one_reference_after_2000_steps(workers):
    def bits(rank):
        weight, optimizer = build(CPD)
        train(rank, weight, optimizer, range(2000))
        with optimizer.rounds.compressed_averages():
            optimizer.consensus_()
        return 8 * optimizer.monitor.report._measurement.average_bytes / weight.numel()

    exact_bits = 64 * (1 - 1 / workers)
    assert sum(run_ranks(bits, workers, "loopback", timeout=250)) / workers < exact_bits / 4


@pytest.mark.parametrize("blocks", [1023, 1024, 1025, 2049])
def test_a_large_bucket_is_sampled_for_its_rounding_errors(monkeypatch, blocks):
    monkeypatch.setitem(globals(), "SHAPE", (blocks, 256))
    *_, bits = check(2, CPD)
    assert bits < 4.5
