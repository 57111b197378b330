"""Unchanged fine-tuning scripts keep their results and send less behind `decent-opt run --config lossless`."""

from __future__ import annotations

from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.helpers.differential import Launch, compared, launch

pytest.importorskip("trl", reason="trl is not installed")
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(version("transformers").startswith("4."), reason="transformers 4 cannot shard on CPUs"),
    pytest.mark.skipif(version("deepspeed").startswith("0.18."), reason="DeepSpeed 0.18 does not wait for gloo"),
]

HOSTS = (1, 1)
# The least factor by which each scenario's traffic shrinks once the cache is filled.
SAVINGS = {
    "dpo-fsdp2": 6.5,
    "accelerate-fsdp2": 4.5,
    "accelerate-zero1": 2,  # Plain ZeRO-1 already communicates only once per step.
    "trainer-zero2": 4.5,
    "dpo-zero3": 7,
    "lora-zero3": 50,
}
# The distance between the runs' weights, relative to the update. ZeRO-2 and ZeRO-3 sum bf16 gradients in another order.
TOLERANCE = 0.06


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Launch:
    return launch("post_training.py", tmp_path_factory.mktemp("plain"), ["train", *SAVINGS], None, HOSTS, fork=True)


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Launch:
    options = ["--config", "lossless"]
    return launch("post_training.py", tmp_path_factory.mktemp("ours"), ["train", *SAVINGS], options, HOSTS)


def by_rank(ours: Launch, plain: Launch, scenario: str) -> list[tuple[dict[str, Any], dict[str, Any]]]:
    return list(zip(ours.results[scenario], plain.results[scenario], strict=True))


def assert_same_up_to_rounding(ours: Launch, plain: Launch, scenario: str) -> None:
    for own, expected in by_rank(ours, plain, scenario):
        assert torch.equal(own["initial"], expected["initial"])
        assert torch.equal(own["weights"], ours.results[scenario][0]["weights"])
        update = expected["weights"] - expected["initial"]
        assert (own["weights"] - expected["weights"]).norm() < TOLERANCE * update.norm()
        assert own["losses"] == pytest.approx(expected["losses"], abs=1e-3)
        assert own["norms"] == pytest.approx(expected["norms"], rel=5e-3)  # Adam would hide a wrong scale.


@pytest.mark.parametrize("scenario", SAVINGS)
def test_training_matches_the_plain_run_up_to_rounding(ours: Launch, plain: Launch, scenario: str) -> None:
    assert_same_up_to_rounding(ours, plain, scenario)


def test_training_under_compare_matches_the_plain_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STEPS", "8")
    plain = launch("post_training.py", tmp_path / "plain", ["train", *SAVINGS], None, HOSTS, fork=True)
    ours = compared("post_training.py", tmp_path / "ours", list(SAVINGS), ["--config", "lossless"], HOSTS)
    for scenario in SAVINGS:
        assert_same_up_to_rounding(ours, plain, scenario)


@pytest.mark.parametrize("scenario", SAVINGS)
def test_later_steps_send_far_fewer_bytes(ours: Launch, plain: Launch, scenario: str) -> None:
    for own, expected in by_rank(ours, plain, scenario):
        assert 0 < own["bytes"] < expected["bytes"] / SAVINGS[scenario]


@pytest.mark.parametrize("scenario", ["accelerate-fsdp2", "accelerate-zero1"])
def test_loading_an_earlier_state_repeats_the_steps_bit_exactly(ours: Launch, scenario: str) -> None:
    for own in ours.results[scenario]:
        assert torch.equal(own["repeated_weights"], own["weights"])


def test_evaluation_and_generation_match_the_plain_run(ours: Launch, plain: Launch) -> None:
    for own, expected in by_rank(ours, plain, "lora-zero3"):
        assert own["loss_before"] == expected["loss_before"]
        assert own["loss_after"] == pytest.approx(expected["loss_after"], abs=1e-3)
        torch.testing.assert_close(own["logits"], expected["logits"], atol=0.01, rtol=0)
        assert torch.equal(own["gathered_logits"], own["logits"])


def test_evaluation_and_generation_reuse_the_cache(ours: Launch, plain: Launch) -> None:
    for own, expected in by_rank(ours, plain, "lora-zero3"):
        assert own["inference_bytes"] < expected["inference_bytes"] / SAVINGS["lora-zero3"]
