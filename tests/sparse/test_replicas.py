"""`sparse` for replicas: its reference, what it delivers, and that all ranks keep the same bits."""

import copy
import hashlib
import math
import random
import threading
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp

from decent_opt.communication import DistributedTransport
from decent_opt.exchange.attachment import attachment_of
from decent_opt.sparse import fresh_and_late, low_rank, passes_reference
from decent_opt.sparse.auto_share import AutoShare
from tests.helpers.combinations import quick
from tests.integrations.engines import mesh_of
from tests.reference.fresh_and_late import averaged_gradients
from tests.sparse.prescribed import Prescribed, Run, gradient_of, local, sparse, unquantized

SHAPES = [(256, 256), (128, 128), (128, 128), (70, 40), (8, 64), (1, 50)]
RANKS = [4, 2, 2, 1]  # The last two are too thin to be delayed.
PERIODS = [1, 4, 4, 4, 4, 4, 4, 4, 2, 2, 3, 3, 64, 64, 64, 1, 1, 8, 8, 8, 1]
SPIKE = 5  # the step in which one rank has an outlier


class Layers(nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in SHAPES)

    def forward(self, gradients):
        return sum(
            (w * gradient).sum() for w, gradient in zip(self.weights, gradients, strict=True) if gradient is not None
        )


def gradients_of(step, rank):
    """Return lasting directions that all ranks share, plus noise. Without a gap, rounding would turn the subspace."""
    own = torch.Generator().manual_seed(1 + 100 * step + rank)
    gradients = []
    for (rows, columns), directions in zip(SHAPES, [*RANKS, 1, 1], strict=True):
        shared = torch.Generator().manual_seed(0)
        right, left = (torch.randn(size, directions, generator=shared) for size in (columns, rows))
        gradients.append(left @ right.T + 0.7 * torch.randn(rows, columns, generator=own))
    return gradients


class Replica:
    """A DDP model whose period the test sets, and the sums of what it was given and of what it has applied."""

    def __init__(self, is_scaled=False):
        self.period = 1
        self.module = Layers()
        self.model = nn.parallel.DistributedDataParallel(self.module, find_unused_parameters=True, bucket_cap_mb=0.1)
        self.optimizer = torch.optim.RMSprop(self.module.parameters(), 1e-3)  # which allows no look-ahead
        self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2, enabled=is_scaled)
        self.given = [torch.zeros(shape) for shape in SHAPES]
        self.applied = [torch.zeros(shape) for shape in SHAPES]
        self.passes = 0

    @contextmanager
    def choosing(self):
        with mock.patch.object(AutoShare, "choose", side_effect=lambda *_: self.period):
            yield self

    def backward(self, unused=(), factor=1.0, counts=True):
        everyone = [gradients_of(self.passes, rank) for rank in range(dist.get_world_size())]
        own = [None if index in unused else gradient for index, gradient in enumerate(everyone[dist.get_rank()])]
        own[1] = factor * own[1]
        self.scaler.scale(self.model(own)).backward()
        self.passes += 1
        for index, total in enumerate(self.given):
            if counts and index not in unused:
                total += sum(gradients[index] for gradients in everyone) / len(everyone)

    def step(self):
        """Return the gradients without their scale."""
        self.scaler.unscale_(self.optimizer)
        gradients = [torch.zeros_like(w) if w.grad is None else w.grad.clone() for w in self.module.weights]
        if all(gradient.isfinite().all() for gradient in gradients):
            torch._foreach_add_(self.applied, gradients)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        return gradients

    def train(self, periods, **options):
        history = []
        for self.period in periods:
            self.backward(**options)
            history.append(self.step())
        return history

    @property
    def errors(self):
        """What each layer has not applied, relative to the noise in one rank's gradient of one step."""
        return [float((a - b).norm()) / (0.7 * a.numel() ** 0.5) for a, b in zip(self.applied, self.given, strict=True)]


def hosts(count):
    return {"algorithm": "sparse", "host_size": dist.get_world_size() // count}


def follows_reference(rank, count):
    size = dist.get_world_size()
    factors = torch.ones(len(PERIODS), size)
    factors[SPIKE, -1] = 100
    with unquantized(**hosts(count)), Replica().choosing() as run:
        history = [run.train([period], factor=factors[t, rank])[0] for t, period in enumerate(PERIODS)]
    errors = []
    for index, shape in enumerate(SHAPES):
        everyone = torch.stack([gradients_of(t, one)[index] for t in range(len(PERIODS)) for one in range(size)])
        everyone *= factors.view(-1, 1, 1) if index == 1 else 1
        # A host's ranks count as one worker, because everything is linear.
        gradients = everyone.view(len(PERIODS), count, -1, *shape).mean(2)
        is_delayed = index < len(RANKS)
        periods = [period if is_delayed and t not in (1, SPIKE) else None for t, period in enumerate(PERIODS)]
        expected = averaged_gradients(gradients, periods, RANKS[index] if is_delayed else 1)
        errors += [float((step[index] - one).norm() / one.norm()) for step, one in zip(history, expected, strict=True)]
    return errors


@pytest.mark.parametrize(("size", "count"), [(2, 2), (3, 3), (4, 2)])
def test_gradients_match_the_reference_with_a_spike_and_new_periods(own_ranks, size, count):
    errors = own_ranks.run(follows_reference, size, (count,))[0]
    assert max(errors) < 0.01  # The package rounds to bfloat16 four times, and has a ridge of 1e-3.


def conserves(rank, count, seed):
    generator = random.Random(seed)
    with unquantized(**hosts(count)), Replica(is_scaled=True).choosing() as run:
        delayed_steps = 0
        for step in range(48):
            run.period = generator.choice([run.period] * 4 + [1, 2, 3, 8, 16]) if step > 1 else 4
            unused = [index for index in (0, 2, 3) if generator.random() < 0.3]
            overflows = step in (9, 10, 25)
            for _ in range(2 if step in (15, 30) else 1):
                run.backward(unused, math.inf if overflows and rank == 1 else 1.0, counts=not overflows)
            run.step()
            delayed_steps += run.errors[1] > 0.3
        run.train([1] * 10)
    assert delayed_steps > 15  # Whole gradients would conserve too.
    return run.errors


@pytest.mark.parametrize(("size", "count", "seed"), [(2, 2, 0), (3, 3, 1), (4, 2, 2)])
def test_nothing_is_lost_with_unused_layers_accumulation_overflows_and_new_periods(own_ranks, size, count, seed):
    errors = own_ranks.run(conserves, size, (count, seed))[0]
    # Each pass rounds sums of several times the noise to bfloat16. A carry that is dropped gives more than 1.
    assert max(errors) < 0.15


def accumulates_whole_gradients(rank, count, disturbance):
    """Return the relative error of a step of 12 passes at 2 bits, after a step that is disturbed."""
    with sparse(**hosts(count)), Replica(is_scaled=True).choosing() as run:
        for step in range(7):
            before = run.given[1].clone()
            for index in range(5 if (step, disturbance) == (5, "short step") else 12):
                overflows = (step, index, rank, disturbance) == (1, 3, 1, "overflow")
                run.backward(unused=[0], factor=math.inf if overflows else 1.0)
            gradient = run.step()[1]
    exact = run.given[1] - before
    return float((gradient - exact).norm() / exact.norm())


@pytest.mark.parametrize(
    ("size", "count", "disturbance"), [(2, 2, None), (2, 2, "overflow"), (3, 3, "short step"), (4, 2, None)]
)
def test_the_error_of_whole_gradients_does_not_compound_over_a_steps_passes(own_ranks, size, count, disturbance):
    (error,) = set(own_ranks.run(accumulates_whole_gradients, size, (count, disturbance)))
    assert error < 0.2  # Quantizing the sum in each pass gives more than 0.5.


def returns_to_whole_gradients(rank, count):
    """Layer 0 is unused from the return on, and the first step that could deliver the others overflows."""
    with unquantized(**hosts(count)), Replica(is_scaled=True).choosing() as run:
        run.train([4] * 6)
        (replicas,) = attachment_of(run.model).state.sparse._replicas.values()
        run.train([1], unused=[0], factor=math.inf, counts=False)
        run.train([1] * 3, unused=[0])
        assert [state.late.shape for state in replicas._delayed.values()] == [SHAPES[0]]
        run.train([1] * 3)
        assert not replicas._delayed
        run.train([4, 4, 4, 1])
    return run.errors


@pytest.mark.parametrize("count", [2, 3])
def test_whole_gradients_release_each_matrix_once_nothing_of_it_is_delayed(own_ranks, count):
    assert max(own_ranks.run(returns_to_whole_gradients, count, (count,))[0]) < 0.15  # as above


EVENTS = ["spike", "skipped spike", "overflow", "discard", "mask", "new optimizer", "load", "load on one rank"]


def run_drawn_script(rank, seed):
    """Return each step's event, whether it should be whole, and the gradients and weights."""
    generator = random.Random(seed)
    mask = torch.rand(SHAPES[1], generator=torch.Generator().manual_seed(0)) < 0.8
    history = []
    with Replica(is_scaled=seed % 2 == 1).choosing() as run:
        events = [event for special in generator.sample(EVENTS, len(EVENTS)) for event in (*["step"] * 6, special)]
        for previous, event in pairwise(["step", *events, "step"]):
            run.period = generator.choice([2, 5, 16])
            factors = {"spike": 1e3, "skipped spike": 1e3, "overflow": math.nan} if rank == 0 else {}
            run.backward([0] * (generator.random() < 0.2), mask if event == "mask" else factors.get(event, 1.0))
            gradients = [w.grad.clone() for w in run.module.weights if w.grad is not None]
            if event in ("discard", "skipped spike") or (event == "overflow" and not run.scaler.is_enabled()):
                run.optimizer.zero_grad()
            else:
                run.step()
            if event == "new optimizer":
                run.optimizer = torch.optim.RMSprop(run.module.parameters(), 1e-3)
            if event == "load" or (event == "load on one rank" and rank == 0):
                run.module.load_state_dict(copy.deepcopy(run.module.state_dict()))
            is_unusual = event in EVENTS[:3] or previous in ("discard", *EVENTS[-3:])
            weights = [w.detach().clone() for w in run.module.weights]
            history.append((event, is_unusual, gradients, weights))
    return history


def stays_identical(rank, count, seed):
    with sparse(**hosts(count), tau=1):
        whole = run_drawn_script(rank, seed)
    with ExitStack() as stack:
        if rank == 1:  # It has no kernels for the slices, and its library rounds differently.
            stack.enter_context(mock.patch.object(fresh_and_late, "passes_for", return_value=passes_reference))
            whitening = low_rank._whitening
            stack.enter_context(mock.patch.object(low_rank, "_whitening", lambda x: whitening(x) * (1 + 1e-4)))
        stack.enter_context(sparse(**hosts(count), tau=0.25 if seed < 2 else "auto"))
        history = run_drawn_script(rank, seed)
    sliced_steps = 0
    for (event, is_unusual, found, _), (_, _, expected, _) in zip(history, whole, strict=True):
        are_equal = [torch.equal(a.nan_to_num(), b.nan_to_num()) for a, b in zip(found, expected, strict=True)]
        assert all(are_equal) or not is_unusual, event
        assert event != "mask" or are_equal[-5]
        sliced_steps += not all(are_equal)
    assert sliced_steps > 10
    tensors = (tensor.nan_to_num().flatten() for *_, gradients, weights in history for tensor in gradients + weights)
    return hashlib.sha256(torch.cat(list(tensors)).numpy()).hexdigest()


@pytest.mark.parametrize(("size", "count", "seed"), quick([(2, 2, 1)], [(2, 2, 0), (2, 2, 1), (3, 3, 2), (4, 2, 3)]))
def test_all_ranks_keep_the_same_bits_and_an_unusual_step_equals_a_whole_one(own_ranks, size, count, seed):
    assert len(set(own_ranks.run(stays_identical, size, (count, seed)))) == 1


def test_the_product_of_the_factors_is_exact():
    generator = torch.Generator().manual_seed(0)
    sketch, right = (torch.randn(2, 3, 200, 4, generator=generator) * 3).exp().mul(torch.tensor([1, -1, 1, -1]))
    left = low_rank.left_factor(sketch.bfloat16())
    exact = left.double() @ low_rank.on_grid(right).double().mT
    assert torch.equal((left @ low_rank.on_grid(right.bfloat16()).mT).double(), exact)


def discards(rank, count, event):
    with unquantized(**hosts(count)), Replica().choosing() as run:
        run.train([4] * 6)
        assert run.errors[1] > 0.3
        if event == "discard":
            run.backward()
            run.optimizer.zero_grad()
        elif event == "load":
            run.module.load_state_dict(run.module.state_dict())
        elif event == "cleared state":
            run.optimizer.state.clear()
        else:
            run.optimizer = torch.optim.RMSprop(run.module.parameters(), 1e-3)
        torch._foreach_zero_(run.given + run.applied)
        run.train([4] * 20 + [1])
    assert max(run.errors) < 0.15  # as above


@pytest.mark.parametrize("event", ["discard", "load", "cleared state", "new optimizer"])
@pytest.mark.parametrize("count", quick([2], [2, 3]))
def test_a_discarded_gradient_and_those_of_an_earlier_run_never_arrive(own_ranks, count, event):
    own_ranks.run(discards, count, (count, event))


def masks(rank):
    mask = torch.rand(64, 32, generator=torch.Generator().manual_seed(0)) < 0.5
    with sparse(tau=0.25):
        seen = Run("ddp").train(range(8), factor=mask)
    assert torch.equal(seen[-3:].any(0), mask) and not seen[:, ~mask].any()


def test_the_zeros_of_a_masked_gradient_stay_zero(own_ranks):
    own_ranks.run(masks, 2)


def in_bands(rank):
    with mock.patch.object(fresh_and_late, "MAX_ELEMENTS", 100 * 256), unquantized(**hosts(2)):
        fresh_and_late._bands.cache_clear()
        with Replica().choosing() as run:
            run.train([4] * 6)
            (replicas,) = attachment_of(run.model).state.sparse._replicas.values()
            assert sorted(len(state.late) for state in replicas._delayed.values()) == [70, 85, 85, 86, 128, 128]
            run.train([1])
    fresh_and_late._bands.cache_clear()
    assert max(run.errors) < 0.1  # as above


def test_a_large_matrix_is_cut_into_bands(own_ranks):
    own_ranks.run(in_bands, 2)


def overlaps(rank):
    is_in_backward = threading.Event()
    post = DistributedTransport.post_beside_rounds

    def in_the_next_backward_pass(*arguments):
        assert is_in_backward.wait(30)
        return post(*arguments)

    with sparse(), mock.patch.object(DistributedTransport, "post_beside_rounds", in_the_next_backward_pass):
        run = Run("ddp")
        assert torch.linalg.matrix_rank(run.train(range(3))[2]) == 1
        run.parameter.register_hook(lambda _: is_in_backward.set())
        assert torch.linalg.matrix_rank(run.train([3])[0]) > 1


def test_slices_travel_until_the_next_backward_pass_ends(own_ranks):
    own_ranks.run(overlaps, 2)


def moves_plainly(rank):
    make_optimizer = partial(torch.optim.AdamW, lr=0.01)
    with sparse():
        run = Run("ddp", make_optimizer)
        shadow = run.weights
        optimizer = make_optimizer([shadow])
        for shadow.grad in run.train(range(5)):
            optimizer.step()
        assert torch.equal(run.weights, shadow)


def test_the_weights_move_as_the_optimizer_decides(own_ranks):
    own_ranks.run(moves_plainly, 2)


def accumulates_after_training(rank, engine):
    with unquantized():
        run = Run(engine)
        run.train(range(3), factor=0)
        total = [run.backward(batch) for batch in range(3)][-1]
    expected = sum(gradient_of(batch, one) for batch in range(3) for one in range(2)) / 2
    assert torch.equal(total, expected.float())


@pytest.mark.parametrize("engine", ["ddp", "hsdp"])
def test_a_sum_of_passes_after_training_is_complete(own_ranks, engine):
    own_ranks.run(accumulates_after_training, 2, (engine,))


def with_shards_across_hosts(rank):
    with unquantized():
        model = fsdp.fully_shard(Prescribed(torch.float32), mesh=mesh_of(dist.group.WORLD, (2, 2)))
        optimizer = torch.optim.AdamW(model.parameters())
        applied = []
        for step in range(8):
            if step == 7:
                attachment_of(model).drain()
            model(gradient_of(step, rank).float()).backward()
            applied.append(local(model.weight.grad).clone())
            optimizer.step()
            optimizer.zero_grad()
    assert [int(torch.linalg.matrix_rank(gradient)) == 1 for gradient in applied[:4]] == [False, False, True, False]
    expected = sum(gradient_of(step, one) for step in range(8) for one in range(4)).chunk(2)[rank % 2] / 4
    assert (sum(applied) - expected).norm() < 2**-8 * expected.norm()  # Both carries are in bfloat16.
    return local(model.weight)


def test_replicas_of_shards_that_span_hosts_stay_identical_and_lose_nothing(own_ranks):
    weights = own_ranks.run(with_shards_across_hosts, 4)
    assert torch.equal(weights[0], weights[2]) and torch.equal(weights[1], weights[3])


class OneMatrix(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(128, 128))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


def noise(*seeds):
    return torch.randn(128, 128, generator=torch.Generator().manual_seed(hash(seeds) % 2**31))


ZEROS = {
    "a small mask": lambda step, rank: torch.eye(128) > 0,
    "frozen rows": lambda step, rank: (torch.arange(128) < 3)[:, None].expand(128, 128),
    "a mask beside other zeros": lambda step, rank: (noise(-1) > 1.5) | (noise(step, rank, 1) > 2),
}


def masks_later(rank, kind):
    with sparse(tau=0.25, **hosts(2)) as output:
        module = OneMatrix()
        model = nn.parallel.DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)
        for step in range(12):
            optimizer.zero_grad()
            model(noise(step, rank) * ~(ZEROS[kind](step, rank) & (step >= 8))).backward()
            assert step < 8 or not module.weight.grad[ZEROS[kind](step, 0) & ZEROS[kind](step, 1)].any()
            optimizer.step()
    assert output.getvalue().count("looks masked") == (rank == 0)


@pytest.mark.parametrize("kind", ZEROS)
def test_a_mask_that_begins_in_mid_run_keeps_its_zeros(own_ranks, kind):
    own_ranks.run(masks_later, 2, (kind,))


def has_rows_of_its_own(rank):
    with sparse(tau=0.25, **hosts(2)):
        module = OneMatrix()
        model = nn.parallel.DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)
        for step in range(3):
            optimizer.zero_grad()
            model(noise(step, rank) * (torch.arange(128) % 4 == rank)[:, None]).backward()
            optimizer.step()
    return int(torch.linalg.matrix_rank(module.weight.grad))


def test_an_embedding_whose_rows_differ_between_the_ranks_is_sliced(own_ranks):
    assert own_ranks.run(has_rows_of_its_own, 2) == [2, 2]


# The last gradient has rows of its own, so that the others do not blur it. Zeros would count as a mask.
ROWS = {is_last: torch.where((torch.arange(128) < 32) == is_last, 1, 1e-4)[:, None] for is_last in (False, True)}


def joins(rank, extra_batches, is_scaled):
    with sparse(tau=0.25, **hosts(2)):
        module = OneMatrix()
        model = nn.parallel.DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0, enabled=is_scaled)
        for epoch, steps in enumerate([8 + extra_batches * (rank == 0), 40]):
            with model.join():
                for step in range(steps):
                    optimizer.zero_grad()
                    scaler.scale(
                        model(
                            noise(epoch, step) * (2 if (epoch, step) == (0, 7) else 1) * ROWS[(epoch, step) == (0, 7)]
                        )
                    ).backward()
                    scaler.step(optimizer)
                    scaler.update()
    last = 2 * noise(0, 7) * ROWS[True]
    return float(-(module.weight.detach() * last).sum() / last.square().sum())


@pytest.mark.parametrize(("extra_batches", "is_scaled"), [(1, False), (3, True)])
def test_the_last_gradient_before_a_join_is_applied_once(own_ranks, extra_batches, is_scaled):
    # The codec is unbiased, and its noise averages out over the matrix.
    assert own_ranks.run(joins, 2, (extra_batches, is_scaled)) == pytest.approx([1, 1], abs=0.02)


NO_SCALER = SimpleNamespace(scale=lambda loss: loss, unscale_=id, step=lambda one: one.step(), update=lambda: None)


def changes_scalers(rank, scales):
    norms = []
    with sparse(tau=0.25, **hosts(2)):
        module = OneMatrix()
        model = nn.parallel.DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)
        for scale in scales:
            scaler = NO_SCALER if scale is None else torch.amp.GradScaler("cpu", scale or 1.0, enabled=scale > 0)
            for _ in range(12):
                optimizer.zero_grad()
                scaler.scale(model(noise(len(norms), rank) / 128)).backward()
                scaler.unscale_(optimizer)
                norms.append(float(module.weight.grad.norm()))
                scaler.step(optimizer)
                scaler.update()
    return max(norms)


@pytest.mark.parametrize(
    "scales", [(65536.0, 0.0), (65536.0, None, 1024.0), (0.0, 65536.0), (1024.0, 65536.0), (65536.0, 1024.0)], ids=str
)
def test_a_new_scaler_does_not_rescale_what_is_delayed(own_ranks, scales):
    assert max(own_ranks.run(changes_scalers, 2, (scales,))) < 2  # The mean gradient has a norm of 0.7.


def stops_scaling_after_an_overflow(rank):
    with unquantized(**hosts(2)), Replica(is_scaled=True).choosing() as run:
        run.train([4] * 12)
        run.train([4], factor=math.inf, counts=False)
        run.scaler = NO_SCALER
        run.train([4, 4, 1])
    return run.errors


def test_a_script_may_stop_calling_its_scaler_after_an_overflow(own_ranks):
    assert max(own_ranks.run(stops_scaling_after_an_overflow, 2)[0]) < 0.15  # as with other overflows


def scales_two_losses_at_once(rank):
    norms = []
    with sparse(tau=0.25, **hosts(2)):
        model = fsdp.fully_shard(OneMatrix())
        optimizers = [torch.optim.SGD(model.parameters(), 1e-3) for _ in range(2)]
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        for step in range(6):
            losses = scaler.scale([model(noise(step, index, rank) / 128) for index in range(2)])
            for loss, optimizer in zip(losses, optimizers, strict=True):
                loss.backward()
                scaler.unscale_(optimizer)
                norms.append(float(local(model.weight.grad).norm()))
                scaler.step(optimizer)
                optimizer.zero_grad()
            scaler.update()
    return max(norms)


def test_a_loss_that_was_scaled_before_another_optimizers_step_counts_as_scaled(own_ranks):
    assert max(own_ranks.run(scales_two_losses_at_once, 2)) < 2  # as above


def meets_another_scaler(rank):
    norms = []
    with sparse(tau=0.25, **hosts(2)):
        module = OneMatrix()
        model = nn.parallel.DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        for step in range(16):
            if step == 12:  # Another model begins to train.
                torch.amp.GradScaler("cpu", init_scale=65536.0).scale(torch.ones(()))
            optimizer.zero_grad()
            scaler.scale(model(noise(step, rank) / 128)).backward()
            scaler.unscale_(optimizer)
            norms.append(float(module.weight.grad.norm()))
            scaler.step(optimizer)
            scaler.update()
    return max(norms)


def test_the_scaler_of_another_model_does_not_rescale_what_is_delayed(own_ranks):
    assert max(own_ranks.run(meets_another_scaler, 2)) < 2  # as above
