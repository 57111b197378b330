"""`sparse` fits its share to the link and the learning rate, alike on all ranks, and a change loses nothing."""

from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.optim.optimizer import register_optimizer_step_pre_hook

from decent_opt.communication.link_probe import LinkProbe, LinkTimes
from decent_opt.config.shares import most_slices
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations.ddp_quantized import QuantizedState
from decent_opt.monitoring.report import RunReport
from decent_opt.replica import known_updates
from decent_opt.sparse.auto_share import AutoShare
from decent_opt.sparse.fresh_and_late import FreshAndLate
from tests.helpers.slow_link import link
from tests.integrations.engine_scripts import launched, play
from tests.integrations.engines import DRIVERS, Fsdp2, Megatron, Zero, launcher, mesh_of, with_sgd
from tests.reference import sparse as reference
from tests.sparse.prescribed import ADAMW, SIDE, Prescribed, Run, gradient_of, local

SHARES = {1: 1, 2: 0.1, 4: 0.05, 8: 0.025, 16: 0.02}
CHOICES = [1, 1, 2, 2, 2, 4, 4, 8, 8, 8, 16, 16, 16, 4, 4, 2, 1, 1, 8, 8, 1]


class WholeFsdp2(Fsdp2):
    def build(self, model):
        return with_sgd(fsdp.fully_shard(model, mesh=mesh_of(dist.group.WORLD, (2,))))


def follows_reference(rank, driver):
    seen = []  # the weights and the gradient of this rank's optimizer before each step

    def record(optimizer, *_):
        (tensor,) = (tensor for group in optimizer.param_groups for tensor in group["params"])
        seen.append([local(one).view(-1, SIDE).to(torch.float64, copy=True) for one in (tensor, tensor.grad)])

    with (
        mock.patch.object(AutoShare, "choose", lambda _, step, *args: [*CHOICES, 1][step - 1]),
        mock.patch("tests.integrations.engines.Model", return_value=Prescribed(torch.float32)),
        launcher(host_size=1, algorithm="sparse"),
        register_optimizer_step_pre_hook(record),
    ):
        run = driver.but(momentum=0.9).start()
        run.set_lr(1e-3)
        run.loss = lambda step, _: run.model(gradient_of(step, rank).float() / 6)
        for step in range(1, len(CHOICES) + 2):
            run.backward(step, is_last=True)
            run.step()

    periods = [min(period, 4) for period in CHOICES]  # Thinner slices could not be quantized.
    shares = [SHARES[period] for period in CHOICES]
    momentum = 0
    updates = []
    for step in range(1, len(CHOICES) + 1):
        # Without the factor, sums of 16 steps are still exact in bfloat16.
        histories = [[gradient_of(t, host) / 6 for t in range(1, step + 1)] for host in range(2)]
        shards = [[gradient.split(SIDE)[rank] / 2 for gradient in history] for history in histories]
        expected = reference.sharded_gradient(shards, rank, periods[:step], bits=2)
        gradient = seen[step - 1][1]
        # Rounding moves a few codes to the next level. The quantization error is 0.35.
        assert (gradient - expected).norm() < 0.03 * expected.norm(), step

        momentum = 0.9 * momentum + gradient
        updates.append(-1e-3 * momentum)
        weights = reference.public_weights(seen[0][0], updates, 0.9, CHOICES[:step], shares[:step])
        # Updates are about 0.05. The residuals are in bfloat16, and may break a tie differently.
        assert ((seen[step][0] - weights).abs() > 0.005).float().mean() < 0.005, step


ZERO_3 = Zero(stage=3, settings={"gradient_clipping": 0, "gradient_accumulation_steps": 1})


@pytest.mark.parametrize("driver", [WholeFsdp2(), ZERO_3, Megatron()], ids=lambda driver: driver.name)
def test_a_changing_share_matches_the_reference(own_ranks, driver):
    own_ranks.run(follows_reference, 2, (driver,))


def in_two_groups(rank):
    group, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    with launcher(host_size=1, algorithm="sparse"), link(transfer=0.9 * (rank % 2), compute=1.0):
        model = torch.nn.Linear(64, 64)
        torch.nn.init.constant_(model.weight, 1.0 if rank % 2 else 1e-4)
        model = torch.nn.parallel.DistributedDataParallel(model, process_group=group)
        optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
        for _ in range(9):
            model(torch.ones(64)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        return attachment_of(model).state.sparse.period


def test_groups_with_other_links_and_weights_choose_alike(own_ranks):
    assert own_ranks.run(in_two_groups, 4) == [2] * 4


def factor_bytes(rank, transfer):
    """Return the bytes of a step's factors. Only rank 1 computes slowly."""
    with launcher(host_size=1, algorithm="sparse"), link(transfer, compute=float(rank)):
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256, bias=False))
        optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
        for step in range(10):
            with mock.patch.object(FreshAndLate, "_mean", autospec=True, side_effect=FreshAndLate._mean) as mean:
                model(
                    torch.randn(4, 256, generator=torch.Generator().manual_seed(step + rank))
                ).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        return sum(call.args[1].nbytes for call in mean.call_args_list)


@pytest.mark.parametrize(("transfer", "rank"), [(0.39, 4), (0.6, 2), (9.0, 1)])
def test_the_factors_of_replicas_take_at_most_a_tenth_of_a_step(own_ranks, transfer, rank):
    """At rank 4, they have a quarter of the bytes of this whole gradient."""
    assert own_ranks.run(factor_bytes, 2, (transfer,)) == [2 * 512 * rank + 64] * 2  # with the look's table


def agrees(rank, driver):
    periods = []
    with (
        mock.patch.dict(known_updates._UPDATES["torch"], SGD=known_updates.Update()),  # The drivers have no other.
        link(transfer=0.9, compute=1.0 if rank == 1 else 0.01),
        launched(driver, algorithm="sparse") as (run, output),
    ):
        for step in range(1, 34):
            run.set_lr(1e-5)
            if step == 30 and rank == 3:
                run.optimizer.param_groups[0]["max_lr"] = 1.0
            play(run, "l ", batch=step)
            state = attachment_of(run.model).state
            periods.append(state.sparse.period)
    assert periods == [1] * 7 + [2] * 8 + [4] * 16 + [1] * 2
    assert ("chose 1/2 of each gradient from step 8; to keep that fixed" in output.getvalue()) == (rank == 0)
    assert ('"tau": 0.5' in output.getvalue()) == (rank == 0)


@pytest.mark.parametrize("driver", DRIVERS, ids=repr)
def test_ranks_with_different_times_and_rates_choose_alike(own_ranks, driver):
    own_ranks.run(agrees, 4, (driver,))


def last_period(rank, transfer, lr, schedule, frozen):
    def make_optimizer(parameters):
        return ADAMW(parameters, lr=torch.tensor(lr))

    with link(transfer), launcher(host_size=1, algorithm="sparse"):
        run = Run("fsdp2", make_optimizer)  # Its weights have an RMS of 1.
        run.module.frozen = torch.nn.Parameter(torch.full_like(run.weights, frozen), requires_grad=False)
        if schedule == "declared":
            torch.optim.lr_scheduler.LambdaLR(run.optimizer, lambda _: 1e-3)
        for step in range(1, 17):
            if schedule == "rising":
                run.optimizer.param_groups[0]["lr"] = lr * step / 16
            run.train([step])
        return run.attachment.state.sparse.period


@pytest.mark.parametrize(
    ("transfer", "lr", "schedule", "frozen", "period"),
    [
        (0.2, 1e-5, None, 0.0, 1),
        (0.4, 1e-5, None, 0.0, 2),
        (9.0, 1e-5, None, 0.0, 4),
        (9.0, 0.008, None, 0.0, 2),
        (9.0, 0.008, "rising", 0.0, 1),
        (9.0, 0.05, None, 0.0, 1),
        (9.0, 0.05, "declared", 0.0, 1),
        (9.0, 0.05, None, 100.0, 1),
    ],
)
def test_the_link_the_peak_rate_and_the_trained_weights_decide(own_ranks, transfer, lr, schedule, frozen, period):
    assert own_ranks.run(last_period, 2, (transfer, lr, schedule, frozen)) == [period] * 2


class Unknown(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 1e-5})

    def step(self, closure=None):
        pass


# The weights have an RMS of 1, and 64 x 32 elements.
STEPS = {
    "SGD": (partial(torch.optim.SGD, lr=1e-5), "the step of SGD depends on the size of the gradients"),
    "unknown": (Unknown, "the update rule of Unknown is unknown"),
    "RMSprop": (partial(torch.optim.RMSprop, lr=1e-3, momentum=0.9), "any delay needs at most 0.003"),
}


def choice_for(rank, engine, name, options):
    with link(9.0), launcher(host_size=1, algorithm="sparse", **options) as output:
        run = Run(engine, STEPS[name][0])
        run.train(range(8), factor=1e-3)
        return run.attachment.state.sparse.period, output.getvalue()


@pytest.mark.parametrize(("engine", "name"), [("ddp", "SGD"), ("fsdp2", "SGD"), ("ddp", "unknown"), ("ddp", "RMSprop")])
def test_the_preset_says_why_an_unknown_or_long_step_gets_no_delay(own_ranks, engine, name):
    (period, log), (other_period, _) = own_ranks.run(choice_for, 2, (engine, name, {}))
    assert period == other_period == 1
    assert STEPS[name][1] in log


def test_a_fixed_tau_delays_for_any_step(own_ranks):
    assert [period for period, _ in own_ranks.run(choice_for, 2, ("ddp", "SGD", {"tau": 0.25}))] == [4, 4]


def period_with_adapter(rank, engine):
    """The rate is 0.02 times the adapter's own RMS, and 0.0007 times that with the frozen matrix."""
    with link(9.0), launcher(host_size=1, algorithm="sparse"):
        model = torch.nn.Sequential(*(torch.nn.Linear(*sides, bias=False) for sides in ((64, 64), (64, 2), (2, 64))))
        for layer, value in zip(model, (0.07, 0.01, 0.01), strict=True):
            torch.nn.init.constant_(layer.weight, value)
        model[0].requires_grad_(False)
        if engine == "ddp":
            model = torch.nn.parallel.DistributedDataParallel(model)
        elif engine == "fsdp2":
            fsdp.fully_shard(model, mesh=mesh_of(dist.group.WORLD, (2,)))
        else:
            settings = {"use_orig_params": engine == "fsdp1", "device_id": torch.device("cpu")}
            policy = None if engine == "fsdp1" else fsdp.wrap.ModuleWrapPolicy([torch.nn.Linear])
            model = fsdp.FullyShardedDataParallel(model, auto_wrap_policy=policy, **settings)
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 2e-4)
        for _ in range(8):
            model(torch.ones(64)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        return attachment_of(model).state.sparse.period


@pytest.mark.parametrize("engine", ["ddp", "fsdp2", "fsdp1", "flat fsdp1"])
def test_an_adapter_is_compared_with_its_frozen_matrix(own_ranks, engine):
    assert own_ranks.run(period_with_adapter, 2, (engine,)) == [2, 2]


@pytest.mark.parametrize(
    ("is_sharded", "on_device", "on_host", "period"),
    [
        (False, 0.4, 1.9, 8),
        (False, 0.2, 1.9, 1),  # Whole gradients never take the slow path.
        (False, 1.9, 0.1, 2),  # nor the fast one
        (False, 0.4, 99.0, 1),
        (True, 0.4, 1.9, 2),
    ],
)
def test_the_share_fits_the_path_of_the_slices(is_sharded, on_device, on_host, period):
    def measure(_, transport, receivers, senders, nbytes, seconds, device, max_over_ranks):
        return LinkTimes(0.0, on_host if device.type == "cpu" else on_device)

    auto = AutoShare([mock.Mock(rank=0, size=1, gather=lambda item: [item])], 2, is_sharded)
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.ones(4))], 1e-5)
    auto.before_update(optimizer, True, 63)
    auto.device = torch.device("cuda")
    with mock.patch.object(LinkProbe, "measure", measure), mock.patch.object(RunReport, "compute_seconds", 1.0):
        assert auto.choose(64, 0, 1) == period


@pytest.mark.parametrize(("whole", "codec", "period"), [(0.9, 0.1, 4), (0.9, 0.4, 16), (0.2, 0.4, 1)])
def test_a_slow_codec_lengthens_the_period_but_only_on_a_slow_link(whole, codec, period):
    auto = AutoShare([mock.Mock(rank=0, size=1, gather=lambda item: [item])], 2, is_sharded=False)
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.ones(4))], 1e-5)
    auto.before_update(optimizer, True, 255)
    with mock.patch.object(AutoShare, "_measure_times", return_value=(1.0, whole)):
        with mock.patch.object(RunReport, "codec_seconds", codec):
            assert auto.choose(256, 0, 1) == period
        with mock.patch.object(RunReport, "codec_seconds", codec / period):  # That of slices says nothing new.
            assert auto.choose(272, 0, period) == period


def test_short_runs_and_high_or_unknown_rates_get_less_delay():
    assert [most_slices(1e-5, steps, True) for steps in (7, 8, 63, 64, 10**6)] == [1, 2, 8, 16, 16]
    assert [most_slices(1e-5, steps, False) for steps in (8, 511, 512, 10**6)] == [2, 32, 64, 64]
    assert [most_slices(rate, 10**6, False) for rate in (0.001, 0.003, 0.004)] == [16, 8, 1]
    assert most_slices(float("nan"), 1000, True) == 1


def loads_fixed_share(rank):
    options = {"algorithm": "blocks", "estimator": "cyclic", "tau": 0.5, "bits": 2, "weight_share": 0.1}
    state = QuantizedState(algorithm="sparse", host_size=1)
    state.load_state_dict({"options": options, "steps": 5})
    assert state.state_dict()["options"] == options | {"algorithm": "sparse"}
    assert state.allreduce.state.sparse.period == 2
    state.close()


def test_a_hook_continues_with_the_share_that_0_6_saved(own_ranks):
    own_ranks.run(loads_fixed_share, 2)
