"""Resuming without the saved run's options is never silent."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from decent_opt import checkpoint, decentralize
from decent_opt.checkpoint import loading
from decent_opt.testing import RankPool
from tests.integrations.small_ddp import batch, net

OUTER_MOMENTUM = {"algorithm": "onebit", "owner_momentum": 0.3, "period": 2, "parts": 2}


def warnings_on_resume(rank: int, folder: Path, saved: dict[str, Any], resumed: dict[str, Any]) -> list[str]:
    def build(options: dict[str, Any]) -> dict[str, Any]:
        model = net()
        return {"model": model, "optimizer": decentralize(model, torch.optim.AdamW(model.parameters()), **options)}

    first = build(saved)
    for step in range(4):
        first["model"](batch(rank, step)).square().mean().backward()
        first["optimizer"].step()
        first["optimizer"].zero_grad()
    checkpoint.save(folder, **first)
    first["optimizer"].close()
    second = build(resumed)
    with mock.patch.object(loading.logger, "warning") as warning:
        checkpoint.load(folder, **second)
    second["optimizer"].close()
    return [call.args[0] % call.args[1:] for call in warning.call_args_list]


@pytest.mark.parametrize(
    ("saved", "resumed", "lost"),
    [
        (OUTER_MOMENTUM, {}, "owner_momentum=0.3, parts=2, topology='common', but"),
        ({"algorithm": "onebit", "period": 2, "parts": 2}, {"algorithm": "onebit"}, "with parts=2, but"),
        ({"algorithm": "cpd", "compressor": "int8"}, {}, "algorithm='cpd', compressor='int8', but"),
        ({"bits": 2}, {"algorithm": "allreduce"}, "bits=2, but this run continues with bits=4"),
    ],
    ids=str,
)
def test_rank_0_names_the_lost_options(
    ranks: RankPool, tmp_path: Path, saved: dict[str, Any], resumed: dict[str, Any], lost: str
) -> None:
    (warning,), others = ranks.run(warnings_on_resume, 2, (tmp_path, saved, resumed))
    assert lost in warning
    assert others == []


@pytest.mark.parametrize(
    ("saved", "resumed"),
    [({}, {}), ({"algorithm": "onebit"}, {}), ({"period": "auto"},) * 2, ({"bits": 2},) * 2, (OUTER_MOMENTUM,) * 2],
    ids=str,
)
def test_the_same_method_resumes_silently(
    ranks: RankPool, tmp_path: Path, saved: dict[str, Any], resumed: dict[str, Any]
) -> None:
    assert ranks.run(warnings_on_resume, 2, (tmp_path, saved, resumed)) == [[], []]


def train(rank: int, model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: range) -> float:
    for step in steps:
        loss = model(batch(rank, step)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return loss.item()


def switch_to_onebit(rank: int, folder: Path, saved: dict[str, Any]) -> None:
    model = net()
    optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), lr=1e-2), **saved)
    loss_at_switch = train(rank, model, optimizer, range(13))
    checkpoint.save(folder, model=model, optimizer=optimizer)
    optimizer.close()

    model = net()
    optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), lr=1e-2), algorithm="onebit")
    requested = optimizer.rounds.config
    checkpoint.load(folder, model=model, optimizer=optimizer)
    final_loss = train(rank, model, optimizer, range(13, 100))
    optimizer.close()
    assert optimizer.rounds.config == requested
    assert optimizer.param_groups[0]["period"] == 1
    assert final_loss < loss_at_switch / 5


@pytest.mark.parametrize(
    "saved",
    [
        {"algorithm": "pd"},
        {"algorithm": "pd", "period": 4, "overlap_steps": 2},
        {"algorithm": "pd", "period": 4, "outer_momentum": 0.5},
        {"algorithm": "cpd", "compressor": "int8", "period": 2},
        {"algorithm": "cpd", "compressor": "sign", "period": 1, "topology": "common"},
        OUTER_MOMENTUM,
    ],
    ids=str,
)
def test_an_explicit_onebit_replaces_the_saved_method(ranks: RankPool, tmp_path: Path, saved: dict[str, Any]) -> None:
    ranks.run(switch_to_onebit, 3, (tmp_path, saved))
