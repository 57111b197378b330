"""How local steps start in an unmodified DDP script, and that they then keep running or raise."""

import copy
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import SGD, AdamW, Optimizer
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler

from decent_opt import ConfigError, decentralize
from decent_opt.integrations._internal.launcher.averaging import registered
from decent_opt.integrations.ddp import GossipState, gossip_hook
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.launcher.local_scripts import launched, weights
from tests.integrations.launcher.wide_network import WIDTH, loss_of, network

pytestmark = pytest.mark.timeout(300)
NUMEL = 2 * WIDTH**2


def train(model, optimizer, steps):
    for step in steps:
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def differs(tensor):
    copies = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(copies, tensor)
    return not all(torch.equal(other, tensor) for other in copies)


def sent_bits():
    rounds = registered()[-1]
    rounds.finish_round()
    return 8 * rounds.algorithm.monitor.report._measurement.total.sent_bytes / NUMEL


def expected_weights(steps, make=lambda parameters: AdamW(parameters, 1e-3)):
    model = network()
    optimizer = decentralize(model, make(model.parameters()))
    train(model, optimizer, steps)
    optimizer.close()
    return weights(model)


def kinds(short, *more):
    return pytest.mark.parametrize("kind", quick(short, [*short, *more]))


# -- the start -----------------------------------------------------------------------------------------------------


def start(rank, kind):
    with launched("bare cpd"):
        expected = expected_weights(range(3))
        model = DDP(network(), static_graph=kind == "static", gradient_as_bucket_view=kind == "static")
        optimizer = (SGD if kind == "replace" else AdamW)(model.parameters(), 1e-3)
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        if kind == "alone" and rank == 0:
            loss_of(model, 7)
        if kind in ("copy", "replace", "load", "decentralize", "own hook"):
            loss_of(model, 7).backward()
            assert differs(model.module[0].weight.grad)
            model.zero_grad()
        if kind == "copy":
            model = copy.deepcopy(model)
        if kind in ("copy", "replace"):
            optimizer = AdamW(model.parameters(), 1e-3)
        if kind == "load":
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        if kind == "decentralize":
            optimizer = decentralize(model, optimizer)
        if kind == "own hook":
            state = GossipState(optimizer, ddp=model)
            model.register_comm_hook(state, gossip_hook)
        if kind == "compiled":
            model = torch.compile(model, backend="eager")
        for step in range(3):
            if kind == "thread":  # On a GPU, autograd's own thread ends the backward pass.
                with ThreadPoolExecutor(1) as thread:
                    thread.submit(loss_of(model, step).backward).result()
                optimizer.step()
                optimizer.zero_grad()
            elif kind == "closure":
                optimizer.step(lambda step=step: loss_of(model, step).backward())
                optimizer.zero_grad()
            else:
                train(model, optimizer, [step])
        assert torch.equal(weights(model), expected)
        if kind in ("decentralize", "own hook"):
            assert not registered()
            (state.rounds if kind == "own hook" else optimizer).close()
        else:
            assert sent_bits() < 0.5


STARTS = ["plain", "closure", "static", "compiled", "thread", "replace", "load", "own hook"]


@kinds(["alone", "copy", "decentralize"], *STARTS)
def test_the_first_step_is_local(ranks, kind):
    ranks.run(start, 2, (kind,))


def first_gradients(rank, kind):
    options = {"warm-up": {"warmup_steps": 2}, "hosts": {"host_size": "auto"}}.get(kind, {})
    with launched("bare cpd", **options):
        model = DDP(network(), static_graph=kind == "warm-up")
        optimizer = None if kind == "late optimizer" else AdamW(model.parameters(), 1e-3)
        distinct = []
        for step in range(3):
            loss_of(model, step).backward()
            sums = [None] * 4
            dist.all_gather_object(sums, model.module[0].weight.grad.sum().item())
            distinct.append(len(set(sums)))
            optimizer = optimizer or AdamW(model.parameters(), 1e-3)
            optimizer.step()
            optimizer.zero_grad()
        return distinct, int(sent_bits() / 64)  # for both ranks of a host


@pytest.mark.parametrize(
    ("kind", "distinct", "all_reduces"),
    [("late optimizer", [1, 2, 2], 1), ("warm-up", [1, 1, 2], 2), ("hosts", [2, 2, 2], 0)],
)
def test_averaged_gradients_are_reported(ranks, kind, distinct, all_reduces):
    assert ranks.run(first_gradients, 4, (kind,))[0] == (distinct, all_reduces)


def first_overflow(rank):
    with launched("bare cpd"):
        model = DDP(network())
        optimizer = AdamW(model.parameters(), 1e-3)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        for step in range(3):
            scaler.scale(loss_of(model, step) * (torch.inf if (step, rank) == (0, 1) else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        dist.barrier()
        assert scaler.get_scale() == 4 and weights(model).isfinite().all()


def test_one_rank_may_overflow_in_the_first_step(ranks):
    ranks.run(first_overflow, 2)


# -- the method keeps running --------------------------------------------------------------------------------------


def further_wrapper(rank, kind):
    with launched("bare cpd"):
        module = network()
        first = DDP(module[0])
        second = DDP(module[2]) if kind in ("two models", "own optimizer") else module[2]
        optimizer = AdamW((module[0] if kind == "added model" else module).parameters(), 1e-3)
        if kind in ("again", "new optimizer", "sync on"):
            first, second = DDP(module), nn.Identity()
        if kind == "own optimizer":
            optimizer = decentralize(first, optimizer)
        train(first if kind == "added model" else nn.Sequential(first, second), optimizer, range(3))
        mean = weights(module) / 2
        dist.all_reduce(mean)
        if kind in ("again", "new optimizer"):
            own = weights(module)
            first = DDP(module)
            assert (weights(module) - mean).norm() < 0.5 * (own - mean).norm()  # not rank 0's replica
        if kind == "new optimizer":
            optimizer = AdamW(module.parameters(), 1e-3)
        if kind == "added model":
            second = DDP(module[2])
            optimizer.add_param_group({"params": list(second.parameters())})
        for step in range(3, 6):
            first.require_backward_grad_sync = True
            loss = loss_of(nn.Sequential(first, second), step)
            if kind == "sync on":  # as Lightning does in manual optimization
                first.reducer.prepare_for_backward([])
            loss.backward()
            assert all(differs(p.grad) for p in module.parameters())
            optimizer.step()
            optimizer.zero_grad()
        (optimizer.consensus_ if kind == "own optimizer" else dist.barrier)()
        assert not differs(weights(module))
        if kind == "own optimizer":
            optimizer.close()


@kinds(["again", "two models", "sync on"], "new optimizer", "added model", "own optimizer")
def test_no_wrapper_averages_gradients(ranks, kind):
    ranks.run(further_wrapper, 2, (kind,))


def go_around(kind):
    model = DDP(network())
    parameters = list(model.parameters())
    masters = [p.detach().clone() for p in parameters]
    optimizer = None if kind == "no optimizer" else SGD(masters if kind == "masters" else parameters, 0.1)
    for step in range(9):
        is_manual = kind in ("no optimizer", "idle optimizer") or (kind == "later" and step > 0)
        if (kind, step) == ("new wrapper", 2):
            model = DDP(model.module)
        if kind in ("later hook", "new wrapper") and step == 2:
            model.register_comm_hook(None, allreduce_hook)
        with model.no_sync() if kind == "all-reduce" else nullcontext():
            loss_of(model, step).backward()
        flat = torch.cat([p.grad for p in parameters])
        if kind in ("all-reduce", "flat all-reduce"):
            dist.all_reduce(flat)
        for parameter, master, gradient in zip(parameters, masters, flat.chunk(2), strict=True):
            parameter.grad = master.grad = gradient
            if is_manual or kind == "masters":
                parameter.data -= gradient
        if not is_manual:
            optimizer.step()
        model.zero_grad()


def bypass(rank, kind):
    with launched("bare cpd"), pytest.raises(ConfigError, match="allreduce"):
        go_around(kind)


BYPASSES = ["all-reduce", "idle optimizer", "later", "new wrapper", "masters"]


@kinds(["flat all-reduce", "no optimizer", "later hook"], *BYPASSES)
def test_a_script_that_goes_around_the_method_is_rejected(ranks, kind):
    ranks.run(bypass, 2, (kind,))


def large_all_reduce(rank):
    with launched("bare cpd"):
        model = DDP(network())
        optimizer = SGD(model.parameters(), 0.1)
        for step in range(3):
            dist.all_reduce(torch.ones(NUMEL))
            train(model, optimizer, [step])
        assert differs(weights(model))


def test_a_script_may_all_reduce_other_tensors(ranks):
    ranks.run(large_all_reduce, 2)


# -- optimizers ----------------------------------------------------------------------------------------------------


class Subclass(AdamW):
    def step(self, closure=None):
        return super().step(closure)


class SecondSubclass(Subclass):
    def step(self, closure=None):
        return super().step(closure)


class Lookahead(Optimizer):
    def __init__(self, parameters, lr):
        self.inner = AdamW(parameters, lr)
        super().__init__(self.inner.param_groups, {})
        self.slow = {p: p.detach().clone() for p in self.param_groups[0]["params"]}
        self.steps = 0

    def step(self, closure=None):
        self.inner.step(closure)
        self.steps += 1
        if self.steps % 3 == 0:
            for parameter, slow in self.slow.items():
                parameter.data.copy_(slow.lerp_(parameter.data, 0.5))


def nested_steps(rank, kind):
    with launched("bare cpd"):
        expected = expected_weights(range(6))
        model = DDP(network())
        Subclass(network().parameters())  # torch now runs the hooks in this class too.
        optimizer = {"second subclass": SecondSubclass, "lookahead": Lookahead}.get(kind, Subclass)
        optimizer = optimizer(model.parameters(), 1e-3)
        before = loss_of(model.module, 0)
        train(model, optimizer, range(6))
        assert registered()[0].group["decent_step"] == 6
        assert kind == "lookahead" or torch.equal(weights(model), expected)
        dist.barrier()
        assert not differs(weights(model)) and loss_of(model.module, 0) < before


@kinds(["subclass", "lookahead"], "second subclass")
def test_nested_steps_count_once(ranks, kind):
    ranks.run(nested_steps, 2, (kind,))


def toggled(rank, kind):
    """Freeze each layer while the other one is updated, as in a GAN."""
    with launched("bare cpd"):
        model = DDP(network(), find_unused_parameters=True)
        layers = model.module[::2]
        optimizers = [AdamW(layer.parameters(), 1e-3) for layer in layers]
        for step in range(12):
            is_idle = {"late": step < 4, "rare": step % 3}.get(kind)
            for index in range(1 if is_idle else 2):
                loss = loss_of(model, step) if index == 0 else loss_of(model.module, step)
                layers[1 - index].requires_grad_(False)
                loss.backward()
                optimizers[index].step()
                model.zero_grad()
                model.requires_grad_(True)
            if step == 5:
                before = sent_bits()
        assert 0.5 < sent_bits() - before < 1.5  # 6 of the 8 fragments, with headers
        assert len(registered()[0].replica.mixed) == 2
        dist.barrier()
        assert not differs(weights(model))


@kinds(["late"], "always", "rare")
def test_toggled_parameters_stay_compressed(ranks, kind):
    ranks.run(toggled, 2, (kind,))


# -- uneven inputs -------------------------------------------------------------------------------------------------


def uneven(rank, kind):
    batches = {"none": 5 * rank, "throw": 4}.get(kind, 3 + 2 * rank)
    with launched("bare cpd"):
        model = DDP(network())
        optimizer = AdamW(model.parameters(), 1e-3)
        loader = DataLoader(range(batches), sampler=DistributedSampler(range(batches), 1, 0))
        for _ in range(2):
            before = loss_of(model.module, 0)
            with Join([model], throw_on_early_termination=True) if kind == "throw" else model.join():
                for step, _ in enumerate(loader):
                    with model.no_sync():
                        loss_of(model, 50 + step).backward()
                    loss_of(model, step).backward()
                    assert nn.utils.clip_grad_norm_(model.parameters(), 1.0) > 0
                    optimizer.step()
                    optimizer.zero_grad()
            assert not differs(weights(model)) and loss_of(model.module, 0) < before
        train(model, optimizer, range(2))
        assert differs(weights(model))
        dist.barrier()
        return weights(model)


@pytest.mark.parametrize(
    ("kind", "size"), quick([("uneven", 2), ("none", 2)], [("uneven", 2), ("none", 2), ("throw", 2), ("uneven", 4)])
)
def test_join_takes_empty_steps_and_ends_with_the_average(ranks, kind, size):
    results = ranks.run(uneven, size, (kind,))
    assert_close(results, results[:1] * size, rtol=0, atol=0)


def prepared_join(rank):
    from accelerate import Accelerator

    variables = {
        "RANK": str(rank),
        "LOCAL_RANK": str(rank),
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "127.0.0.1",
        "OMP_NUM_THREADS": "1",
    }
    with launched("bare cpd"):
        os.environ.update(variables)
        module = network()
        model, optimizer = Accelerator(cpu=True).prepare(module, AdamW(module.parameters(), 1e-3))
        with Join([model]):  # `join_uneven_inputs` does this, but only on GPUs.
            train(model, optimizer, range(3 + 2 * rank))
        assert not differs(weights(model))


@pytest.mark.long
def test_join_with_accelerate():
    pytest.importorskip("accelerate")
    with RankPool(timeout=100) as pool:  # Accelerate's state lasts until its process ends.
        pool.run(prepared_join, 2)
