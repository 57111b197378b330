"""The averages that integrations insert are bit-identical, small, near the exact one and within the workers' range."""

from __future__ import annotations

import copy
import math
import random
from contextlib import nullcontext

import pytest
import torch
from torch import nn

from decent_opt import Decentralized
from decent_opt.local_steps.averages import compressed_average
from decent_opt.local_steps.averages.compressed_average import CompressedAverage, Hinted
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY, REMAINDER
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


def assert_within_range(results, values):
    """Check that the results are bit-identical, and that each element lies between the workers' values."""
    assert all(torch.equal(other.view(torch.uint8), results[0].view(torch.uint8)) for other in results)
    values = torch.stack(values)
    assert ((values.amin(0) <= results[0]) & (results[0] <= values.amax(0))).all()


def relative_error(result, values):
    """Return the squared distance to the exact mean, relative to that of a worker."""
    values = torch.stack(values).double()
    return float((result - values.mean(0)).square().sum() / values.var(0, correction=0).sum())


def check(workers, *args, most_error=0.05, **kwargs):
    results = run_ranks(lambda rank: average(rank, *args, **kwargs), workers, "loopback")
    own, exact, compressed, bits = zip(*results, strict=True)
    assert_within_range(compressed, own)
    assert relative_error(compressed[0], own) <= most_error
    return own[0], exact[0], compressed[0], sum(bits) / workers


@pytest.mark.parametrize(
    ("workers", "options", "dtype", "most_bits"),
    [
        (2, CPD, torch.float32, 5),
        (2, CPD, torch.bfloat16, 5),
        (2, PAPER, torch.float32, 5),
        (2, PAPER | {"compressor": "topk"}, torch.float32, 5),
        (2, PAPER | {"outer_momentum": 0.5}, torch.float32, 14),  # three tensors
        (4, CPD, torch.float32, 6.5),
        (2, ONEBIT, torch.float32, 5),
        (8, CPD, torch.float32, 10),  # The exact average takes 56.
        (8, PAPER | {"topology": "ring"}, torch.float32, 11),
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


def test_weights_that_all_workers_have_pruned_lose_their_remainders():
    def run(rank):
        return average(rank, CPD, torch.bfloat16, edit=lambda rank, weight, state: weight[:, ::2].zero_())

    for own, _, compressed, _ in run_ranks(run, 2, "loopback"):
        assert own[:, ::2].any() and not compressed[:, ::2].any()


def test_weights_far_from_their_hints_take_finer_grids():
    *_, bits = check(2, CPD, edit=lambda rank, weight, state: weight[100:200].add_(0.1))
    assert 5 < bits < 8


@pytest.mark.parametrize("wrong", [1, 1e30, math.nan])
def test_a_wrong_hint_costs_only_its_block(wrong):
    *_, bits = check(2, CPD, edit=lambda rank, weight, state: state[COPY][50, 50:60].add_(wrong if rank else 0))
    assert bits < 5.2


def test_a_worker_that_has_diverged_is_left_out():
    def edit(rank, weight, state):
        weight[50, 50] += math.nan if rank else 0

    (own, _, compressed, _), _ = run_ranks(lambda rank: average(rank, CPD, edit=edit), 2, "loopback")
    assert torch.equal(compressed, own)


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
    assert (compressed - exact).norm() < 0.2 * exact.norm()  # the root of the usual relative squared error


@pytest.mark.long
@pytest.mark.parametrize("workers", [2, 4, 6])
def test_the_hints_still_agree_after_2000_steps(workers):
    def bits(rank):
        weight, optimizer = build(CPD)
        train(rank, weight, optimizer, range(2000))
        with optimizer.rounds.compressed_averages():
            optimizer.consensus_()
        return 8 * optimizer.monitor.report._measurement.average_bytes / weight.numel()

    exact_bits = 64 * (1 - 1 / workers)
    assert sum(run_ranks(bits, workers, "loopback", timeout=250)) / workers < exact_bits / 4


def restriction(kind, seed):
    """Return an edit that a script might make after each step."""
    generator = torch.Generator().manual_seed(seed)
    bounds = 0.02 * torch.rand(SHAPE, generator=generator)
    mask = torch.rand(SHAPE, generator=generator) < 0.1
    signs = torch.arange(SHAPE[1]) % 2 * 2 - 1
    return {
        "box": lambda w: w.clamp_(-0.01, 0.01),
        "rows": lambda w: w.copy_(w.clamp(max=bounds[:, :1])),
        "columns": lambda w: w.copy_(w.clamp(min=-bounds[:1])),
        "elements": lambda w: w.copy_(w.clamp(-bounds, bounds)),
        "signs": lambda w: w.mul_(signs).clamp_(min=1e-12).mul_(signs),
        "nonnegative": lambda w: w.clamp_(min=0),
        "mask": lambda w: w.masked_fill_(mask, 0),
        "simplex": lambda w: w.clamp_(min=0).div_(w.sum(1, keepdim=True)),
        "sphere": lambda w: w.div_(w.norm(dim=1, keepdim=True)),
    }[kind]


@pytest.mark.parametrize(
    ("seed", "kind"),
    [*enumerate(["box", "rows", "columns", "elements", "signs", "nonnegative", "mask", "simplex", "sphere"])],
)
def test_what_a_script_enforces_holds_for_the_average(seed, kind):
    dtype = torch.bfloat16 if kind in ("columns", "sphere") else torch.float32
    *_, bits = check((2, 3)[seed % 2], CPD, dtype, after_step=restriction(kind, seed), most_error=0.1)
    assert bits < 32


def transport_of_this_rank():
    return build({"algorithm": "pd"})[1].rounds.transport


def draw_replicas(seed):
    """Return the workers' values and hints, and which elements have an ordinary size."""
    draw = random.Random(seed)
    generator = torch.Generator().manual_seed(seed)
    workers = draw.choice([2, 2, 3, 4, 5, 8])
    rows, columns = draw.choice([(1, 257), (300, 7), (700, 64), (129, 300)])
    dtype = draw.choice([torch.float32, torch.float32, torch.float64])

    def normal(*shape):
        return torch.randn(*shape, rows, columns, generator=generator, dtype=dtype)

    center = draw.choice([0, 0.02, 1]) * normal()
    step = draw.choice([1e-6, 1e-3, 0.1])
    values = center + step * normal(workers)
    hints = center + step * draw.choice([0, 0, 1, 1e3]) * normal(draw.choice([1, workers])).expand_as(values)
    is_huge = normal() > draw.choice([1.3, 3, 9])
    for tensor in (values, hints):
        tensor[:, is_huge] = draw.choice([-1e9, 1e6, -3e38, 1e3])
    if draw.random() < 0.5:  # They train too.
        values[:, is_huge] *= 1 + 1e-3 * normal(workers)[:, is_huge]
    if draw.random() < 0.5:
        values[:, normal() > 1] = draw.choice([0, 1e-42, 0.01])
    if draw.random() < 0.5:
        values[:, ~is_huge] = values[:, ~is_huge].clamp(min=draw.choice([0, 1e-30, -0.01]))
    is_small = torch.zeros_like(is_huge)
    if draw.random() < 0.3:
        is_small[::2] = True
        values[:, is_small] *= 1e-4
        hints[:, is_small] *= 1e-4
    return values, hints, [~is_huge & is_small, ~is_huge & ~is_small]


@pytest.mark.parametrize("seed", [*range(24), *(pytest.param(n, marks=pytest.mark.long) for n in range(24, 72))])
def test_any_values_and_hints_give_an_average_within_the_workers_range(seed):
    values, hints, ordinary = draw_replicas(seed)

    def run(rank):
        result = values[rank].clone()
        CompressedAverage(transport_of_this_rank()).run_([Hinted(result, None, [hints[rank]])])
        return result

    results = run_ranks(run, len(values), "loopback")
    assert_within_range(results, [*values])
    for chosen in ordinary:
        # Any point between two workers has an error of 1/3 on average. Rounding to the dtype may add to it.
        if values[:, chosen].numel() and values[:, chosen].var(0).sum() > 0:
            assert relative_error(results[0][chosen], [*values[:, chosen]]) < 0.4


@pytest.mark.parametrize("workers", [2, 3])
def test_the_round_trips_do_not_depend_on_the_number_of_buckets(monkeypatch, workers):
    monkeypatch.setattr(compressed_average, "_BUCKET_BYTES", 2**16)

    class Counting:
        """Counts a round trip whenever a rank waits for something that it has posted since the last one."""

        def __init__(self, transport):
            self.transport, self.rank, self.size = transport, transport.rank, transport.size
            self.round_trips = 0

        def post(self, *args, **kwargs):
            pending = self.transport.post(*args, **kwargs)
            wait, posted_in = pending.wait, self.round_trips

            def counted():
                self.round_trips = max(self.round_trips, posted_in + 1)
                return wait()

            pending.wait = counted
            return pending

    def round_trips(rank, buckets):
        values = torch.randn(buckets * 2**14, generator=torch.Generator().manual_seed(rank))
        transport = Counting(transport_of_this_rank())
        CompressedAverage(transport).run_([Hinted(values, None, [])])
        return transport.round_trips

    assert {count for n in (1, 20) for count in run_ranks(round_trips, workers, "loopback", (n,))} == {20}


@pytest.mark.parametrize("workers", [2, 5])
@pytest.mark.parametrize("kind", ["unchanged", "at a bound", "huge"])
def test_elements_that_no_grid_separates_are_sent_a_byte_per_parameter_at_a_time(monkeypatch, workers, kind):
    generator = torch.Generator().manual_seed(0)
    start = 0.05 * torch.randn(2**17, generator=generator)
    values = start + 1e-4 * torch.randn(workers, len(start), generator=generator)
    is_special = torch.rand(len(start), generator=generator) < 0.9
    if kind == "huge":
        values[:, is_special] *= 1e20
    else:
        values[:, is_special] = start[is_special] if kind == "unchanged" else 0.01
    exchange, sizes = CompressedAverage._exchange, []

    def record(self, sends, *args):
        sizes.append(sum(len(message) for messages in sends for message in messages.values()))
        return exchange(self, sends, *args)

    def run(rank):
        result = values[rank].clone()
        CompressedAverage(transport_of_this_rank()).run_([Hinted(result, None, [start])])
        return result

    monkeypatch.setattr(CompressedAverage, "_exchange", record)
    results = run_ranks(run, workers, "loopback")
    assert_within_range(results, [*values])
    assert relative_error(results[0], [*values]) < 0.05
    assert max(sizes) < len(start) < sum(sizes) / workers / 3


@pytest.mark.parametrize(("lag", "most_bits"), [(0, 6), (3, 6.5)])
def test_a_worker_with_outdated_hints_costs_little(lag, most_bits):
    def run(rank):
        weight, optimizer = build(ONEBIT)
        train(rank, weight, optimizer, range(20))
        optimizer.rounds.finish_round()
        earlier = {key: optimizer.state[weight][key].clone() for key in (COPY, CONSENSUS_TERM)}
        train(rank, weight, optimizer, range(20, 20 + lag))
        optimizer.rounds.finish_round()
        if rank == 1:
            optimizer.state[weight].update(earlier)
        own = weight.detach().clone()
        with optimizer.rounds.compressed_averages():
            optimizer.consensus_()
        return own, weight.data, 8 * optimizer.monitor.report._measurement.average_bytes / own.numel()

    own, results, bits = zip(*run_ranks(run, 2, "loopback"), strict=True)
    assert_within_range(results, own)
    assert relative_error(results[0], own) < 0.1
    assert sum(bits) / 2 < most_bits


def test_a_worker_without_hints_makes_the_average_exact():
    def edit(rank, weight, state):
        if rank == 1:
            del state[COPY]

    _, exact, compressed, _ = check(2, ONEBIT, edit=edit)
    assert torch.equal(compressed, exact)


def test_weights_that_the_script_has_replaced_are_averaged():
    check(2, CPD, edit=lambda rank, weight, state: weight.mul_(0.5), most_error=0.1)
