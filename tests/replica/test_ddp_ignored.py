"""Parameters that DDP ignores are trained locally and never sent."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import ConfigError, Decentralized, checkpoint
from decent_opt.testing import RankFailed, run_ranks, seeded


class Mixture(nn.Module):
    """A layer for all, and an expert with a running mean; the experts have other sizes on other workers."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        with seeded(rank):
            self.dense = nn.Linear(4, 4)
            self.expert = nn.Sequential(nn.Linear(4, 4 + rank), nn.BatchNorm1d(4 + rank), nn.Linear(4 + rank, 4))
        own = [name for name in self.state_dict() if name.startswith("expert")]
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(self, own)

    def forward(self, x: Tensor) -> Tensor:
        result: Tensor = self.expert(self.dense(x))
        return result


def own_values(model: Mixture) -> list[Tensor]:
    return [value.clone() for value in model.expert.state_dict().values()]


def trained(rank: int, options: dict[str, Any]) -> tuple[list[bool], Tensor]:
    """The dense layer stands still, so that an expert learns what it would learn alone."""
    model, alone = Mixture(rank), Mixture(rank)
    optimizer = Decentralized(
        torch.optim.AdamW([{"params": model.dense.parameters(), "lr": 0.0}, {"params": model.expert.parameters()}]),
        model=model,
        **options,
    )
    alone.dense.load_state_dict(model.dense.state_dict())
    plain = torch.optim.AdamW(alone.expert.parameters())
    data = torch.Generator().manual_seed(rank)
    for _ in range(6):
        x = torch.randn(8, 4, generator=data)
        for one, other in ((model, optimizer), (alone, plain)):
            one.zero_grad()
            one(x).square().mean().backward()
            other.step()
    same = [all(map(torch.equal, own_values(model), own_values(alone)))]
    with optimizer.averaged():
        same.append(all(map(torch.equal, own_values(model), own_values(alone))))
    distance = optimizer.consensus_distance()
    optimizer.consensus_()
    same.append(all(map(torch.equal, own_values(model), own_values(alone))))
    return [*same, distance < 1e-6], model.dense.weight.detach()


@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "onebit"},
        {"algorithm": "pd", "period": 2, "momentum_sync": "average", "buffers": "average"},
        {"algorithm": "cpd-paper", "warmup_steps": 2, "buffers": "broadcast"},
        {"algorithm": "pd", "period": 1, "overlap_steps": 1, "global_every": 2},
    ],
)
def test_ignored_expert_trains_independently(options: dict[str, Any]) -> None:
    (one, dense), (other, same) = run_ranks(trained, 2, "loopback", (options,))
    assert one == other == [True] * 4
    assert torch.equal(dense, same)


def with_another_optimizer_for_the_expert(rank: int) -> bool:
    model = Mixture(rank)
    optimizer = Decentralized(torch.optim.SGD(model.dense.parameters(), lr=0.1), model=model, algorithm="pd", period=1)
    plain, before = torch.optim.SGD(model.expert.parameters(), lr=0.0), own_values(model)
    for _ in range(3):
        model.eval()(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        plain.step()
    optimizer.consensus_()
    return all(map(torch.equal, own_values(model), before))


def test_an_expert_that_another_optimizer_steps() -> None:
    assert run_ranks(with_another_optimizer_for_the_expert, 2, "loopback") == [True, True]


def saved(rank: int, folder: str) -> None:
    checkpoint.save(folder, model=Mixture(0))


def test_experts_are_not_averaged_for_another_number_of_workers(tmp_path: Path) -> None:
    run_ranks(saved, 2, "loopback", (str(tmp_path / "run"),))
    with pytest.raises(ConfigError, match="number of ranks must be 2, as in the checkpoint, got 1"):
        checkpoint.load(tmp_path / "run", model=Mixture(0))


def of_experts_alone(rank: int) -> None:
    model = Mixture(rank)
    Decentralized(torch.optim.SGD(model.expert.parameters(), lr=0.1), model=model, algorithm="onebit")


def without_parameters(rank: int) -> None:
    parameters = [nn.Parameter(torch.ones(2))] if rank else []
    Decentralized(torch.optim.SGD([{"params": []}, {"params": parameters}], lr=0.1), algorithm="onebit")


@pytest.mark.parametrize(
    ("work", "reason"),
    [(of_experts_alone, "Use this optimizer without decent_opt"), (without_parameters, "got none in any group")],
)
def test_nothing_to_mix_is_an_error_on_every_rank(work: Any, reason: str) -> None:
    with pytest.raises(RankFailed) as failed:
        run_ranks(work, 2, "loopback", timeout=20)
    assert len(failed.value.reports) == 2
    assert all(reason in report for report in failed.value.reports.values())


def with_an_empty_first_group(rank: int) -> Tensor:
    model = nn.Linear(4, 1, bias=False)
    biases, matrices = ([p for p in model.parameters() if (p.ndim > 1) == wanted] for wanted in (False, True))
    optimizer = Decentralized(
        torch.optim.AdamW([{"params": biases, "weight_decay": 0.0}, {"params": matrices}]), algorithm="onebit"
    )
    for _ in range(3):
        model(torch.full((2, 4), float(rank))).sum().backward()
        optimizer.step()
    optimizer.consensus_()
    optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
    return model.weight.detach()


def test_a_first_group_may_be_empty() -> None:
    first, second = run_ranks(with_an_empty_first_group, 2, "loopback")
    assert torch.equal(first, second)


def of_a_named_layer(rank: int) -> nn.Module:
    return nn.ModuleDict({f"layer{rank}": nn.Linear(2, 2)})


def of_a_numbered_layer(rank: int) -> nn.Module:
    layer = nn.Linear(2, 2)
    layer.layer_idx = rank  # as Hugging Face's have
    return nn.Sequential(layer)


def stage(rank: int, make: Callable[[int], nn.Module]) -> None:
    model = make(rank)
    Decentralized(torch.optim.SGD(model.parameters(), lr=0.1), model=model, algorithm="onebit")


@pytest.mark.parametrize("make", [of_a_named_layer, of_a_numbered_layer])
def test_different_pipeline_stages_need_process_group(make: Callable[[int], nn.Module]) -> None:
    with pytest.raises(RankFailed) as failed:
        run_ranks(stage, 2, "loopback", (make,))
    assert all("process_group" in report for report in failed.value.reports.values())
