"""Unmodified scripts that need equal gradients are stopped under local steps, and similar ones are not."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.optim import ZeroRedundancyOptimizer

from decent_opt import ConfigError
from tests.integrations.launcher.local_scripts import launched, weights

pytestmark = pytest.mark.timeout(300)
long = pytest.mark.long


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 32))


def backward(model, step, rank):
    x = torch.randn(32, 32, generator=torch.Generator().manual_seed(100 * step + rank))
    (model(x) - x.roll(1, 1)).square().mean().backward()


def largest(scores, share):
    return scores > scores.quantile(1 - share)


# -- masks -----------------------------------------------------------------------------------------------------------


def next_mask(rule, step, weight, gradient, mask):
    if rule == "fixed":
        return largest(torch.rand(weight.shape, generator=torch.Generator().manual_seed(0)), 0.5)
    if rule == "gradual" and step % 5 == 0 and step:
        return largest(weight.abs(), 1 - step / 40)
    if rule == "top" or (rule == "magnitude" and step == 20) or (rule == "last" and step == 39):
        return largest(weight.abs(), 0.5)
    if rule == "2:4" and step == 20:
        return (weight.abs().view(-1, 4).argsort().argsort() > 1).view_as(weight)
    if (rule == "saliency" and step == 20) or (rule == "last saliency" and step == 39):
        return largest((weight * gradient).abs(), 0.5)
    if rule == "movement" and step % 10 == 9:
        return largest(-weight * gradient, 0.8)
    if rule == "regrowth" and step % 10 == 0:
        kept = largest(weight.abs() * mask, 0.2)
        return kept | largest(gradient.abs() * ~kept, 0.1)
    return mask


def train_pruned(rank, rule, engine):
    model = network()
    wrapper = nn.parallel.DistributedDataParallel(model) if engine == "DDP" else fsdp.fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
    matrices = [layer.weight for layer in model[::2]]
    masks = [torch.ones_like(local(matrix), dtype=torch.bool) for matrix in matrices]
    for step in range(40):
        backward(wrapper, step, rank)
        optimizer.step()
        with torch.no_grad():
            for matrix, mask in zip(matrices, masks, strict=True):
                weight = local(matrix)
                mask.copy_(next_mask(rule, step, weight, local(matrix.grad), mask))
                weight.mul_(mask)
                if rule == "clamp":
                    weight.clamp_(min=0)
                if rule == "shrink":
                    weight.copy_(nn.functional.softshrink(weight, 2e-3))
        optimizer.zero_grad()
        if rule in ("gradual", "2:4") and step == 32:
            dist.barrier()
    return model, masks


def local(tensor):
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def keeps_first_mask(rank, rule, engine, is_alone):
    with launched("bare cpd"):
        model, masks = train_pruned(rank, rule, engine)
        if not is_alone:
            dist.barrier()
        elif rank == 0:
            model.eval()
        if rank == 0 and rule not in ("clamp", "shrink"):
            for layer, mask in zip(model[::2], masks, strict=True):
                is_kept = local(layer.weight) != 0
                assert not (is_kept & ~mask).any()
                assert is_kept.sum() > 0.99 * mask.sum()  # A compressed average may round a small weight to 0.
        dist.barrier()
        return weights(model)


@pytest.mark.parametrize(
    ("rule", "engine", "is_alone"),
    [
        ("gradual", "DDP", False),
        ("magnitude", "DDP", True),
        ("clamp", "DDP", False),
        *(pytest.param(rule, "DDP", False, marks=long) for rule in ("fixed", "top", "last", "2:4", "shrink")),
        pytest.param("magnitude", "FSDP2", False, marks=long),
    ],
)
def test_the_average_is_pruned_like_the_first_worker(ranks, rule, engine, is_alone):
    first, *others = ranks.run(keeps_first_mask, 2 if engine == "DDP" else 4, (rule, engine, is_alone))
    assert all(torch.equal(first, other) for other in others)


def prunes_by_gradients(rank, rule, engine, is_alone):
    with launched("bare cpd"):
        model, _ = train_pruned(rank, rule, engine)
        if is_alone and rank == 1:
            dist.recv(torch.zeros(1), 0)
        with pytest.raises(ConfigError, match=r'"allreduce".*prunes by gradients'):
            model.state_dict() if is_alone and rank == 0 else dist.barrier()
        if is_alone and rank == 0:
            dist.send(torch.zeros(1), 1)


@pytest.mark.parametrize(
    ("rule", "engine", "is_alone"),
    [
        ("saliency", "DDP", True),
        ("movement", "DDP", False),
        ("regrowth", "DDP", False),
        pytest.param("last saliency", "DDP", False, marks=long),
        pytest.param("saliency", "FSDP2", False, marks=long),
    ],
)
def test_pruning_by_gradients_is_refused_before_an_average(ranks, rule, engine, is_alone):
    ranks.run(prunes_by_gradients, 2 if engine == "DDP" else 4, (rule, engine, is_alone))


# -- shared updates --------------------------------------------------------------------------------------------------


class Communicating(torch.optim.Optimizer):
    def __init__(self, parameters, kind):
        super().__init__(parameters, {"lr": 0.1})
        self.kind = kind

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for index, parameter in enumerate(group["params"]):
            owner = index % dist.get_world_size()
            update = -group["lr"] * parameter.grad
            if self.kind in ("scalar", "same data"):
                dist.all_reduce(update.norm())
            elif owner != dist.get_rank():
                update.zero_()
            if self.kind == "updates":
                dist.all_reduce(update)
            parameter += update
            if self.kind == "weights":
                dist.broadcast(parameter.data, owner)


def train_communicating(rank, kind):
    model = nn.parallel.DistributedDataParallel(network())
    parameters = list(model.parameters())
    if kind == "ZeRO":
        optimizer = ZeroRedundancyOptimizer(parameters, torch.optim.AdamW)
    elif kind == "own parameters":
        optimizer = torch.optim.AdamW(parameters[rank :: dist.get_world_size()])
    else:
        optimizer = Communicating(parameters, kind)
    for step in range(8):
        optimizer.param_groups[0]["lr"] = 0.01 * step
        backward(model, step, 0 if kind == "same data" else rank)
        optimizer.step()
        if kind in ("after the step", "own parameters"):
            for index, parameter in enumerate(parameters):
                dist.broadcast(parameter.data, index % dist.get_world_size())
        model.zero_grad()
    dist.barrier()
    return weights(model)


def shares_updates(rank, kind, method):
    with launched(method, period=8), pytest.raises(ConfigError, match='"allreduce"'):
        train_communicating(rank, kind)


@pytest.mark.parametrize(
    ("kind", "method", "size"),
    [
        *((kind, "bare cpd", 2) for kind in ("weights", "updates", "after the step", "own parameters", "ZeRO")),
        *(pytest.param(kind, "pd", 2, marks=long) for kind in ("weights", "after the step")),
        *(pytest.param(kind, "bare cpd", 4, marks=long) for kind in ("weights", "after the step", "ZeRO")),
    ],
)
def test_ranks_that_divide_an_update_are_refused(ranks, kind, method, size):
    ranks.run(shares_updates, size, (kind, method))


def sums_scalars(rank, kind, method, options):
    with launched(method, **options):
        return train_communicating(rank, kind)


@pytest.mark.parametrize(
    ("kind", "method", "options"), [("scalar", "pd", {"period": 1}), ("same data", "bare cpd", {})]
)
def test_an_optimizer_may_sum_scalars_even_if_the_replicas_stay_equal(ranks, kind, method, options):
    assert torch.equal(*ranks.run(sums_scalars, 2, (kind, method, options)))
