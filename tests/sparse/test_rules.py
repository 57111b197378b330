"""What `sparse` does when a script accumulates, skips, scales, masks, loads or pauses.

`test_replicas.py` has the rules that differ for replicas.
"""

import copy
import math
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp

from decent_opt import ConfigError, decentralize
from decent_opt.compression.public_copy import PROBE, Segment, publish_
from decent_opt.sparse import method
from tests.helpers.torch_features import MUON
from tests.integrations.engines import mesh_of
from tests.sparse.prescribed import (
    ADAMW,
    SGD,
    SIDE,
    Prescribed,
    Run,
    gradient_of,
    local,
    sparse,
    unquantized,
)


@pytest.fixture(params=["fsdp2", "ddp"])
def on_hosts(own_ranks, request):
    return lambda function, *args: own_ranks.run(function, 2, (request.param, *args))


def exact_mean(steps):
    mean = sum(gradient_of(step, host) for step in steps for host in range(2)).float() / 2
    return mean.split(SIDE)[dist.get_rank()]


@pytest.mark.parametrize("spread", [1e-3, 3.0])
def test_a_fixed_share_moves_whether_updates_are_alike_or_heavy_tailed(spread):
    torch.manual_seed(0)
    column_sizes = (spread * torch.randn(1024)).exp()  # A sample with a regular stride would see only one.
    weights = (column_sizes * (1 + 1e-3 * torch.rand(1024, 1024))).flatten()
    segment = Segment(weights, torch.zeros_like(weights, dtype=torch.bfloat16), torch.zeros(PROBE))
    publish_([segment], torch.zeros_like(weights), look_ahead=2.0, share=0.1)
    assert (weights != 0).float().mean() == pytest.approx(0.1, abs=0.03)  # three standard errors


def outlasts_zero_grad(rank):
    with sparse(bits=4, tau=0.25):
        run = Run("fsdp2")
        seen = torch.cat([run.train(range(5)), run.train(range(8), factor=0)])
        expected = exact_mean(range(5))
        assert (seen.sum(0) - expected).norm() < 0.08 * expected.norm()  # the codec's error
        assert 0 < seen[-1].norm() < 0.001 * expected.norm()
        assert run.attachment.state.sparse.carry.memory.nbytes == 2 * 2 * expected.numel()  # the carry and `late`


def test_the_carry_outlasts_zero_grad_and_delivers_each_gradient_once(own_ranks):
    own_ranks.run(outlasts_zero_grad, 2)


def spreads(rank, micro_batches):
    with unquantized(tau=0.25):
        run = Run("fsdp2")
        seen = []
        for _ in range(24):
            for _ in range(micro_batches):
                run.model(rank / micro_batches).backward()
            seen.append(local(run.parameter.grad)[0, 0].item())
            run.optimizer.step()
            run.optimizer.zero_grad()
        return sorted(seen[-4:], reverse=True)


@pytest.mark.parametrize("micro_batches", [1, 4])
def test_a_steady_gradient_arrives_spread_over_steps_rather_than_micro_batches(own_ranks, micro_batches):
    # Each slice has 4 times the mean of 1/2. Every step applies 2/3 of what is left.
    expected = [2 * (2 / 3) / 3**age / (1 - 3**-4) for age in range(4)]
    assert own_ranks.run(spreads, 2, (micro_batches,))[0] == pytest.approx(expected, rel=0.02)


def keeps_nothing_more(rank):
    with sparse():
        run = Run("fsdp2")
        run.train(range(3))
        assert run.attachment.state.sparse.carry.memory.nbytes == 2 * run.weights.numel()


def test_a_half_is_not_spread_and_needs_only_the_carry(own_ranks):
    own_ranks.run(keeps_nothing_more, 2)


def lacks_memory(rank):
    with sparse(cache_gb=rank), pytest.raises(ConfigError, match="cache_gb must leave 2 bytes"):
        Run("fsdp2").backward(0)


def test_a_carry_that_does_not_fit_on_one_rank_stops_all_in_the_first_pass(own_ranks):
    own_ranks.run(lacks_memory, 2)


def accumulates(rank):
    with sparse():
        run = Run("fsdp2")
        rows = []
        for micro_batches in (3, 2, 3, 1, 2, 4, 4, 4):
            for step in range(micro_batches):
                gradient = run.backward(step, factor=rank)
            rows.append(gradient.any(1).view(2, -1).float().mean(1).tolist())
            run.optimizer.step()
            run.model.zero_grad()
    return rows


def test_accumulation_is_sliced_unless_a_step_has_more_passes_than_any_before(own_ranks):
    assert own_ranks.run(accumulates, 2)[0] == [[1, 1], *[[1, 0], [0, 1]] * 2, [1, 1], [1, 1], [1, 0]]


def alternates(rank, engine):
    with sparse():
        first, second = Prescribed(torch.float32), Prescribed(torch.float32)
        model = nn.Sequential(first, second)
        model.forward = lambda step: (first, second)[step % 2](rank * gradient_of(step, rank))
        if engine == "ddp":
            model = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        else:
            fsdp.fully_shard(model, mesh=mesh_of(dist.group.WORLD, (2,)))
        optimizer = SGD(model.parameters())
        trained = False
        for step in range(36):
            model(step).backward()
            if step > 1 and step % 2:
                trained |= local(second.weight.grad).any(1)
            optimizer.step()
            optimizer.zero_grad()
        assert trained.all()


def test_a_layer_of_every_second_step_gets_all_its_rows(on_hosts):
    on_hosts(alternates)


class OwnZeroGrad(torch.optim.SGD):
    def zero_grad(self):  # as in DeepSpeed's FusedAdam
        self.param_groups[0]["params"][0].grad = None


def skips(rank, value):
    with unquantized():
        run = Run("fsdp2", partial(OwnZeroGrad, **SGD.keywords))
        run.train(range(3))
        factor = torch.ones(2 * SIDE, 1)
        factor[SIDE - 1] = value if rank else 1  # in a slice that is not due
        gradient = run.backward(9, factor)
        assert rank or gradient.isfinite().all() == math.isfinite(value)
        if math.isfinite(value):
            run.parameter.grad = None
        else:
            run.model.zero_grad()
        for step in (3, 4):
            assert torch.equal(run.train([step])[0], exact_mean([step]))
        gradient = run.train([5], factor=rank)[0]
        assert rank or gradient.any(1).float().mean() == 0.5


@pytest.mark.parametrize("value", [math.inf, math.nan, 1e6])
def test_a_skipped_gradient_never_arrives_and_its_owner_sees_an_overflow_at_once(own_ranks, value):
    own_ranks.run(skips, 2, (value,))


def skips_large_gradients(rank, engine):
    with sparse(tau=0.25):
        run = Run(engine)
        run.train(range(4), factor=1e6)  # from the start, so that it is no spike
        assert run.backward(2).norm() > 1e5
        run.optimizer.zero_grad()
        assert run.backward(2).norm() < 1e5


def test_a_large_carry_cannot_make_a_script_skip_forever(on_hosts):
    on_hosts(skips_large_gradients)


def steps_on_nan(rank, engine):
    with sparse(tau=0.25):
        run = Run(engine, partial(SGD, momentum=0.0))
        run.train(range(2))
        run.train([2], factor=math.nan)
        assert run.weights.isnan().any()
        local(run.parameter).nan_to_num_()
        assert run.train(range(3)).isfinite().all()
        assert run.weights.isfinite().all()


def test_neither_the_carry_nor_the_residual_keeps_a_nan(on_hosts):
    on_hosts(steps_on_nan)


def scales(rank, fused):
    with sparse(bits=4):
        run = Run("fsdp2", partial(ADAMW, fused=fused))
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_factor=4.0, growth_interval=1)
        total = 0
        # The skipped step would take the delayed half of its predecessor with it.
        for step, factor in enumerate([1, 1, 1, 0, math.inf, 1, 1, 1, 1, 0]):
            before = run.weights
            scaler.scale(run.model(factor * gradient_of(step, rank))).backward()
            scaler.unscale_(run.optimizer)
            if math.isfinite(factor):
                total += local(run.parameter.grad)
            scaler.step(run.optimizer)
            scaler.update()
            run.optimizer.zero_grad()
            assert torch.equal(run.weights, before) == (factor == math.inf)
        expected = exact_mean([0, 1, 2, 5, 6, 7, 8])
        assert (total - expected).norm() < 0.08 * expected.norm()


def scales_late_part(rank):
    def gradients(**scaling):
        run = Run("fsdp2")
        scaler = torch.amp.GradScaler("cpu", **scaling)
        for step in range(8):
            scaler.scale(run.model(gradient_of(step, rank))).backward()
            scaler.unscale_(run.optimizer)
            yield local(run.parameter.grad).clone()
            scaler.step(run.optimizer)
            scaler.update()
            run.optimizer.zero_grad()

    with unquantized(tau=0.25):
        expected = list(gradients(enabled=False))
        assert all(map(torch.equal, gradients(init_scale=4.0, growth_interval=1), expected))


def test_the_spread_follows_the_loss_scale(own_ranks):
    own_ranks.run(scales_late_part, 2)


@pytest.mark.parametrize("fused", [False, True])
def test_the_carry_follows_the_loss_scale(own_ranks, fused):
    own_ranks.run(scales, 2, (fused,))


class Extended(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


class Wrapper(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.inner = SGD(parameters)

    def step(self):
        self.inner.step()


def wraps(rank, engine):
    with sparse():
        runs = [Run(engine, make) for make in (SGD, partial(Extended, **SGD.keywords), Wrapper, SGD)]
        hooked = []
        runs[0].optimizer.register_step_post_hook(lambda *_: hooked.append(runs[0].weights))
        for run in runs[:3]:
            run.train(range(4))
        for step in range(4):
            runs[3].optimizer.step(partial(runs[3].backward, step))
            runs[3].optimizer.zero_grad()
        assert all(torch.equal(run.weights, hooked[-1]) for run in runs)


def test_subclasses_wrappers_closures_and_hooks_see_one_look_ahead_per_step(on_hosts):
    on_hosts(wraps)


def updates_by_hand(rank, engine):
    with sparse() as output, pytest.MonkeyPatch.context() as patch:
        patch.setattr(method, "_PATIENCE", 3)
        run = Run(engine, lambda _: SGD([torch.ones(1)]))
        for step in range(4):
            assert run.train([step], factor=rank)[0].any(1).all()
            run.model.zero_grad()
    return output.getvalue()


def test_without_an_optimizer_of_its_own_a_model_sends_whole_gradients_and_says_so(on_hosts):
    assert "It sends whole gradients" in on_hosts(updates_by_hand)[0]


def masks(rank, engine):
    with sparse():
        run = Run(engine, partial(ADAMW, weight_decay=0))
        start = run.weights
        run.train(range(4), factor=torch.arange(SIDE) % 2)
        assert torch.equal(run.weights[:, ::2], start[:, ::2])
        trained = run.weights
        assert not torch.equal(trained, start)
        run.optimizer.param_groups[0]["lr"] = 0.0
        run.train(range(2))
        assert torch.equal(run.weights, trained)


def test_a_weight_without_an_update_never_moves(on_hosts):
    on_hosts(masks)


def prunes(rank, engine):
    with sparse(weight_share=1):
        runs = [Run(engine), Run(engine)]
        local(runs[0].parameter)[:, 1:] = 0
        for step in range(6):
            for run in runs:
                run.train([step])
            local(runs[0].parameter)[:, 1:] = 0
        assert torch.equal(runs[0].weights[:, 0], runs[1].weights[:, 0])


def test_masking_weights_after_each_step_keeps_the_residual_of_the_others(on_hosts):
    on_hosts(prunes)


def loads(rank, engine):
    with sparse(tau=0.25):
        runs = [Run(engine), Run(engine)]
        for run, factor in zip(runs, (1, -2), strict=True):
            saved = copy.deepcopy([run.model.state_dict(), run.optimizer.state_dict()])
            run.train(range(8), factor)
            run.model.load_state_dict(saved[0])
            run.optimizer.load_state_dict(saved[1])
            run.train(range(3))
        assert torch.equal(runs[0].weights, runs[1].weights)


def test_loading_a_checkpoint_forgets_the_carry_and_the_residual(on_hosts):
    on_hosts(loads)


def edits(rank):
    with sparse():
        run = Run("ddp")
        run.train(range(3))
        for is_kept in (False, True):
            if rank == 0:  # It evaluates other weights, or loads them for all.
                current = copy.deepcopy(run.module.state_dict())
                run.module.load_state_dict({"weight": 100 + run.weights})
                if not is_kept:
                    run.module.load_state_dict(current)
            dist.broadcast(run.parameter.data, 0)
            run.train(range(3))
        return run.weights


def test_replicas_stay_identical_if_only_one_loads_weights(own_ranks):
    assert torch.equal(*own_ranks.run(edits, 2))


def pauses(rank):
    with sparse(bits=4, tau=0.25):
        run = Run("fsdp2")
        shadow = run.weights
        seen = [*run.train(range(4))]
        local(run.parameter).add_(1e-3)  # A small edit must keep the residual.
        seen += run.train([4])
        run.attachment.drain()
        seen += run.train([5])
        run.attachment.pause()
        seen += run.train([6])
        expected = exact_mean(range(7))
        assert (sum(seen) - expected).norm() < 0.08 * expected.norm()
        optimizer = SGD([shadow])
        for shadow.grad in seen:
            optimizer.step()
        assert (run.weights - shadow).norm() < 0.01 * shadow.norm()  # The residual has 8 bits.

        run.attachment.resume()
        gradients = run.train(range(2), factor=rank)
        assert rank or gradients.any(2).float().mean(1).tolist() == [1, 0.25]


def test_a_pause_delivers_the_carry_and_returns_to_the_optimizers_trajectory(own_ranks):
    own_ranks.run(pauses, 2)


def warms_up(rank, engine):
    plain = Run(engine)
    plain.train(range(3))
    with sparse(warmup_steps=3):
        run = Run(engine)
        run.train(range(3))
        assert torch.equal(run.weights, plain.weights)
        gradient = run.train([3], factor=rank)[0]
        if engine == "ddp":
            assert torch.linalg.matrix_rank(gradient) == 1
        else:
            assert gradient.any(1).float().mean() == (1 if rank else 0.5)


def test_the_warm_up_is_plain_training(on_hosts):
    on_hosts(warms_up)


def keeps_two_bytes(rank, make_optimizer, options):
    with sparse(**options):
        run = Run("fsdp2", make_optimizer)
        run.train(range(3))
        before = run.weights
        run.train([3])
        assert (run.weights != before).float().mean() == pytest.approx(0.1, abs=0.01)
        weights = run.attachment.state.sparse.weights
        assert not weights._copies
        state = [tensor for entry in weights._entries.values() for pair in entry.state for tensor in pair]
        assert sum(tensor.untyped_storage().nbytes() for tensor in state) == 2 * before.numel() + 4 * PROBE


@pytest.mark.parametrize("make_optimizer", [SGD, torch.optim.Adam, MUON], ids=["SGD", "Adam", "Muon"])
@pytest.mark.parametrize("options", [{}, {"algorithm": "allreduce", "weight_share": 0.1}], ids=["preset", "weights"])
def test_a_tenth_of_the_weights_moves_and_only_the_residual_outlasts_the_step(own_ranks, make_optimizer, options):
    own_ranks.run(keeps_two_bytes, 2, (make_optimizer, options))


def takes_turns(rank, engine, tau):
    with sparse(bits=4, weight_share=1, tau=tau) as output:
        layers = nn.Sequential(Prescribed(torch.float32), Prescribed(torch.float32))
        layers.forward = lambda own: layers[own](1.0) + layers[1 - own](-5.0)
        mesh = mesh_of(dist.group.WORLD, (2,))
        model = nn.parallel.DistributedDataParallel(layers) if engine == "ddp" else fsdp.fully_shard(layers, mesh=mesh)
        optimizers = [SGD(layer.parameters()) for layer in layers]
        for step in range(12):
            own = step % 2
            optimizers[own].zero_grad()
            model(own).backward()
            rows = local(layers[own].weight.grad).mean(1)
            assert rows.min() > 0.9 and rows.max() < 1.1, step
            optimizers[own].step()
    return output.getvalue()


@pytest.mark.parametrize("tau", [0.5, 0.25])
def test_optimizers_that_take_turns_never_apply_each_others_gradients(on_hosts, tau):
    assert "sparse sends whole gradients" in on_hosts(takes_turns, tau)[0]


def joins(rank, wrap):
    model = wrap(Prescribed(torch.float32))
    optimizer = decentralize(model, ADAMW(model.parameters()), algorithm="sparse", tau=0.5)
    for steps in (3 + 2 * rank, 2):
        with optimizer.join():
            for step in range(steps):
                optimizer.zero_grad()
                model(gradient_of(step, rank)).backward()
                optimizer.step()
    return next(model.parameters()).detach()


@pytest.mark.parametrize("wrap", [nn.parallel.DistributedDataParallel, nn.Sequential])
def test_replicas_stay_identical_after_uneven_inputs(own_ranks, wrap):
    assert torch.equal(*own_ranks.run(joins, 2, (wrap,)))


def scales_plain_module(rank):
    model = Prescribed(torch.float32)
    optimizer = decentralize(model, SGD(model.parameters()), algorithm="sparse", tau=0.5)
    scaler = torch.amp.GradScaler("cpu", growth_interval=1)
    for _ in range(4):
        optimizer.zero_grad()
        scaler.scale(model(1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert model.weight.grad.mean() == pytest.approx(1, abs=0.02)


def test_gradients_that_are_exchanged_after_unscaling_ignore_the_loss_scale(own_ranks):
    own_ranks.run(scales_plain_module, 2)


def offloads(rank, engine):
    with sparse():
        runs = [Run(engine), Run(engine)]
        runs[0].train(range(4))
        for step in range(4):
            runs[1].train([step])
            runs[1].model.to("cpu")  # As in verl. It swaps FSDP2's tensors.
        assert torch.equal(runs[0].weights, runs[1].weights)


def test_moving_the_model_between_steps_changes_nothing(on_hosts):
    on_hosts(offloads)
