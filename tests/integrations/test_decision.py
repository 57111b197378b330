"""All ranks of a job take one decision, also where the engine knows only its own data-parallel group."""

import os
import re
from contextlib import nullcontext
from functools import cache
from unittest import mock

import accelerate
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.optim import ZeroRedundancyOptimizer

from decent_opt.communication import votes
from decent_opt.config import DecentConfig
from decent_opt.config.method import resolve_method
from decent_opt.config.switches import Switch
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.fsdp.adapter import FSDP2Adapter
from decent_opt.integrations._internal.hugging_face import checks
from tests.integrations.engine_scripts import launched, play, sent_messages
from tests.integrations.engines import Ddp, Model, flat, launcher, with_sgd
from tests.integrations.hugging_face.environment import launched as accelerate_environment
from tests.integrations.measured_runs import RESUMES, STEPS, comparing, network

ENGINES = ["DDP", "FSDP1", "FSDP2"]


@cache
def grid(world, groups):
    return DeviceMesh("cpu", groups, mesh_dim_names=("peers", "data"))


class OwnPeers(Ddp):
    """Each data-parallel group trains a copy of the model on the same data, as with a tensor-parallel model's norms."""

    engine: str
    groups = ((0, 2), (1, 3))
    is_coupled = True

    def build(self, model):
        self.mesh = grid(dist.group.WORLD, self.groups)
        group = self.mesh.get_group("data")
        if self.engine == "DDP":
            return with_sgd(nn.parallel.DistributedDataParallel(model, process_group=group))
        if self.engine == "FSDP2":
            return with_sgd(fsdp.fully_shard(model, mesh=self.mesh["data"]))
        cpu = torch.device("cpu")
        return with_sgd(fsdp.FullyShardedDataParallel(model, group, device_id=cpu, use_orig_params=True))

    def loss(self, batch, optional=True):
        x = torch.randn(16, 48, generator=torch.Generator().manual_seed(self.mesh.get_local_rank("data")))
        loss = self.model(x).square().mean()
        if self.is_coupled:
            dist.barrier(self.mesh.get_group("peers"))
        return loss


def is_compressed(run):
    with sent_messages() as sizes:
        run.loss(0).backward()
    run.step()
    return bool(sizes)


def assert_copies_are_equal(run):
    copies = [None] * len(run.groups)
    dist.all_gather_object(copies, run.weights(), run.mesh.get_group("peers"))
    assert all(torch.equal(copies[0], other) for other in copies)


def schedule_of(run, clock, plain_seconds=3.0):
    schedule = []
    for _ in range(STEPS):
        schedule.append(is_compressed(run))
        clock.now += 1.0 if schedule[-1] else plain_seconds
    return schedule


def timed_differently(rank, engine):
    with comparing(OwnPeers(engine=engine), lossless=False) as (run, output, clock):
        schedule = schedule_of(run, clock, plain_seconds=3.0 if rank % 2 else 0.5)
        assert_copies_are_equal(run)
    return schedule, output.getvalue()


@pytest.mark.parametrize("engine", ENGINES)
def test_groups_that_time_differently_reach_the_announced_verdict(own_ranks, engine):
    schedules, printed = zip(*own_ranks.run(timed_differently, 4, (engine,)), strict=True)
    (winner,) = re.findall("times as fast.*continuing with (.*)", "".join(printed))
    assert schedules == ([*RESUMES[:-1], winner == "decent-opt"],) * 4


class Pipeline(OwnPeers):
    """The first stage begins its backward pass only after the second has ended its own."""

    def loss(self, batch, optional=True):
        loss = super().loss(batch)
        if dist.get_rank() % 2 == 0:
            dist.recv(torch.empty(1), dist.get_rank() + 1)
        return loss

    def step(self):
        if dist.get_rank() % 2:
            dist.send(torch.empty(1), dist.get_rank() - 1)
        return super().step()


def pipelined(rank):
    with comparing(Pipeline(engine="FSDP2")) as (run, _, clock):
        return schedule_of(run, clock, plain_seconds=3.0 if rank % 2 else 0.5)


def test_pipeline_stages_share_a_verdict_without_waiting_for_each_other(own_ranks):
    assert own_ranks.run(pipelined, 4) == [RESUMES] * 4


def apart(rank, steps_of_first_group):
    with comparing(OwnPeers(engine="FSDP2", is_coupled=False)) as (run, output, clock):
        if rank % 2 == 0:
            play(run, "l " * steps_of_first_group)
        dist.barrier()
        return schedule_of(run, clock) if rank % 2 else None, output.getvalue()


def test_ranks_that_never_train_are_not_awaited(own_ranks):
    _, (schedule, printed), *_ = own_ranks.run(apart, 4, (0,))
    assert schedule == RESUMES
    assert "3.00 times as fast" in printed


def test_groups_that_do_not_step_together_keep_their_method(own_ranks):
    _, (schedule, printed), *_ = own_ranks.run(apart, 4, (1,))
    assert all(schedule)
    assert "do not take their steps together" in printed


def with_a_side_optimizer(rank):
    """Rank 0 cannot yet tell that its first step is not that of master weights, so its group counts one more."""
    with comparing(OwnPeers(engine="DDP"), lossless=False) as (run, output, _):
        side = torch.optim.SGD([nn.Parameter(torch.ones(1))])
        for _ in range(STEPS):
            play(run, "l")
            if rank == 0:
                side.step()
            assert is_compressed(run)
        assert_copies_are_equal(run)
    return output.getvalue()


def test_groups_that_count_differently_keep_their_method(own_ranks):
    assert "do not take their steps together" in own_ranks.run(with_a_side_optimizer, 4)[0]


def one_group_after_the_other(rank):
    with comparing(OwnPeers(engine="FSDP2", is_coupled=False)) as (run, _, clock):
        if rank % 2 == 0:
            schedule_of(run, clock, plain_seconds=0.5)
        dist.barrier()
        play(run, "l ")
        return is_compressed(run)


def test_a_group_that_starts_late_adopts_the_verdict(own_ranks):
    assert not any(own_ranks.run(one_group_after_the_other, 4))


def without_a_store(rank):
    closed = mock.patch.object(votes, "_store", side_effect=dist.DistNetworkError("Broken pipe"))
    with comparing(OwnPeers(engine="DDP")) as (run, output, clock), closed:
        assert all(schedule_of(run, clock))
    return output.getvalue()


def test_groups_keep_their_method_if_the_store_is_gone(own_ranks):
    assert "cannot measure this run" in own_ranks.run(without_a_store, 4)[1]


def on_two_sets_of_ranks(rank):
    with comparing(OwnPeers(engine="FSDP2")) as (run, output, _):
        runs = run, Ddp().start()
        assert all(is_compressed(run) for _ in range(STEPS) for run in runs)
    return output.getvalue()


def test_models_on_different_ranks_keep_their_method(own_ranks):
    assert own_ranks.run(on_two_sets_of_ranks, 4)[0].count("its models train on different sets of ranks") == 1


def second_step(driver, **options):
    with launched(driver, **options) as (run, output):
        play(run, "l ")
        result = is_compressed(run)
        if not options.get("lossless"):
            assert_copies_are_equal(run)
    return result, output.getvalue()


def with_speeds(rank, engine, speeds):
    with network(speeds[rank % 2]):
        return second_step(OwnPeers(engine=engine))


@pytest.mark.parametrize("speeds", [(90e9, 40e9), (90e9, 80e9)], ids=str)
@pytest.mark.parametrize("engine", ENGINES)
def test_the_slowest_group_decides_on_stepping_aside(own_ranks, engine, speeds):
    results, printed = zip(*own_ranks.run(with_speeds, 4, (engine, speeds)), strict=True)
    is_slow = min(speeds) < 60e9
    assert results == (is_slow,) * 4
    assert re.findall(r"reached (\S+) Gbit/s", "".join(printed)) == [f"{min(speeds) / 1e9:g}"]
    assert ("4-bit" in printed[0]) == is_slow


def compares_unasked(rank, driver, speeds, plain_seconds, saved=None, seconds=1, evaluations=0):
    history = []
    with network(speeds[rank % 2]), comparing(driver, lossless=False, flag="") as (run, _, clock):
        with torch.no_grad():
            for batch in range(evaluations):
                run.loss(batch)
        for step in range(STEPS):
            play(run, "l ")
            attachment = attachment_of(run.model)
            if saved and step == 0:
                attachment.state.resume_with(resolve_method(DecentConfig(**saved)))
            history.append(attachment.is_active)
            clock.now += seconds if attachment.is_active else plain_seconds
        assert_copies_are_equal(run)
    return not all(history), history[-1]


@pytest.mark.parametrize(
    ("speeds", "plain_seconds", "saved", "compares", "compresses"),
    [
        ((90e9, 40e9), 1.05, None, True, False),
        ((20e9, 40e9), 1.2, None, True, True),
        ((1e9, 40e9), 0.5, None, False, True),
        ((20e9, 40e9), 0.5, {"bits": 3}, False, True),
    ],
    ids=["a small gain", "a clear gain", "one slow group", "the method of a checkpoint"],
)
def test_all_groups_compare_in_the_middle_range(own_ranks, speeds, plain_seconds, saved, compares, compresses):
    results = own_ranks.run(compares_unasked, 4, (OwnPeers(engine="FSDP2"), speeds, plain_seconds, saved))
    assert results == [(compares, compresses)] * 4


def test_plain_steps_are_not_timed_if_their_transfers_alone_would_be_much_slower(own_ranks):
    arguments = OwnPeers(engine="FSDP2"), (20e9, 40e9), 1, None, 1e-6  # Their 100 kB take 40 microseconds.
    assert own_ranks.run(compares_unasked, 4, arguments) == [(False, True)] * 4


def test_an_earlier_evaluation_does_not_make_the_plain_steps_look_slow(own_ranks):
    arguments = OwnPeers(engine="FSDP2"), (20e9, 40e9), 1e-5, None, 3e-5, 60
    assert own_ranks.run(compares_unasked, 4, arguments) == [(True, False)] * 4


class WithTeacher(OwnPeers):
    """A second model, which is sharded inside the host, runs after the first."""

    def build(self, model):
        result = super().build(model)
        self.teacher = fsdp.fully_shard(Model(), mesh=self.mesh["peers"])
        return result

    def loss(self, batch, optional=True):
        loss = super().loss(batch)
        with torch.no_grad():
            self.teacher(torch.ones(2, 48))
        return loss


def with_a_teacher(rank):
    with network((90e9, 40e9)[rank % 2]):
        return second_step(WithTeacher(engine="FSDP2"))[0]


def test_a_teacher_does_not_hide_a_slow_group(own_ranks):
    assert all(own_ranks.run(with_a_teacher, 4))


def evaluating_first(rank, replicas):
    mesh = grid(dist.group.WORLD, ((0, 1), (2, 3)))
    hybrid = {"sharding_strategy": fsdp.ShardingStrategy.HYBRID_SHARD, "device_mesh": mesh, "use_orig_params": True}
    with network(90e9), launcher(host_size=1):
        model = fsdp.FullyShardedDataParallel(Model(), device_id=torch.device("cpu"), **hybrid)
        if rank // 2 < replicas:
            with torch.no_grad():
                model(torch.ones(2, 48))
        model(torch.ones(2, 48)).sum().backward()
        return attachment_of(model).is_active


@pytest.mark.parametrize("replicas", [1, 2])
def test_hybrid_fsdp1_steps_aside_after_replicas_have_evaluated(own_ranks, replicas):
    assert not any(own_ranks.run(evaluating_first, 4, (replicas,)))


def accumulating_in_a_subgroup(rank):
    mesh = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=("replicate", "shard"))

    def gradients():
        if rank == 4:
            return flat([])
        model = fsdp.fully_shard(Model(), mesh=mesh)
        for is_last in (False, True):
            model.set_requires_all_reduce(is_last)
            model(torch.randn(2, 48) * rank).square().sum().backward()
        return flat(parameter.grad for parameter in model.parameters())

    expected = gradients()
    with network(90e9), launcher(host_size=1):
        assert torch.equal(gradients(), expected)


def test_hsdp_steps_aside_before_it_holds_any_gradient(own_ranks):
    own_ranks.run(accumulating_in_a_subgroup, 5)


def partly_across_hosts(rank, engine, options):
    return second_step(OwnPeers(engine=engine, groups=((0, 1), (2, 3), (4, 5)), host_size=3), **options)


@pytest.mark.parametrize("engine", ["FSDP1", "FSDP2"])
def test_no_group_quantizes_if_only_some_span_hosts(own_ranks, engine):
    results, printed = zip(*own_ranks.run(partly_across_hosts, 6, (engine, {})), strict=True)
    assert not any(results)
    assert "".join(printed).count("This job trains uncompressed") == 1


@pytest.mark.parametrize(
    ("engine", "options"),
    [
        ("FSDP2", {"algorithm": "allreduce"}),
        ("FSDP2", {"bits": 2}),
        ("FSDP1", {"algorithm": "sparse", "tau": 0.5}),
    ],
    ids=str,
)
def test_a_named_method_steps_aside_too_if_only_some_groups_span_hosts(own_ranks, engine, options):
    results, printed = zip(*own_ranks.run(partly_across_hosts, 6, (engine, options)), strict=True)
    assert not any(results)
    assert "".join(printed).count("This job trains uncompressed") == 1


def test_lossless_stays_if_only_some_groups_span_hosts(own_ranks):
    results, _ = zip(*own_ranks.run(partly_across_hosts, 6, ("FSDP2", {"lossless": True})), strict=True)
    assert results == (False, False, True, True, False, False)


def resuming_partly_across_hosts(rank):
    with launched(OwnPeers(engine="FSDP2", groups=((0, 1), (2, 3), (4, 5)), host_size=3)) as (run, _):
        play(run, "l ")
        attachment_of(run.model).resume_with(resolve_method(DecentConfig(bits=3)))
        return is_compressed(run)


def test_a_checkpoints_method_does_not_quantize_if_only_some_groups_span_hosts(own_ranks):
    assert not any(own_ranks.run(resuming_partly_across_hosts, 6))


def required_partly_across_hosts(rank):
    driver = OwnPeers(engine="FSDP2", groups=((0, 1), (2, 3), (4, 5)), host_size=3)
    with mock.patch.dict(os.environ, {Switch.REQUIRE.value: "1"}), launched(driver) as (run, _):
        try:
            play(run, "l ")
        except ConfigError as error:
            return str(error)
    return ""


def test_require_raises_if_only_some_groups_span_hosts(own_ranks):
    messages = own_ranks.run(required_partly_across_hosts, 6)
    assert all("spread differently" in message for message in messages[2:4]), messages


def unsupported_in_one_group(rank):
    refusal = mock.patch.object(FSDP2Adapter, "install", side_effect=Unsupported("x must be 1, got 2."))
    with refusal if rank % 2 else nullcontext():
        return second_step(OwnPeers(engine="FSDP2"))


def test_all_groups_fall_back_if_one_does(own_ranks):
    results, (printed, *_) = zip(*own_ranks.run(unsupported_in_one_group, 4), strict=True)
    assert not any(results)
    assert "trains uncompressed" in printed and "x must be 1" in printed and "4-bit" not in printed


def prepared_in_two_calls(rank, in_between, cause):
    def script():
        accelerator = accelerate.Accelerator(cpu=True)
        model = accelerator.prepare(Model())
        x = torch.full((2, 48), rank + 1.0)
        if in_between != "nothing":
            with torch.set_grad_enabled(in_between == "forward pass"):
                model(x)
        if cause == "optimizer":
            optimizer = accelerator.prepare(
                ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1), device_placement=[False]
            )
        else:
            with mock.patch.object(checks, "check_backend", side_effect=Unsupported("x must be 1, got 2.")):
                optimizer = accelerator.prepare(torch.optim.SGD(model.parameters(), 0.1))
        for _ in range(4):
            model(x).mean().backward()
            optimizer.step()
        return flat(model.parameters())

    with accelerate_environment():
        expected = script()
    with accelerate_environment(), launcher() as output:
        assert torch.equal(script(), expected)
    return re.findall("decent-opt: (.*)", output.getvalue())


@pytest.mark.parametrize("cause", ["optimizer", "backend"])
@pytest.mark.parametrize("in_between", ["nothing", "evaluation", "forward pass"])
def test_a_model_that_is_announced_as_uncompressed_stays_so(own_ranks, in_between, cause):
    (line,), *_ = own_ranks.run(prepared_in_two_calls, 4, (in_between, cause))
    assert "trains uncompressed" in line
