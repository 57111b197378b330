"""Unmodified scripts with local steps that move their model, have several optimizers, or skip a step on one host.

Each must end with the weights of an equivalent run, which calls `decentralize` or leaves the model where it is.
"""

from functools import cache, partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.optim import SGD, AdamW, Optimizer
from torch.testing import assert_close

from decent_opt import ConfigError, decentralize
from decent_opt.errors import Disagreement
from decent_opt.integrations._internal.launcher.rendezvous import Rendezvous
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.launcher.local_scripts import backward, build, launched, moved_run, train, weights

pytestmark = pytest.mark.timeout(300)
ENGINES = ["DDP", "FSDP2"]


@pytest.fixture(scope="module")
def ranks():
    """Yield a pool for this module, because meshes leak process groups."""
    with RankPool(timeout=100, patience=5) as pool:
        yield pool


def cases(kinds, *short):
    """Combine each kind with both engines, and rotate the methods."""
    methods = ["onebit", "pd", "cpd"]
    every = [(e, kind, methods[(i + j) % 3]) for i, kind in enumerate(kinds) for j, e in enumerate(ENGINES)]
    return pytest.mark.parametrize(("engine", "kind", "method"), quick([c for c in every if c[:2] in short], every))


# -- moves ---------------------------------------------------------------------------------------------------------


@cases(["cast", "one host", "state", "barrier"], ("FSDP2", "cast"), ("DDP", "state"))
def test_a_moved_model_trains_as_before(ranks, engine, kind, method):
    ranks.run(moved_run, 2, (engine, kind, "overlapped pd" if method == "pd" else method))


def lasting_cast(rank, method):
    results = []
    with launched(method):
        for dtype in (torch.float32, torch.float64):
            model = build("DDP")
            optimizer = SGD(model.parameters(), 0.05)
            train(model, [optimizer], range(4))
            model.to(dtype)
            train(model, [optimizer], range(4, 8))
            dist.barrier()
            results.append(weights(model).float())
        start = weights(build("DDP"))
    # The public copies restart from an exact average. A model that stopped learning would be off by 0.4.
    assert (results[1] - results[0]).norm() < 0.2 * (results[0] - start).norm()


@pytest.mark.long
@pytest.mark.parametrize("method", ["onebit", "cpd", "overlapped pd"])
def test_training_continues_in_another_dtype(ranks, method):
    ranks.run(lasting_cast, 2, (method,))


# -- containers and stages -----------------------------------------------------------------------------------------


class Container(Optimizer):
    def __init__(self, optimizers):
        super().__init__([p for one in optimizers for group in one.param_groups for p in group["params"]], {})
        self.optimizers = optimizers
        optimizers[0].container = self

    def step(self):
        for optimizer in self.optimizers:
            optimizer.step()


def pair(model):
    return [AdamW([p for p in model.parameters() if p.dim() == dim], 0.01 * dim) for dim in (1, 2)]


ARRANGEMENTS = {
    "container": lambda members: [Container(members)],
    "nested": lambda members: [Container([Container([member]) for member in members])],
    "reversed": lambda members: members[::-1],
    "idle": lambda members: members[:1],
}


def several_optimizers(rank, engine, kind, method):
    with launched(method):
        reference = build(engine)
        wrappers = decentralize(reference, pair(reference))
        for step in range(6):
            backward(reference, step)
            wrappers[0].step()
            (wrappers[1].skip_step if kind == "idle" else wrappers[1].step)()
            reference.zero_grad()
        wrappers[1].consensus_()
        model = build(engine)
        members = pair(model)
        train(model, ARRANGEMENTS[kind](members), range(6))
        dist.barrier()
        assert_close(weights(model), weights(reference))

        for member, state in [(member, member.state_dict()) for member in members]:
            member.load_state_dict(state)
        train(model, members, range(6, 9))
        assert {int(entries["step"]) for entries in members[0].state.values()} == {9}


@cases(["container", "idle", "reversed", "nested"], ("DDP", "container"), ("FSDP2", "reversed"))
def test_several_optimizers_share_their_rounds(ranks, engine, kind, method):
    ranks.run(several_optimizers, 2, (engine, kind, method))


def wrapped_container(rank, engine):
    results = []
    with launched("pd"):
        for arrange in (list, lambda members: [Container(members)]):
            model = build(engine)
            given = arrange(pair(model))
            train(model, decentralize(model, given) if given[1:] else [decentralize(model, *given)], range(5))
            results.append(weights(model))
    assert_close(*results)


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_decentralize_accepts_a_container(ranks, engine):
    ranks.run(wrapped_container, 2, (engine,))


def two_stages(rank, engine, kind, method):
    def first(model):
        return pair(model) if kind == "container" else [AdamW(model.parameters(), 0.01)]

    def second(model):
        return pair(model) if kind == "container" else [SGD(model.parameters(), 0.05, momentum=0.9)]

    with launched(method):
        reference = build(engine)
        old = decentralize(reference, first(reference))
        train(reference, old, range(3))
        if kind == "assign":
            old[-1].consensus_()
        backward(reference, 3)
        if kind != "assign":
            old[-1].consensus_()
        old[-1].close()
        new = decentralize(reference, second(reference))
        for wrapper in new:
            wrapper.step()
        reference.zero_grad()
        train(reference, new, range(4, 8))
        new[-1].consensus_()

        model = build(engine)
        old = first(model)
        early = second(model) if kind == "created early" else None
        train(model, [Container(old)], range(3))
        if kind == "assign":
            dist.barrier()
            model.load_state_dict({name: value.clone() for name, value in model.state_dict().items()}, assign=True)
        train(model, early or [Container(second(model))], range(3, 8))
        dist.barrier()
        assert_close(weights(model), weights(reference))
        if kind == "new":
            with pytest.raises(ConfigError, match="must take turns of at least 16 steps"):
                train(model, old, range(1))


@cases(["new", "created early", "assign", "container"], ("DDP", "new"), ("FSDP2", "assign"))
def test_a_new_optimizer_restarts_from_the_average(ranks, engine, kind, method):
    ranks.run(two_stages, 2, (engine, kind, method))


# -- skipped steps -------------------------------------------------------------------------------------------------


COLLECTIVES = {
    "log": lambda: dist.all_reduce(torch.zeros(1)),
    "one member": lambda: dist.all_reduce(torch.zeros(1)),
    "all-gather": lambda: getattr(dist, "all_gather_single", dist.all_gather_into_tensor)(
        torch.zeros(2), torch.zeros(1)
    ),
    "all-to-all": lambda: dist.all_to_all_single(torch.zeros(2), torch.zeros(2)),
    "gather": lambda: dist.gather_object(0, [None, None] if dist.get_rank() == 1 else None, dst=1),
    "coalesced": lambda: dist.all_reduce_coalesced([torch.zeros(1)]),
    "further group": lambda: dist.all_reduce(torch.zeros(1), group=further_group()),
}
further_group = cache(dist.new_group)


def train_with_skips(model, optimizers, kind, clip, skip):
    """Skip steps 3, 4 and the last one on the second host."""
    for step in range(8):
        model.zero_grad()
        backward(model, step)
        is_bad = step in (3, 4, 7) and dist.get_rank() >= dist.get_world_size() // 2
        if kind == "clip" and not is_bad:
            clip(model.parameters(), 100.0).item()
        for optimizer in optimizers:
            if is_bad and kind == "empty step":
                optimizer.zero_grad()
                optimizer.step()
            elif is_bad and (kind != "one member" or optimizer is optimizers[-1]):
                skip(optimizer)
            else:
                optimizer.step()
        if kind in COLLECTIVES:
            COLLECTIVES[kind]()


def skipping_host(rank, engine, kind, method):
    if kind == "further group":
        further_group()
    with launched(method):
        reference = build(engine)
        wrappers = decentralize(reference, pair(reference))
        train_with_skips(reference, wrappers, kind, wrappers[-1].clip_grad_norm_, lambda one: one.skip_step())
        wrappers[-1].consensus_()
        model = build(engine)
        train_with_skips(model, pair(model), kind, nn.utils.clip_grad_norm_, lambda _: None)
        dist.barrier()
        assert_close(weights(model), weights(reference))


@cases(["plain", "one member", "clip", "log", "empty step"], ("DDP", "log"), ("FSDP2", "clip"))
def test_a_host_that_skips_a_step_joins_its_round(ranks, engine, kind, method):
    ranks.run(skipping_host, 2, (engine, kind, method))


@pytest.mark.parametrize("kind", ["all-gather", "all-to-all", "gather", "coalesced", "further group"])
def test_any_collective_of_all_ranks_completes_a_skipped_step(ranks, kind):
    ranks.run(skipping_host, 2, ("DDP", kind, "pd"))


def passes_without_backward(rank, is_skip, log_every):
    with launched("pd"):
        model = build("DDP")
        optimizer = SGD(model.parameters(), 0.05)
        for step in range(9):
            is_dropped = rank == 1 and step in (3, 4, 8)
            if is_dropped:
                model(torch.ones(1, 5))
                optimizer.zero_grad()
            if not (is_dropped and is_skip):
                train(model, [optimizer], [step])
            if step % log_every == 0:
                dist.all_reduce(torch.zeros(1))
        dist.barrier()
        return script.rendezvous.steps


@pytest.mark.parametrize("log_every", [1, 6, 100])
@pytest.mark.parametrize("is_skip", [False, True])
def test_a_pass_without_backward_is_a_skip_only_if_the_rank_falls_behind(ranks, is_skip, log_every):
    assert ranks.run(passes_without_backward, 2, (is_skip, log_every)) == [9, 9]


def ended_store(rank):
    with launched("pd"):
        model = build("DDP")
        train(model, [SGD(model.parameters(), 0.05)], range(2))
        backward(model, 2)
        with mock.patch.object(Rendezvous, "_read", side_effect=dist.DistNetworkError):
            dist.all_reduce(torch.zeros(1))


def test_a_last_pass_does_not_need_the_store(ranks):
    ranks.run(ended_store, 2)


def overflowing_container(rank):
    with launched("onebit", host_size=dist.get_world_size() // 2):
        model = build("DDP")
        for _ in range(2):
            container = Container(pair(model))
            scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
            for step in range(5):
                backward(model, step, scaler.scale(torch.tensor(torch.inf if (step, rank) == (2, 1) else 1.0)))
                scaler.step(container)
                scaler.update()
                container.zero_grad()
            assert scaler.get_scale() == 4
        dist.barrier()
        return weights(model)


@pytest.mark.long
def test_hosts_of_two_ranks(ranks):
    ranks.run(moved_run, 4, ("FSDP2", "cast", "onebit"))
    ranks.run(two_stages, 4, ("FSDP2", "assign", "cpd"))
    ranks.run(skipping_host, 4, ("FSDP2", "clip", "onebit"))
    results = ranks.run(overflowing_container, 4)
    assert_close(results, results[:1] * 4)


def clipped_noise(rank, engine):
    with launched("onebit"):
        model = nn.Linear(100, 100, bias=False)
        model = nn.parallel.DistributedDataParallel(model) if engine == "DDP" else fsdp.fully_shard(model)
        optimizer = SGD(model.parameters())
        torch.manual_seed(rank)
        for _ in range(24):
            optimizer.zero_grad()
            (model(torch.eye(100)) * torch.randn(100, 100)).sum().backward()
            nn.utils.clip_grad_norm_(model.parameters(), max_norm=1.0)
            optimizer.step()
        (gradient,) = (p.grad for p in model.parameters())
        return float((gradient if engine == "DDP" else gradient.to_local()).norm())


@pytest.mark.parametrize("engine", ENGINES)
def test_sgd_is_clipped_by_the_norm_of_the_mean(ranks, engine):
    """The mean of two workers' noise is shorter by the root of 2."""
    assert ranks.run(clipped_noise, 2, (engine,)) == pytest.approx([2**0.5] * 2, rel=0.05)


def total_norms(rank, engine):
    skipped = []
    with launched("onebit"):
        model = build(engine)
        optimizer = AdamW(model.parameters(), 0.01)
        for step in range(5):
            backward(model, step, 1e4 if (step, rank) == (2, 1) else 1)
            norm = nn.utils.get_total_norm(p.grad for p in model.parameters())
            nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, norm)
            (optimizer.step if norm < 100 else partial(skipped.append, step))()
            optimizer.zero_grad()
        assert script.rendezvous.steps == 4
    return skipped


@pytest.mark.parametrize("engine", quick(["FSDP2"], ENGINES))
def test_all_hosts_decide_on_the_same_total_norm(ranks, engine):
    assert ranks.run(total_norms, 2, (engine,)) == [[2], [2]]


def regular_steps(rank):
    with launched("pd"), mock.patch.object(Rendezvous, "_poll", autospec=True, side_effect=Rendezvous._poll) as poll:
        model = build("DDP")
        container = Container(pair(model))
        for step in range(8):
            poll.reset_mock()
            backward(model, step)
            model.zero_grad()  # a probe, as in SAM
            with model.no_sync():
                for _ in range((step + rank) % 3):
                    backward(model, step)
            backward(model, step)
            dist.all_reduce(torch.zeros(1))
            norm = nn.utils.get_total_norm([p.grad for p in model.parameters()])
            nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, norm)
            container.step()
            container.zero_grad()
            assert norm.item() > 0
            assert step < 4 or not poll.called
        assert script.rendezvous.steps == 8


def test_regular_steps_never_ask_the_other_ranks(ranks):
    ranks.run(regular_steps, 2)


def skipped_first_step(rank):
    with launched("pd"):
        model = build("DDP")
        optimizer = SGD(model.parameters(), 0.05)
        train(model, [optimizer], range(3))
        optimizer = SGD(model.parameters(), 0.01)
        train(model, [], range(rank))
        with pytest.raises(Disagreement, match="rank 1 skipped it"):
            train(model, [optimizer], range(1))


@pytest.mark.long
def test_skipping_the_first_step_of_a_stage_raises_on_all_ranks(ranks):
    ranks.run(skipped_first_step, 2)
