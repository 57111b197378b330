"""`algorithm="allreduce"` with a plain module, whose gradients the wrapper averages itself."""

from __future__ import annotations

import copy
import math
import pickle
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

from decent_opt import PDSGDM, ConfigError, Decentralized, Disagreement, LocalAdamW
from decent_opt.communication import connect
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.integrations.ddp import GossipState, decentralize
from decent_opt.testing import RankPool, run_ranks
from tests.optim.small_model import assert_identical, flat, loss_of, make_model


def on_threads(function: Any, *args: Any, ranks: int = 3) -> list[Any]:
    return run_ranks(function, ranks, "loopback", args)


def against_manual_loop(rank: int, clip: bool, several: bool) -> Tensor:
    def optimizers(model: nn.Sequential) -> list[torch.optim.Optimizer]:
        if several:
            return [torch.optim.SGD(model[0].parameters(), 0.1, 0.9), torch.optim.AdamW(model[2].parameters(), 0.01)]
        return [torch.optim.AdamW(model.parameters(), 0.01)]

    model = make_model(rank)
    wrappers = decentralize(model, optimizers(model), algorithm="allreduce", bits=3)
    reference = make_model(0)
    plain = optimizers(reference)
    allreduce = QuantizedAllReduce(connect(), 3)
    for step in range(3):
        for one in (model, reference):
            one.zero_grad()
            with wrappers[0].no_sync():
                loss_of(one, rank, step).backward()
            loss_of(one, rank, step + 50).backward()
        allreduce.average_([p.grad for p in reference.parameters()])
        if clip:
            norm = wrappers[-1].clip_grad_norm_(model.parameters(), 0.1)
            assert norm == nn.utils.clip_grad_norm_(reference.parameters(), 0.1)
        for optimizer in (*wrappers, *plain):
            optimizer.step()
        assert torch.equal(flat(model), flat(reference))
    for wrapper, optimizer in zip(wrappers, plain, strict=True):
        assert wrapper.state_dict()["param_groups"] == optimizer.state_dict()["param_groups"]
        torch.testing.assert_close(wrapper.state_dict()["state"], optimizer.state_dict()["state"], rtol=0, atol=0)
        assert (wrapper.decent_step, wrapper.decent_round, wrapper.rounds.config.bits) == (3, 3, 3)
    assert len(wrappers[0].monitor.records) == 3
    return flat(model)


@pytest.mark.parametrize("clip", [False, True])
@pytest.mark.parametrize("several", [False, True])
def test_step_equals_manual_averaging(clip: bool, several: bool) -> None:
    assert_identical(on_threads(against_manual_loop, clip, several))


def overflow(gradient: Tensor) -> Tensor:
    gradient = gradient.clone()
    gradient[0, 0] = math.inf
    return gradient


def overflow_on_one_rank(rank: int, how: str, fused: bool) -> Tensor:
    model = make_model(0)
    optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), 0.01, fused=fused), algorithm="allreduce")
    scaler = torch.amp.GradScaler("cpu", init_scale=1024)
    for step in range(3):
        before = flat(model)
        optimizer.zero_grad()
        with model[2].weight.register_hook(overflow) if (step, rank) == (1, 1) else nullcontext():
            scaler.scale(loss_of(model, rank, step)).backward()
        if how != "step":
            scaler.unscale_(optimizer)
        if how == "clip":
            optimizer.clip_grad_norm_(model.parameters(), 1.0)
        if how == "clamp":
            nn.utils.clip_grad_value_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        assert torch.equal(before, flat(model)) == (step == 1)
    assert scaler.get_scale() == 512
    return flat(model)


@pytest.mark.parametrize(("how", "fused"), [("step", False), ("step", True), ("clip", False), ("clamp", False)])
def test_all_ranks_skip_an_overflow_and_back_off(how: str, fused: bool) -> None:
    assert_identical(on_threads(overflow_on_one_rank, how, fused))


def missing_gradients(rank: int) -> None:
    used, unused = nn.Parameter(torch.zeros(3)), nn.Parameter(torch.zeros(3))
    table = nn.Embedding.from_pretrained(torch.zeros(5, 2), freeze=False, sparse=True)
    optimizer = Decentralized(torch.optim.SGD([used, unused, table.weight], 1.0), algorithm="allreduce")
    if rank == 1:
        (3 * used.sum() + 6 * table(torch.tensor([2])).sum()).backward()
    optimizer.step()
    assert unused.grad is None
    assert table.weight.grad.is_sparse
    torch.testing.assert_close(used.detach(), torch.full((3,), -1.0))
    torch.testing.assert_close(table.weight.detach()[:, 0], torch.tensor([0, 0, -2.0, 0, 0]))
    optimizer.close()


def test_a_gradient_that_only_some_ranks_have_counts_as_zero_on_the_others(ranks: RankPool) -> None:
    ranks.run(missing_gradients, 3)


def skipping(rank: int, closure: bool) -> Tensor:
    model = make_model(0)
    optimizers = decentralize(
        model, [torch.optim.AdamW(model[i].parameters(), 0.01) for i in (0, 2)], algorithm="allreduce"
    )
    for step in range(5):

        def backward(step: int = step) -> Tensor:
            model.zero_grad()
            loss = loss_of(model, rank, step)
            loss.backward()
            return loss

        before = flat(model)
        skips = (step, rank) == (1, 2) or step == 2
        backward()
        if not closure and (step, rank) != (1, 2) and step != 4:
            optimizers[0].clip_grad_norm_(model.parameters(), 1.0)
        if step == 3:
            continue  # omitted on all ranks; the next step does not clip, and must still average
        for optimizer in optimizers:
            if skips:
                optimizer.skip_step()
            else:
                optimizer.step(backward if closure else None)
        assert torch.equal(before, flat(model)) == (step in (1, 2))
    assert optimizers[0].decent_step == 4
    return flat(model)


@pytest.mark.parametrize("closure", [False, True])
def test_skipped_steps_keep_replicas_identical(closure: bool) -> None:
    assert_identical(on_threads(skipping, closure))


def uneven(rank: int) -> Tensor:
    model = make_model(0)
    optimizer = PDSGDM(model.parameters(), 0.1, model=model, algorithm="allreduce")

    def train(steps: range) -> None:
        for step in steps:
            optimizer.zero_grad()
            loss_of(model, rank, step).backward()
            optimizer.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()

    with optimizer.join():
        train(range((0, 3, 1)[rank]))
    train(range(3, 5))  # differs between ranks unless they have the same momentum
    assert optimizer.decent_step == 5
    return flat(model)


def test_join_leaves_identical_parameters_and_state() -> None:
    assert_identical(on_threads(uneven))


def sparse_on_threads(rank: int) -> Tensor:
    model = make_model(0)
    optimizer = Decentralized(torch.optim.SGD(model.parameters(), 0.1, 0.9), model=model, algorithm="sparse", tau=0.5)
    with optimizer.join():
        for step in range(6 + 2 * rank):
            loss_of(model, rank, step).backward()
            optimizer.step()
            optimizer.zero_grad()
    optimizer.close()
    return flat(model)


def test_sparse_without_process_groups_keeps_replicas_identical() -> None:
    assert_identical(on_threads(sparse_on_threads))


def line_search(rank: int) -> Tensor:
    model = make_model(0)
    base = torch.optim.LBFGS(model.parameters(), max_iter=6, line_search_fn="strong_wolfe")
    optimizer = decentralize(model, base, algorithm="allreduce")

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = loss_of(model, rank, 0)
        loss.backward()
        return loss

    first = optimizer.step(closure)
    assert optimizer.step(closure) < first / 2
    return flat(model)


def test_lbfgs_sees_the_same_loss_on_all_ranks() -> None:
    assert_identical(on_threads(line_search))


def buffers(rank: int) -> None:
    model = nn.BatchNorm1d(2)
    optimizer = decentralize(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="allreduce")
    model.running_mean.fill_(rank)
    model.num_batches_tracked.fill_(rank + 5)
    with optimizer.averaged():
        assert (model.running_mean[0], model.num_batches_tracked) == (1, 5)
    assert model.running_mean[0] == rank
    optimizer.consensus_()
    assert (model.running_mean[0], model.num_batches_tracked, optimizer.consensus_distance()) == (1, 5, 0)


def test_consensus_equalizes_the_buffers_of_a_plain_module() -> None:
    on_threads(buffers)


def copies(rank: int) -> Tensor:
    model = make_model(rank)
    optimizer = Decentralized(torch.optim.SGD(model[0].parameters(), 0.1, 0.9), algorithm="allreduce")
    optimizer.add_param_group({"params": list(model[2].parameters())})
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    loss_of(model, rank, 0).backward()
    optimizer.step()
    scheduler.step()
    simulator, reference_optimizer = copy.deepcopy((model, optimizer))
    assert reference_optimizer.decent_step == 1
    for one, its_optimizer in ((model, optimizer), (simulator, reference_optimizer)):
        its_optimizer.zero_grad()
        loss_of(one, rank, 1).backward()
        its_optimizer.step()
        assert (its_optimizer.decent_step, its_optimizer.param_groups[1]["lr"]) == (2, 0.05)
        its_optimizer.close()
    assert torch.equal(flat(model), flat(simulator))
    return flat(model)


def test_added_groups_schedulers_and_copies() -> None:
    assert_identical(on_threads(copies))


def disagree(rank: int, options: list[dict[str, Any]], match: str) -> None:
    model = make_model(rank)
    with pytest.raises((Disagreement, ConfigError), match=match):
        decentralize(model, torch.optim.SGD(model.parameters(), 0.1), **options[rank])


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ([{"bits": 4}, {"bits": 2}], "bits"),
        ([{"bits": 4}, {"bits": 5}], "bits"),
        ([{"bits": 4}, {"algorithm": "pd"}], "algorithm"),
        ([{"bits": 4, "sync_init": False}] * 2, "sync_init"),
    ],
)
def test_ranks_that_disagree_all_raise(options: list[dict[str, Any]], match: str) -> None:
    on_threads(disagree, options, match, ranks=2)


def test_features_that_need_rounds_raise_with_advice() -> None:
    model = make_model(0)
    with pytest.raises(ConfigError, match=r"torch\.optim\.AdamW"):
        LocalAdamW(model.parameters(), algorithm="allreduce")
    with pytest.raises(ConfigError, match="quantized_hook"):
        GossipState(torch.optim.SGD(model.parameters(), 0.1), algorithm="allreduce")
    with pytest.raises(ConfigError, match="with meet"):
        decentralize(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="allreduce", meet="127.0.0.1:1")


def test_the_state_of_another_method_is_rejected_until_it_is_made_plain() -> None:
    other = PDSGDM(make_model(0).parameters(), 0.1)
    optimizer = PDSGDM(make_model(0).parameters(), 0.5, algorithm="allreduce")
    with pytest.raises(ConfigError, match="Remove algorithm and its options to continue"):
        optimizer.load_state_dict(other.state_dict())
    optimizer.load_state_dict(other.plain_state_dict())
    assert optimizer.param_groups[0]["lr"] == 0.1


def probed_by_one_rank(rank: int) -> Tensor:
    model = make_model(0)
    optimizers = decentralize(
        model, [torch.optim.AdamW(model[i].parameters(), 0.01) for i in (0, 2)], algorithm="allreduce"
    )
    if rank == 0:
        spare = copy.deepcopy(optimizers[0].base.state_dict())
        get_optimizer_state_dict(model, optimizers[0])  # steps once to create the state
        optimizers[0].load_state_dict(spare)
    loss_of(model, rank, 0).backward()
    for optimizer in optimizers:
        optimizer.step()
    for optimizer in optimizers:
        assert optimizer.decent_step == 1
        optimizer.close()
    return flat(model)


def test_distributed_checkpoint_creates_state_without_an_exchange() -> None:
    assert_identical(on_threads(probed_by_one_rank))


def test_one_worker_is_the_base_optimizer() -> None:
    model = make_model(0)
    reference = make_model(0)
    optimizer = pickle.loads(pickle.dumps(PDSGDM(model.parameters(), 0.1, model=model, algorithm="allreduce", bits=2)))
    model = optimizer._model
    for one, its_optimizer in ((model, optimizer), (reference, torch.optim.SGD(reference.parameters(), 0.1, 0.9))):
        for step in range(2):
            its_optimizer.zero_grad()
            loss_of(one, 0, step).backward()
            its_optimizer.step()
    assert torch.equal(flat(model), flat(reference))
