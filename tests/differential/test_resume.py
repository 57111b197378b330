"""Unchanged scripts train, save and resume in a new job behind `decent-opt run`, on 2 hosts x 2 ranks."""

from __future__ import annotations

import os
import re
import sys
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import torch

from decent_opt.testing import RankPool
from tests.helpers.differential import (
    LIMIT,
    SCRIPTS,
    Launch,
    assert_resumed_exactly,
    assert_same_training,
    compared,
    launch,
    with_and_without,
)

pytestmark = pytest.mark.timeout(900)

# The first scenario loads its checkpoint in a process in which nothing else has used decent-opt yet.
SCENARIOS = [
    "fsdp2",
    "fsdp2-from-rank-0",
    "fsdp2-used-before-training",
    "ddp",
    "ddp-loaded-before-wrapping",
]
# Even without decent-opt, DeepSpeed 0.18 can read parameters before gloo has gathered them, and the Trainer of
# transformers 4 can neither shard nor resume on CPUs.
if not version("deepspeed").startswith("0.18."):
    SCENARIOS += ["zero3"]
if not version("transformers").startswith("4."):
    SCENARIOS += ["trainer-ddp", "trainer-fsdp2", "trainer-zero3"]
# The quantizer's relative error is 0.1, which Adam amplifies for small gradients. The gradients of one host alone would
# be off by more than 0.5.
TOLERANCE = 0.3


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("resume")


def train_plainly(rank: int, folder: Path) -> dict[str, dict[str, Any]]:
    os.environ.update(LOCAL_WORLD_SIZE="4", MASTER_ADDR="127.0.0.1", MASTER_PORT="29500", OMP_NUM_THREADS="1")
    os.chdir(folder)
    sys.path.insert(0, str(SCRIPTS))
    script = import_module("resume")
    return {name: script.harness.run(script.SCENARIOS, name, resumes=False) for name in SCENARIOS}


@pytest.fixture(scope="module")
def plain(deepspeed_ranks: RankPool, tmp_path_factory: pytest.TempPathFactory) -> Launch:
    """Train without the launcher, and therefore in forked ranks, which have imported the frameworks already."""
    by_rank = deepspeed_ranks.run(train_plainly, 4, (tmp_path_factory.mktemp("plain"),), timeout=LIMIT)
    return Launch("", {name: [results[name] for results in by_rank] for name in SCENARIOS})


@pytest.fixture(scope="module")
def trained(folder: Path) -> Launch:
    return launch("resume.py", folder / "ours", ["train", *SCENARIOS], options=[], fork=True)


@pytest.fixture(scope="module")
def resumed(folder: Path, trained: Launch) -> Launch:
    """Resume through the real commands, so that every scenario also runs with a user's order of imports."""
    return launch("resume.py", folder / "ours", ["resume", *SCENARIOS], options=[])


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_training_matches_the_plain_run(trained: Launch, plain: Launch, scenario: str) -> None:
    assert_same_training(trained, plain, scenario, TOLERANCE)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_new_job_resumes_bit_exactly(resumed: Launch, trained: Launch, scenario: str) -> None:
    assert_resumed_exactly(resumed, trained, scenario)


def test_every_scenario_is_announced_as_compressed(trained: Launch, resumed: Launch) -> None:
    for run in (trained, resumed):
        assert len(re.findall("decent-opt: .*4 ranks .* 4-bit all-reduce", run.output)) == len(SCENARIOS)


@pytest.mark.long
def test_training_under_compare_matches_the_plain_run(tmp_path: Path, plain: Launch) -> None:
    ours = compared("resume.py", tmp_path, SCENARIOS)
    for scenario in SCENARIOS:
        assert_same_training(ours, plain, scenario, TOLERANCE)


@pytest.mark.long
def test_a_checkpoint_loads_before_any_model_is_wrapped(tmp_path: Path) -> None:
    scenario = "ddp-loaded-before-wrapping"
    ours, plain = with_and_without("resume.py", tmp_path, ["train", scenario], ["resume", scenario], hosts=(1, 1))
    assert_same_training(ours[0], plain[0], scenario, TOLERANCE)
    assert_resumed_exactly(plain[1], plain[0], scenario)
    assert_resumed_exactly(ours[1], ours[0], scenario)


@pytest.mark.long
def test_checkpoints_move_both_ways_on_three_hosts(tmp_path: Path) -> None:
    scenarios = [name for name in ("fsdp2", "zero3") if name in SCENARIOS]
    hosts = (1, 1, 1)
    lossless = ["--config", "lossless"]
    (ours,), (plain,) = with_and_without(
        "resume.py", tmp_path, ["train", *scenarios], options=lossless, hosts=hosts, fork=True
    )
    # This launch needs real commands, because forked ranks have imported decent_opt.
    without_us = launch("resume.py", tmp_path / "ours", ["resume", *scenarios], None, hosts)
    with_us = launch("resume.py", tmp_path / "plain", ["resume", *scenarios], lossless, hosts, fork=True)
    for scenario in scenarios:
        for run in (ours, without_us, with_us):  # Only the order of the sums differs.
            weights, expected = (one.results[scenario][0]["weights"] for one in (run, plain))
            torch.testing.assert_close(weights, expected, atol=1e-5, rtol=0)
