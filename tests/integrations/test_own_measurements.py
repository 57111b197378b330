"""The launcher measures its own gain in every engine: with `--compare`, and at start-up on a fast network."""

import os
import re
from types import SimpleNamespace
from unittest import mock

import accelerate
import pytest
import torch
import torch.distributed as dist
import transformers
from torch import nn

from decent_opt.communication import bandwidth_test
from decent_opt.config.merge import merge
from decent_opt.config.method import resolve_method
from decent_opt.exchange.attachment import attachment_of
from decent_opt.launcher import comparison, decision
from decent_opt.monitoring.measurement import Measurement
from tests.helpers.combinations import each_once, quick
from tests.integrations import engine_scripts as scripts
from tests.integrations.engine_scripts import TRAINING, launched, plain, play, sent_messages
from tests.integrations.engines import (
    DRIVERS,
    CountingFsdp1,
    Ddp,
    Fsdp1,
    Fsdp2,
    Hsdp,
    Megatron,
    Toy,
    Zero,
    flat,
    launcher,
    with_sgd,
)
from tests.integrations.hugging_face.environment import launched as accelerate_environment
from tests.integrations.hugging_face.small_trainer import Texts, gpt2
from tests.integrations.measured_runs import RESUMES, SCHEDULE, STEPS, comparing, network

pytest.importorskip("deepspeed", reason="deepspeed is not installed")

ENGINES = [driver for driver in DRIVERS if not isinstance(driver, Toy)]
# The contract checks pausing and counting in every engine. These differ in where an exchange ends.
CASES = quick([one for one in ENGINES if repr(one) in ("Ddp", "CountingFsdp1", "Zero-stage:2", "Megatron")], ENGINES)


def timed_step(run, clock, script="l ", batch=0, plain_seconds=3.0):
    """Play one step, and return what it observes and whether it began compressed. Its time passes after it."""
    is_compressed = (attachment := attachment_of(run.model)) is None or attachment.is_active
    seen = play(run, script, batch)
    clock.now += 1.0 if is_compressed else plain_seconds
    return seen, is_compressed


def compared(rank, driver, plain_seconds):
    start, expected = plain(driver, "ml " * STEPS)
    seen = []
    is_compressed = []
    with comparing(driver) as (run, output, clock):
        for step in range(STEPS):
            with sent_messages() as sizes:
                observed, was_active = timed_step(run, clock, "ml ", 2 * step, plain_seconds)
            assert bool(sizes) == was_active or step == 9  # The verdict comes inside that step.
            seen += observed
            is_compressed.append(was_active)
            with torch.no_grad():
                run.loss(0)
        scripts.assert_close([*seen, run.weights() - start], expected)
        later = driver.start()
        later.loss(0)
        assert attachment_of(later.model).is_active == is_compressed[-1]
    return is_compressed, output.getvalue()


@pytest.mark.parametrize("driver", CASES, ids=repr)
def test_compare_times_both_kinds_of_steps_and_changes_no_result(own_ranks, driver):
    (is_compressed, printed), *others = own_ranks.run(compared, 4, (driver, 3.0))
    assert is_compressed == RESUMES
    assert re.findall("--compare: (?!this host|that is)(.*)", printed) == [
        f"steps 7 to 10 will use plain {driver.name}, and may be slow",
        "with decent-opt, 1 s per step (median of 2, from 1 to 1)",
        f"with plain {driver.name}, 3 s per step (median of 2, from 3 to 3)",
        "decent-opt is 3.00 times as fast; continuing with decent-opt",
    ]
    assert all(other == is_compressed and "--compare" not in text for other, text in others)


def compared_with_one_host(rank, plain_seconds, alone):
    with mock.patch.object(Measurement, "one_host_seconds", alone):
        return compared(rank, Ddp(), plain_seconds)[1]


@pytest.mark.parametrize(("plain_seconds", "alone", "is_advised"), [(3.0, 0.8, True), (0.5, 0.8, False)])
def test_compare_advises_one_host_if_that_beats_both(own_ranks, plain_seconds, alone, is_advised):
    printed, *_ = own_ranks.run(compared_with_one_host, 4, (plain_seconds, alone))
    assert "--compare: this host alone would need about 800 ms per step" in printed
    assert ("--compare: that is faster: use one host" in printed) == is_advised


def test_compare_stays_plain_if_that_is_as_fast(own_ranks):
    (is_compressed, printed), *_ = own_ranks.run(compared, 4, (Fsdp2(), 1.0))
    assert is_compressed == [True] * 6 + [False] * 5
    assert "1.00 times as fast, which is within the spread; continuing with plain FSDP2" in printed


def alternating(rank):
    """Train two models in turn, as a GAN does. Their steps differ in length, and both take twice as long if plain."""
    with comparing(Ddp(), TIMED_STEPS=3) as (first, output, clock):
        runs = {1.0: first, 9.0: Ddp().start()}
        for step in range(14):
            for seconds, run in runs.items():
                play(run, "l", step)
                clock.now += seconds if attachment_of(run.model).is_active else 2 * seconds
                play(run, " ")
    return output.getvalue()


def test_a_step_includes_all_optimizers_that_take_turns(own_ranks):
    printed, *_ = own_ranks.run(alternating, 4)
    assert "decent-opt is 2.00 times as fast" in printed
    assert "with decent-opt, 10 s per step" in printed


def evaluating(rank, period):
    with comparing(Ddp(), TIMED_STEPS=5) as (run, output, clock):
        for step in range(16):
            timed_step(run, clock)
            clock.now += 100 * (step % period == 0)
    return output.getvalue()


@pytest.mark.parametrize("period", [1, 2, 3, 4])
def test_regular_evaluation_does_not_change_the_verdict(own_ranks, period):
    compressed, plain = map(float, re.findall(r"(\S+) s per step", own_ranks.run(evaluating, 4, (period,))[0]))
    assert plain - compressed == 2


def disturbed(rank, driver, disturbance):
    with comparing(driver) as (run, output, clock):
        probe = torch.optim.SGD([nn.Parameter(torch.ones(1))])
        is_compressed = []
        for step in range(STEPS):
            is_compressed.append(timed_step(run, clock, "m")[1])
            if disturbance == "another optimizer" and rank == 0 and step:
                probe.step()
            play(run, "ld" if disturbance == "skipping" and rank == step % 4 else "l ")
    return is_compressed, output.getvalue()


@pytest.mark.parametrize(
    ("driver", "disturbance"),
    each_once([Ddp(), Fsdp2(), Fsdp1(), CountingFsdp1()], ["skipping", "another optimizer"]),
    ids=repr,
)
def test_what_one_rank_does_alone_does_not_change_the_schedule(own_ranks, driver, disturbance):
    schedules, (printed, *_) = zip(*own_ranks.run(disturbed, 4, (driver, disturbance)), strict=True)
    assert schedules == (RESUMES,) * 4
    assert "3.00 times as fast" in printed


def counting_micro_batches(rank):
    with comparing(Fsdp2(micro_batches=3)) as (run, _, clock):
        for _ in range(STEPS + 1):
            timed_step(run, clock, "lll")
            assert not attachment_of(run.model).sharded.is_holding
            run.step()
        play(run, "l")
        assert attachment_of(run.model).sharded.is_holding


def test_micro_batches_stay_aligned_with_the_steps(own_ranks):
    own_ranks.run(counting_micro_batches, 4)


def replaced_at(rank, driver, when):
    with comparing(driver) as (run, output, clock):
        for step in range(STEPS + 1):
            if step == when:
                kept = run if rank == 0 else None  # Ranks collect the old model at different times.
                run = driver.start()
            timed_step(run, clock)
        del kept
        with sent_messages() as sizes:
            play(run, "l ")
    assert sizes
    return output.getvalue()


@pytest.mark.parametrize(
    ("driver", "when"), [(Ddp(), 7), (Fsdp2(), 7), (Fsdp1(), 1), (Zero(stage=3), 6), (Megatron(), 7)], ids=repr
)
def test_a_model_that_replaces_another_continues_the_comparison(own_ranks, driver, when):
    assert "times as fast; continuing with decent-opt" in own_ranks.run(replaced_at, 4, (driver, when))[0]


def with_a_teacher(rank, driver, added_at):
    with comparing(driver) as (run, _, clock):
        teacher = None
        for step in range(STEPS):
            if step == added_at:
                teacher = Fsdp2().start()
            if teacher is not None:
                with torch.no_grad():
                    teacher.loss(0)
                assert attachment_of(teacher.model).is_active == RESUMES[step]
            assert timed_step(run, clock)[1] == RESUMES[step]


@pytest.mark.parametrize(("driver", "added_at"), [(Ddp(), 0), (Fsdp2(), 7), (Zero(stage=2), 3)], ids=repr)
def test_a_model_that_does_not_train_follows_the_one_that_does(own_ranks, driver, added_at):
    own_ranks.run(with_a_teacher, 4, (driver, added_at))


def compiled(rank, driver, part):
    """Return the number of graphs without and with `--compare`, and its output."""
    graphs = []

    def train(run):
        torch.compiler.reset()
        backend = mock.Mock(side_effect=lambda graph, _: graph)
        options = {"backend": lambda graph, inputs: backend(graph, inputs)}
        if part == "block":
            run.model.body.forward = torch.compile(run.model.body.forward, fullgraph=True, **options)
        elif part == "block in place":
            forward = run.model.body.forward
            run.model.body.forward = lambda x: forward(x)  # Dynamo does not start tracing in torch's own frames.
            run.model.body.compile(**options)
        else:
            run.model.compile(**options)
        for _ in range(STEPS):
            yield run
        graphs.append(backend.call_count)

    with launched(driver, lossless=True) as (run, _):
        for _ in train(run):
            play(run, "l ")
        hooks = [len(module._forward_pre_hooks) for module in run.model.modules()]
    with comparing(driver) as (run, output, clock):
        for _ in train(run):
            timed_step(run, clock)
            assert hooks == [len(module._forward_pre_hooks) for module in run.model.modules()]
    return graphs, output.getvalue()


@pytest.mark.long
@pytest.mark.parametrize(
    ("driver", "part"),
    [(Fsdp2(), "block"), (Hsdp(), "block in place"), (Fsdp1(), "model"), (Ddp(bucket_mb=25), "model")],
    ids=repr,
)
def test_compare_adds_no_hook_and_no_graph_to_compiled_code(own_ranks, driver, part):
    ((without, with_compare), printed), *_ = own_ranks.run(compiled, 4, (driver, part))
    assert with_compare == without > 0
    assert "3.00 times as fast" in printed


def without_result(rank):
    with comparing(Ddp()) as (run, short, _):
        play(run, "l l ")
        decision.report_unfinished_comparison()
    with comparing(Fsdp2()) as (run, frozen, clock):
        for step in range(STEPS):
            run.model.body.requires_grad_(step < 6)
            timed_step(run, clock, plain_seconds=0.5)
        assert attachment_of(run.model).is_active
    return short.getvalue(), frozen.getvalue()


def test_compare_says_why_it_has_no_result(own_ranks):
    (short, frozen), *_ = own_ranks.run(without_result, 4)
    assert "--compare needs 10 optimizer steps whose gradients decent-opt exchanges, got 2." in short
    assert "cannot measure this run, because the trained parameters changed" in frozen


def with_uneven_inputs(rank):
    with comparing(Ddp()) as (run, output, clock):
        with run.model.join():
            for _ in range((STEPS, 8, 4, 0)[rank]):
                timed_step(run, clock)
        attachment = attachment_of(run.model)
        assert attachment.is_active and attachment.steps.number == STEPS
    return output.getvalue()


def test_ranks_that_have_joined_follow_the_comparison(own_ranks):
    assert "3.00 times as fast" in own_ranks.run(with_uneven_inputs, 4)[0]


def on_a_fast_network(rank, driver):
    start, expected = plain(driver, TRAINING * 2)
    with network(90e9), launched(driver) as (run, output), sent_messages() as sizes:
        scripts.assert_close([*play(run, TRAINING * 2), run.weights() - start], expected, tolerance=0)
    assert not sizes
    return output.getvalue()


@pytest.mark.parametrize("driver", CASES, ids=repr)
def test_on_a_fast_network_the_default_is_the_plain_engine(own_ranks, driver):
    printed, *others = own_ranks.run(on_a_fast_network, 3 if isinstance(driver, Ddp) else 4, (one_per_host(driver),))
    (line,) = re.findall("decent-opt: (.*)", printed)
    assert line.startswith(f"training with plain {driver.name}, because NCCL's all-gather reached 90 Gbit/s per GPU")
    assert not any("decent-opt" in text for text in others)


def one_per_host(driver):
    """DDP gets three ranks, for which its own division rounds differently from that of a hook."""
    return driver.but(host_size=1) if isinstance(driver, Ddp) else driver


def is_compressed_with(rank, driver, speeds, options):
    with network(speeds[rank]), launched(driver, **options) as (run, output), sent_messages() as sizes:
        play(run, "l ")
    return bool(sizes), re.findall(r"reached (\S+) Gbit/s", output.getvalue())


@pytest.mark.parametrize(
    ("speeds", "options", "expected"),
    [
        ([90e9, 90e9, 90e9, 40e9], {}, (True, ["40"])),
        ([90e9] * 4, {"algorithm": "allreduce"}, (True, [])),
        ([90e9] * 4, {"bits": 2}, (True, [])),
        ([90e9] * 4, {"micro_batches": 2}, (False, ["90"])),
    ],
    ids=["one slow rank", "a method", "an option of a method", "an option of the job"],
)
def test_all_ranks_agree_and_a_named_method_always_compresses(own_ranks, speeds, options, expected):
    first, *others = own_ranks.run(is_compressed_with, 4, (Fsdp2(), speeds, options))
    assert first == expected
    assert {is_compressed for is_compressed, _ in others} == {expected[0]}


def after_a_model_inside_the_host(rank):
    with network(90e9), launcher(host_size=4) as output:
        Fsdp2().start().loss(0)
        with sent_messages() as sizes:
            play(Ddp().start(), "l ")
    assert not sizes
    return output.getvalue()


def test_a_model_with_nothing_to_measure_does_not_decide_for_the_next(own_ranks):
    printed, *_ = own_ranks.run(after_a_model_inside_the_host, 4)
    assert "training with plain DDP" in printed


def trainer_script(folder):
    model = gpt2(width=32)
    given = {"max_steps": STEPS, "use_cpu": True, "report_to": [], "disable_tqdm": True, "optim": "sgd"}
    given |= {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 4, "learning_rate": 0.1}
    arguments = transformers.TrainingArguments(str(folder), **given)
    trainer = transformers.Trainer(model=model, args=arguments, train_dataset=Texts(64), eval_dataset=Texts(6))
    trainer.train()
    trainer.train()
    return flat(model.parameters())


def accelerate_script(folder):
    model, optimizer = accelerate.Accelerator(cpu=True).prepare(*with_sgd(gpt2(width=32)))
    for step in range(STEPS):
        texts = Texts(2, seed=10 * step + dist.get_rank()).texts
        model(texts, labels=texts).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return flat(model.parameters())


def through_hugging_face(rank, script, folder):
    with accelerate_environment():
        expected = script(folder / "plain")
    with accelerate_environment(), network(90e9), launcher(host_size=1) as aside, sent_messages() as sizes:
        assert torch.equal(script(folder / "fast"), expected)
    assert not sizes
    with (
        accelerate_environment(),
        mock.patch.dict(os.environ, DECENT_OPT_COMPARE="1"),
        mock.patch.multiple(comparison, **SCHEDULE),
        launcher(host_size=1, lossless=True) as compared,
    ):
        torch.testing.assert_close(script(folder / "compared"), expected)
    return aside.getvalue(), compared.getvalue()


@pytest.mark.parametrize("script", [trainer_script, accelerate_script])
def test_the_trainer_and_accelerate_step_aside_and_compare(own_ranks, script, tmp_path):
    (aside, compared), *_ = own_ranks.run(through_hugging_face, 3, (script, tmp_path))
    assert re.findall("decent-opt: ([^,]*)", aside) == ["training with plain DDP"], aside
    assert "times as fast" in compared


def resumed_with_two_bits(rank):
    with network(90e9), launched(Zero(stage=3)) as (run, _), sent_messages() as sizes:
        run.model.decent.configure(resolve_method(merge()))
        assert not attachment_of(run.model).is_active
        run.model.decent.configure(resolve_method(merge({"bits": 2})))
        play(run, "l ")
    assert sizes


def test_a_checkpoint_that_names_a_method_ends_stepping_aside(own_ranks):
    own_ranks.run(resumed_with_two_bits, 4)


def measured(rank, bits_per_host):
    """Return the estimate and the sizes of its rounds, on a simulated clock with a latency and one long delay."""
    clock = SimpleNamespace(now=0.0)
    sizes = []

    def all_gather(output, shard, group):
        sizes.append(output.nbytes)
        clock.now += 1e-4 + 8 * (output.nbytes - shard.nbytes) / bits_per_host + (len(sizes) == 6)

    with (
        mock.patch.object(bandwidth_test, "time", SimpleNamespace(perf_counter=lambda: clock.now)),
        mock.patch.object(dist, "all_gather_single", all_gather, create=True),
    ):
        link = bandwidth_test.Link(dist.group.WORLD, ranks_per_host=2)
        return bandwidth_test.measure_bits_per_gpu([link], torch.device("cpu"), list), sum(sizes)


@pytest.mark.parametrize(("bits_per_host", "max_bytes"), [(1e8, 2**22), (200e9, 2**31)])
def test_the_measurement_finds_each_gpus_share_and_is_short_on_a_slow_network(own_ranks, bits_per_host, max_bytes):
    (bits, nbytes), *_ = own_ranks.run(measured, 4, (bits_per_host,))
    assert bits == pytest.approx(bits_per_host / 2, rel=0.02)
    assert nbytes <= max_bytes
