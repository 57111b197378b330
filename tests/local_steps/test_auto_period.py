"""`period="auto"`, the preset of `cpd`: the workers fit the period to the link, agree on it, and stay there."""

from __future__ import annotations

import copy
import json
import random
import threading
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn

from decent_opt import ConfigError, DecentConfig, Decentralized, LocalAdamW
from decent_opt.communication import link_probe
from decent_opt.communication.loopback import LoopbackTransport, LoopbackWorld
from decent_opt.compression import make_compressor
from decent_opt.exchange.quantized_mean import QuantizedMean
from decent_opt.local_steps import auto_period
from decent_opt.local_steps.auto_period import GAP, Times, fit_period
from decent_opt.local_steps.cpd import codec_time
from decent_opt.local_steps.cpd.algorithm import CPDSGDMAlgorithm
from decent_opt.local_steps.description import message_bytes
from decent_opt.local_steps.state.optimizer_state import CONSENSUS_TERM, COPY
from decent_opt.local_steps.state.param_groups import METHOD
from decent_opt.local_steps.state.period_fit import Fit, write_fit
from decent_opt.local_steps.worker import Worker
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.report import RunReport
from decent_opt.simulation.quadratic import noisy_quadratics
from decent_opt.testing import run_ranks
from decent_opt.topology import make_topology
from tests.helpers.rates import RecordingAdamW
from tests.reference.compressed import CompressedSimulator
from tests.reference.rules import SGDM

SIZE = 2**16
WHOLE_BYTES = SIZE / 8  # of the signs
world = threading.local()  # Each rank has its own clock.


@pytest.fixture
def link(monkeypatch):
    """Simulate the clock: only steps and the probe's messages take time. Return the seconds of those messages."""
    messages = []

    def send_and_receive(transport, sends, receives, real=link_probe.send_and_receive):
        seconds = world.latency + world.transfer * max(map(len, sends.values())) / WHOLE_BYTES
        world.now += seconds
        messages.append(seconds)
        return real(transport, sends, receives)

    clock = SimpleNamespace(perf_counter=lambda: getattr(world, "now", 0.0))
    monkeypatch.setattr(auto_period, "time", clock)
    monkeypatch.setattr(link_probe, "time", clock)
    monkeypatch.setattr(link_probe, "send_and_receive", send_and_receive)
    monkeypatch.setattr(CPDSGDMAlgorithm, "codec_seconds_per_element", lambda _: world.codec / SIZE)
    return messages


@pytest.fixture
def notes(monkeypatch):
    """The lines that rank 0 prints about the period."""
    lines = []

    def note(_, line):
        if line.startswith("chose period") and world.rank == 0:
            lines.append(line)

    monkeypatch.setattr(RunReport, "note", note)
    return lines


def make(**options):
    x = nn.Parameter(torch.zeros(SIZE // 256, 256))
    return Decentralized(torch.optim.SGD([x], lr=0.1), **{"algorithm": "cpd", **options})


def train(optimizer, step_times, transfer, latency=0.0, codec=0.0):
    """Take steps of these seconds, and return the period after each."""
    world.transfer, world.latency, world.codec = transfer, latency, codec
    world.rank = optimizer.rounds.transport.rank
    (x,) = optimizer.param_groups[0]["params"]
    periods = []
    for seconds in step_times:
        world.now = getattr(world, "now", 0.0) + seconds
        x.grad = x.detach() - world.rank
        optimizer.step()
        periods.append(optimizer.param_groups[0]["period"])
    return periods


def on_all(function, workers=2):
    """Return what a function of the rank returns, which must be the same on all ranks."""
    first, *others = run_ranks(function, workers, "loopback")
    assert all(other == first for other in others)
    return first


def changes(periods):
    return {step: period for step, period in enumerate(periods, 1) if step > 1 and period != periods[step - 2]}


@pytest.mark.parametrize(
    ("options", "times", "expected"),
    [
        ({}, Times(1, 0, 0.8, 0.05), (1, 1)),  # both fit
        ({}, Times(1, 0, 3, 0), (4, 4)),
        ({}, Times(1, 0, 3.9, 0), (8, 8)),  # Without headroom, every step that is a little shorter would wait.
        ({}, Times(1, 0, 0, 0.2), (4, 4)),  # 5 % of four steps
        ({"period": "auto:share=0.2"}, Times(1, 0, 0, 0.2), (1, 1)),
        ({}, Times(1, 0, 1e6, 0), (128, 128)),
        ({}, Times(1, 0.5, 0.1, 0), (1, 1)),  # Smaller fragments have the same latency.
        ({}, Times(1, 0.5, 3, 0), (16, 16)),
        ({}, Times(1e-4, 0.004, 5e-4, 0), (1, 1)),  # the overhead of a tiny model on one machine
        ({}, Times(1, 2, 0.1, 0), (4, 1)),
        ({}, Times(1, 2, 10, 0), (32, 8)),
        ({}, Times(1, 100, 10, 0), (8, 1)),
        ({"order": "fresh"}, Times(1, 0, 0.15, 0.15), (8, 8)),
        ({"algorithm": "pd", "period": "auto"}, Times(1, 0, 0.05, 0), (1, 1)),
        ({"algorithm": "pd", "period": "auto"}, Times(1, 0, 20, 0), (512, 512)),
    ],
    ids=str,
)
def test_the_smallest_period_that_fits_is_chosen(options, times, expected):
    assert fit_period(times, DecentConfig(**{"algorithm": "cpd", **options}), Fit())[:2] == expected


@pytest.mark.parametrize(("transfer", "period"), [(0.01, 1), (2.5, 4), (40, 64), (300, 128)])
def test_the_choice_is_made_in_three_cheap_steps_and_said_once(link, notes, transfer, period):
    periods = on_all(lambda _: train(make(), [60, 30, *[1] * 30], transfer))  # The first steps compile.
    assert periods == [128, 128, *[period] * 30]
    (line,) = notes
    assert line.startswith(f"chose period {period} for")
    assert f'algorithm="cpd", period={period}' + (", parts=128\n" if period == 128 else "\n") in line
    assert max(link) <= max(0.5, transfer / 128)  # half a step, or one of the smallest fragments


def test_slow_first_steps_are_corrected(link):
    assert changes(on_all(lambda _: train(make(), [20] * 5 + [1] * 30, 5))) == {3: 1, 27: 8}


def test_latency_and_codec_time_are_measured_apart_from_the_bandwidth(link):
    assert on_all(lambda _: train(make(), [1] * 3, 0.1, latency=0.5))[-1] == 1
    assert on_all(lambda _: train(make(), [1] * 3, 0.1, codec=0.3))[-1] == 8


def test_the_codec_time_leaves_out_the_fixed_cost_of_a_round(monkeypatch):
    compressor, cpu = make_compressor("sign"), torch.device("cpu")
    assert 0 < codec_time.seconds_per_element(compressor, 2**22, 1, cpu) < 1e-6
    monkeypatch.setattr(codec_time, "_time_round", lambda _, rows, *__: 1 + rows * 1024 * 1e-9)
    assert codec_time.seconds_per_element(compressor, 10**5, 1, cpu) == pytest.approx(3e-9)


def test_uncompressed_parameters_count_with_their_size():
    def nbytes(rank):
        model = nn.Linear(256, 256, bias=False)
        optimizer = Decentralized(torch.optim.SGD(model.parameters()), model=model, algorithm="cpd", dense=["weight"])
        return message_bytes(optimizer.rounds.algorithm)

    assert on_all(nbytes) == 4 * 256 * 256


def test_a_long_latency_gives_a_round_several_steps_and_a_stable_gamma(link, notes):
    def run(rank, **options):
        optimizer = make(**options)
        train(optimizer, [1] * 8, 10, latency=2)
        before = optimizer.rounds.group["decent_round"]
        train(optimizer, [1] * 8, 10, latency=2)
        return optimizer.rounds.group["decent_round"] - before, optimizer.monitor.records[-1].gamma

    assert on_all(run, 4) == on_all(lambda rank: run(rank, period=32, parts=8), 4) == (2, pytest.approx(0.5))
    assert "period=32, parts=8" in notes[0]


@pytest.mark.parametrize("transfer", [2.3, 3.5])  # in the middle of a rung, and just above the next lower one
def test_noisy_steps_do_not_move_the_period(link, transfer):
    def run(rank):
        noise = random.Random(rank)
        times = [noise.uniform(0.9, 1.3) for _ in range(4 * GAP)]
        times[::9] = [50] * len(times[::9])  # evaluations and saves
        times[GAP : 3 * GAP] = [5 * seconds for seconds in times[GAP : 3 * GAP]]  # a busy host
        return train(make(), times, transfer * (1, 0.1)[rank])

    assert list(changes(on_all(run))) == [3]


def test_the_period_follows_a_lasting_change_of_the_link(link, notes):
    def run(rank):
        optimizer = make()
        links = [(GAP, 1.2), (20, 50), (GAP, 1.2), (GAP, 50), (GAP + 20, 1.2)]  # The first drop is measured once.
        return [period for steps, transfer in links for period in train(optimizer, [1] * steps, transfer)]

    assert changes(on_all(run)) == {3: 2, 2 * GAP + 35: 64, 3 * GAP + 43: 2}
    assert len(notes) == 3 and notes[1].startswith(f"chose period 64 instead of 2 after step {2 * GAP + 35} ")


def test_a_change_of_the_period_keeps_the_factor_on_the_rate(link):
    def run(rank):
        x = nn.Parameter(torch.ones(SIZE // 256, 256))
        base = RecordingAdamW([x], 1e-5)
        optimizer = Decentralized(base, algorithm="cpd")
        noise = torch.Generator().manual_seed(rank)

        def draw_gradient(*_):
            x.grad.normal_(generator=noise)

        base.register_step_pre_hook(draw_gradient)
        periods = train(optimizer, [20], 5)
        optimizer.state_dict()  # It stores a factor of 1 under the key that also holds the period.
        periods += train(optimizer, [20] * 4 + [1] * 30, 5)
        assert base.factors()[5:] == pytest.approx([2**0.5] * 30, rel=0.1)  # pure noise on two workers
        return periods

    assert changes(on_all(run)) == {3: 1, 27: 8}


def test_only_the_steps_before_a_measurement_wait(link):
    with (
        mock.patch.object(auto_period, "synchronize") as synchronize,
        mock.patch.object(auto_period, "ask_everyone", wraps=auto_period.ask_everyone) as ask,
    ):
        counts = []
        for steps in (20, 20 + GAP):
            on_all(lambda _, steps=steps: train(make(), [1] * steps, 1))
            counts.append((synchronize.call_count / 2, ask.call_count / 2))
            synchronize.reset_mock()
            ask.reset_mock()
    assert [later - first for first, later in zip(*counts, strict=True)] == [auto_period.TIMED_STEPS + 1, 2]


@pytest.mark.parametrize("at", [0, 10])
def test_an_edit_fixes_the_period_also_after_a_resume(link, at):
    def run(rank):
        optimizer, resumed = make(), make()
        train(optimizer, [1] * at, 20)
        optimizer.param_groups[0]["period"] = 4
        periods = train(optimizer, [1] * 40, 20)
        resumed.load_state_dict(optimizer.state_dict())
        return set(periods + train(resumed, [1] * 40, 20)), resumed.rounds.parts

    assert on_all(run) == ({4}, 4)


@pytest.mark.parametrize("options", [{"parts": 1}, {"parts": 4}, {"global_every": 4}, {"outer_momentum": 0.3}], ids=str)
def test_options_that_divide_or_count_periods_fix_the_presets(options):
    assert DecentConfig(algorithm="cpd", **options).period == 8
    assert DecentConfig.load(DecentConfig(algorithm="cpd"), **options).period == 8
    assert DecentConfig(algorithm="cpd", period=16, **options).period == 16
    assert DecentConfig(algorithm="cpd", parts=None, outer_momentum=0).period == "auto"


def test_local_adamw_fixes_the_presets_period():
    def period(rank):
        return LocalAdamW([nn.Parameter(torch.zeros(4))], warmup_steps=2, algorithm="cpd").rounds.config.period

    assert on_all(period) == 8


@pytest.mark.parametrize(
    ("options", "transfer", "expected"),
    [({}, 5, [8] * 30), ({}, 3, [8] * 30), ({}, 0.1, [8] * 10 + [1] * 20), ({"period": 2}, 5, [2] * 30)],
    ids=str,
)
def test_a_resumed_run_continues_from_its_period(link, options, transfer, expected):
    def run(rank):
        optimizer, resumed = make(), make(**options)
        train(optimizer, [1] * 5, 5)
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        return train(resumed, [9] * 3 + [1] * 27, transfer)

    assert on_all(run) == expected


def test_a_period_that_0_6_0_has_chosen_remains_automatic(link):
    def run(rank):
        optimizer, resumed = make(period=6), make()
        train(optimizer, [1] * 5, 4)
        saved = copy.deepcopy(optimizer.state_dict())
        saved["param_groups"][0][METHOD] = json.dumps({"name": "cpd", "preset": {}, "options": {"period": "auto"}})
        resumed.load_state_dict(saved)
        return set(train(resumed, [1] * 12, 4)), train(resumed, [1] * 20, 20)[-1]

    assert on_all(run) == ({6}, 32)


def test_regrouped_workers_take_the_period_of_the_one_ahead(link):
    def run(rank):
        optimizer = make()
        if rank:  # as if the others had been interrupted in the round that changed it
            optimizer.rounds.algorithm.set_entry("decent_step", 1)
            write_fit(optimizer, Fit(16, 4, True))
        optimizer.rounds.continue_with(optimizer.rounds.transport)
        return optimizer.param_groups[0]["period"], optimizer.rounds.parts

    assert on_all(run) == (16, 4)


@pytest.mark.parametrize("sharded", [False, True])
def test_all_ranks_of_all_hosts_have_the_period_of_the_slowest_link(link, sharded):
    inside, across = ([LoopbackWorld(2, timeout=10) for _ in range(2)] for _ in range(2))

    def run(rank):
        host, place = divmod(rank, 2)
        optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(SIZE // 256, 256))], lr=0.1)
        transports = {"transport": LoopbackTransport(across[place], host)}
        transports["intra_node"] = LoopbackTransport(inside[host], place)
        worker = Worker(
            optimizer,
            DecentConfig(algorithm="cpd"),
            monitor=Monitor(),
            sharded=sharded,
            connect_mean=QuantizedMean,
            **transports,
        )
        world.transfer, world.latency, world.codec = 10 if rank == 3 else 0.1, 0.0, 0.0
        for world.now in range(0, 3):
            worker.before_step()
            worker.after_step()
        return worker.group["period"]

    assert on_all(run, 4) == (16 if sharded else 8)  # Ranks that hold copies each send half.


def test_changes_of_the_period_match_the_reference():
    workers, dimension, steps = 4, 256, 110
    task = noisy_quadratics(workers, dimension, sigma=0.3)
    start = torch.ones(dimension, dtype=torch.float64)
    periods = {3: 4, 27: 1, 43: 16, 59: 2, 75: 8}

    def run(rank):
        x = nn.Parameter(start.clone())
        optimizer = Decentralized(torch.optim.SGD([x], lr=0.05, momentum=0.9), algorithm="cpd", topology="ring")
        for step in range(1, steps + 1):
            world.period = periods[max(at for at in periods if at <= max(3, step + 8 * (step > 3)))]
            x.grad = task.gradient(rank, x.detach(), step)
            optimizer.step()
            assert optimizer.param_groups[0]["period"] == periods.get(step, optimizer.param_groups[0]["period"])
        optimizer.close()
        return x.detach(), optimizer.state[x][COPY], optimizer.state[x][CONSENSUS_TERM]

    def fit(*_):
        return Fit(world.period, world.period, True)

    with mock.patch.multiple(auto_period, fit_period=fit, GAP=8):
        x, copies, terms = map(torch.stack, zip(*run_ranks(run, workers, "loopback"), strict=True))

    def scaled_sign(worker, x, round):
        return torch.where(x != 0, x.sign() * x.abs().sum() / (x != 0).sum(), x)

    ring = make_topology("ring", workers)
    reference = CompressedSimulator(
        start, task.gradient, SGDM(0.05, 0.9), ring, scaled_sign, gamma=0.8, period=128, parts=128
    )
    for step in range(1, steps + 1):
        if step in periods:
            reference.parts = periods[step]
            reference.segments = [(0, periods[step])]
        reference.step()
    # Messages hold their scales in float32.
    torch.testing.assert_close(x, reference.X, rtol=0, atol=1e-5)
    torch.testing.assert_close(copies, reference.copies, rtol=0, atol=1e-5)
    torch.testing.assert_close(terms, torch.tensor(ring.matrix(0)) @ copies - copies)  # So they sum to 0.


def over_gloo(rank, options):
    with closing(make(**options)) as optimizer:
        return train(optimizer, [0] * 5, 0)[-1]


@pytest.mark.parametrize("options", [{}, {"algorithm": "pd", "period": "auto", "topology": "exponential"}], ids=str)
def test_processes_agree_on_a_real_link(ranks, options):
    assert len(set(ranks.run(over_gloo, 4, (options,)))) == 1


@pytest.mark.parametrize("period", ["often", "auto:share=2", "auto:speed=1", "auto:share=x", ""])
def test_invalid_period_string_raises(period):
    with pytest.raises(ConfigError, match=r'period must be an integer .* or "auto", got'):
        DecentConfig(algorithm="pd", period=period)


def test_the_first_measurement_sends_a_fraction_of_the_model():
    nbytes = 2**20

    def measure(transport):
        probe = link_probe.LinkProbe()
        peers = [1 - transport.rank]
        probe.measure(transport, peers, peers, nbytes, 1.0, torch.device("cpu"), lambda _: [0.0, 0.0])
        return probe.sent_bytes

    loopback = LoopbackWorld(2)
    sent = run_ranks(lambda rank: measure(LoopbackTransport(loopback, rank)), 2, "loopback")
    assert max(sent) < 0.15 * nbytes
