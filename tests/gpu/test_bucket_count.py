"""The buckets of 1-bit sync on a GPU: their number is limited, and saved runs keep it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest import mock

import pytest
import torch

from decent_opt.algorithms import reference_copies
from decent_opt.communication.loopback import Turns
from decent_opt.state.optimizer_state import OF_BUCKETS
from decent_opt.state.param_groups import MAX_BUCKETS
from decent_opt.testing import run_ranks
from tests.gpu.local_training import train_vector

pytestmark = pytest.mark.gpu
SMALL = 3  # buckets of `bucket_mb`: one for each reducer
LARGE = 18  # 16, rounded up for three reducers


@pytest.fixture(autouse=True)
def tiny_model_counts_as_large() -> Iterator[None]:
    with (
        mock.patch.object(Turns, "PATIENCE", 0.0),
        mock.patch.object(reference_copies, "MIN_LARGE_BUCKET_BYTES", 1),
    ):
        yield


def run(devices: str, steps: range, saved: list[Any] | None = None, **options: Any) -> list[dict[str, Any]]:
    """Train each rank on a CPU or a GPU, as its letter "c" or "g" says."""
    train = partial(train_vector, base=partial(torch.optim.SGD, lr=0.1, momentum=0.9), **options)
    return run_ranks(lambda rank: train(rank, {"c": "cpu", "g": "cuda"}[devices[rank]], steps, saved), 3, "loopback")


@pytest.mark.parametrize(
    ("devices", "options", "buckets"),
    [
        ("ccc", {}, SMALL),
        pytest.param("cgc", {}, LARGE, marks=pytest.mark.long),
        pytest.param("ggg", {"bucket_mb": 25}, SMALL, marks=pytest.mark.long),
    ],
)
def test_accelerators_choose_unless_a_size_is_set(devices: str, options: dict[str, Any], buckets: int) -> None:
    for result in run(devices, range(1), **options):
        assert result["buckets"] == buckets
        assert MAX_BUCKETS not in result["initial group"]
        assert result["state"]["param_groups"][0].get(MAX_BUCKETS) == (16 if buckets == LARGE else None)


@pytest.mark.parametrize(
    ("before", "after", "buckets"), [("ccc", "ggg", SMALL), pytest.param("gcc", "ccc", LARGE, marks=pytest.mark.long)]
)
def test_a_saved_run_keeps_its_buckets_on_another_device(before: str, after: str, buckets: int) -> None:
    """A checkpoint of a CPU has the format that those of GPUs had before their buckets grew."""
    resumed = run(after, range(2, 4), run(before, range(2)))
    for result, expected in zip(resumed, run(before, range(4)), strict=True):
        assert result["buckets"] == buckets
        assert torch.allclose(result["x"], expected["x"], atol=1e-6)  # the C kernels round differently


def test_a_size_that_is_set_wins_over_a_saved_run() -> None:
    for result in run("ccc", range(1, 2), run("gcc", range(1)), bucket_mb=25):
        assert result["buckets"] == SMALL
        assert MAX_BUCKETS not in result["state"]["param_groups"][0]


def without_bucket_state(saved: list[dict[str, Any]]) -> list[dict[str, Any]]:
    for result in saved:
        for key in OF_BUCKETS:
            result["state"]["state"][0].pop(key, None)
    return saved


@pytest.mark.long
def test_the_residuals_of_other_buckets_are_dropped() -> None:
    resumed = run("ccc", range(2, 5), run("gcc", range(2)), bucket_mb=25)
    expected = run("ccc", range(2, 5), without_bucket_state(run("gcc", range(2))), bucket_mb=25)
    assert torch.equal(resumed[0]["x"], expected[0]["x"])


def test_a_state_that_lost_its_new_entries_gets_large_buckets_again() -> None:
    """Plain torch.distributed.checkpoint loads only the entries that a new optimizer has."""
    saved = without_bucket_state(run("gcc", range(2)))
    for result in saved:
        del result["state"]["param_groups"][0][MAX_BUCKETS]
    assert [result["buckets"] for result in run("gcc", range(2, 3), saved)] == [LARGE] * 3
