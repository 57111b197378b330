"""Unchanged scripts train with the launcher's `--config blocks` on 2 hosts x 2 ranks, and resume without options."""

from __future__ import annotations

from importlib.metadata import version
from pathlib import Path

import pytest
import torch
from torch import nn

from decent_opt.testing import seeded
from tests.helpers.differential import Launch, assert_resumed_exactly, launch
from tests.reference.blocks import assert_matches, in_halves, simulate

pytestmark = pytest.mark.timeout(900)

WITH_CHECKPOINTS = ["zero0"]
if not version("transformers").startswith("4."):  # These versions cannot resume on CPUs, even without decent-opt.
    WITH_CHECKPOINTS += ["accelerate", "trainer", "trainer-fsdp2"]
SCENARIOS = ["ddp", *WITH_CHECKPOINTS]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("blocks")


@pytest.fixture(scope="module")
def trained(folder: Path) -> Launch:
    return launch("regression.py", folder, ["train", *SCENARIOS], options=["--config", "blocks"], fork=True)


@pytest.fixture(scope="module")
def resumed(folder: Path, trained: Launch) -> Launch:
    return launch("regression.py", folder, ["resume", *WITH_CHECKPOINTS], options=[], fork=True)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_matches_reference(trained: Launch, scenario: str) -> None:
    results = trained.results[scenario]
    with seeded(0):
        model = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 8))

    def loss_of(host: int, step: int) -> torch.Tensor:
        x = torch.cat([results[2 * host + rank]["inputs"][step] for rank in range(2)])
        return (model(x) - x).square().mean()

    assert all(torch.equal(result["weights"], results[0]["weights"]) for result in results)
    assert_matches(results[0]["weights"], simulate(model, loss_of, workers=2, steps=8, lr=0.1, split=in_halves))


@pytest.mark.parametrize("scenario", WITH_CHECKPOINTS)
def test_a_new_job_resumes_bit_exactly(resumed: Launch, trained: Launch, scenario: str) -> None:
    assert_resumed_exactly(resumed, trained, scenario)


def test_report_names_the_method_and_the_reason(trained: Launch, resumed: Launch) -> None:
    assert trained.output.count("4 ranks average their gradients with m/n blocks") == len(SCENARIOS)
    assert trained.output.count("not bit-exact") == 1  # The plain DDP loop has nowhere to save the residuals.
    assert "m/n blocks, chosen because the resumed run was saved with it" in resumed.output
    assert "the default" not in resumed.output
