"""A resumed run continues with its saved options, and warns if new ones replace them."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from decent_opt import checkpoint, decentralize
from decent_opt.config import method
from decent_opt.testing import RankPool
from tests.helpers.training import flat
from tests.integrations.ddp.small_ddp import batch, net, train

PARTS = {"algorithm": "onebit", "period": 2, "parts": 2}
OUTER_MOMENTUM = {"algorithm": "onebit", "outer_momentum": 0.3, "period": 2, "parts": 2}


def build(options: dict[str, Any]) -> dict[str, Any]:
    model = net()
    return {"model": model, "optimizer": decentralize(model, torch.optim.AdamW(model.parameters(), lr=1e-2), **options)}


def train_and_save(rank: int, folder: Path, options: dict[str, Any], steps: int) -> None:
    run = build(options)
    train(run["model"], run["optimizer"], rank, range(steps))
    checkpoint.save(folder, **run)
    run["optimizer"].close()


def warnings_on_resume(rank: int, folder: Path, saved: dict[str, Any], resumed: dict[str, Any]) -> list[str]:
    train_and_save(rank, folder, saved, steps=4)
    second = build(resumed)
    with mock.patch.object(method.logger, "warning") as warning:
        checkpoint.load(folder, **second)
    second["optimizer"].close()
    return [call.args[0] % call.args[1:] for call in warning.call_args_list]


@pytest.mark.parametrize(
    ("saved", "resumed", "change"),
    [
        (OUTER_MOMENTUM, {"algorithm": "pd"}, "algorithm='onebit', but this run continues with algorithm='pd'"),
        (PARTS, {"algorithm": "onebit", "period": 4}, "with period=2, but this run continues with period=4,"),
        ({"algorithm": "pd"}, {"algorithm": "onebit"}, "'pd', but this run continues with algorithm='onebit'"),
        ({"bits": 2}, {"bits": 4}, "bits=2, but this run continues with bits=4"),
    ],
    ids=str,
)
def test_rank_0_names_the_changed_options(
    ranks: RankPool, tmp_path: Path, saved: dict[str, Any], resumed: dict[str, Any], change: str
) -> None:
    (warning,), others = ranks.run(warnings_on_resume, 2, (tmp_path, saved, resumed))
    assert change in warning
    assert others == []


@pytest.mark.parametrize(
    ("saved", "resumed"),
    [
        ({}, {}),
        ({"algorithm": "onebit"}, {}),
        ({"algorithm": "onebit", "period": "auto"},) * 2,
        ({"bits": 2},) * 2,
        (OUTER_MOMENTUM,) * 2,
        (PARTS, {"algorithm": "onebit", "period": 2}),
    ],
    ids=str,
)
def test_the_same_method_resumes_silently(
    ranks: RankPool, tmp_path: Path, saved: dict[str, Any], resumed: dict[str, Any]
) -> None:
    assert ranks.run(warnings_on_resume, 2, (tmp_path, saved, resumed)) == [[], []]


def check_resume_without_options(rank: int, folder: Path, saved: dict[str, Any]) -> None:
    first = build(saved)
    train(*first.values(), rank, range(5))
    checkpoint.save(folder, **first)
    second = build({})
    checkpoint.load(folder, **second)
    for run in (first, second):
        train(*run.values(), rank, range(5, 12))
        run["optimizer"].close()
    assert second["optimizer"].rounds.config == first["optimizer"].rounds.config
    assert torch.equal(flat(second["model"]), flat(first["model"]))


@pytest.mark.parametrize(
    "saved",
    [
        OUTER_MOMENTUM,
        PARTS,
        {"algorithm": "cpd-paper", "compressor": "int8", "period": 2},
        {"algorithm": "pd", "period": [(0, 2), (8, 4)], "topology": "complete", "overlap_steps": 2},
        {"algorithm": "onebit", "scale_steps": False},
        {"bits": 2},
    ],
    ids=str,
)
def test_resumes_bit_exactly_without_options(ranks: RankPool, tmp_path: Path, saved: dict[str, Any]) -> None:
    ranks.run(check_resume_without_options, 2, (tmp_path, saved))


def switch_to_onebit(rank: int, folder: Path, saved: dict[str, Any]) -> None:
    train_and_save(rank, folder, saved, steps=13)
    model, optimizer = build({"algorithm": "onebit"}).values()
    requested = optimizer.rounds.config
    checkpoint.load(folder, model=model, optimizer=optimizer)
    loss_at_switch = model(batch(rank, 100)).square().mean().item()
    train(model, optimizer, rank, range(13, 100))
    optimizer.close()
    final_loss = model(batch(rank, 100)).square().mean().item()
    assert optimizer.rounds.config == requested
    assert optimizer.param_groups[0]["period"] == 1
    assert optimizer.param_groups[0]["outer_momentum"] == saved.get("outer_momentum", 0)
    assert final_loss < loss_at_switch / 5


@pytest.mark.long
@pytest.mark.parametrize(
    "saved",
    [
        {"algorithm": "pd"},
        {"algorithm": "pd", "period": 4, "overlap_steps": 2},
        {"algorithm": "pd", "period": 4, "outer_momentum": 0.5},
        {"algorithm": "cpd-paper", "compressor": "int8", "period": 2},
        {"algorithm": "cpd-paper", "compressor": "sign", "period": 1},
    ],
    ids=str,
)
def test_an_explicit_onebit_replaces_the_saved_method(ranks: RankPool, tmp_path: Path, saved: dict[str, Any]) -> None:
    ranks.run(switch_to_onebit, 3, (tmp_path, saved))
