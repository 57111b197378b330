"""The buckets of 1-bit sync on an accelerator: their number does not grow with the model, and saved runs keep it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from decent_opt import Decentralized
from decent_opt.algorithms import reference_copies
from decent_opt.algorithms.reference_copies import ModelBuckets
from decent_opt.buckets.bucket import Fragment
from decent_opt.communication.loopback import Turns
from decent_opt.compression import Sign
from decent_opt.state.optimizer_state import COPY, OF_BUCKETS
from decent_opt.state.param_groups import MAX_BUCKETS
from decent_opt.state.replica import Replica
from decent_opt.testing import run_ranks
from tests.gpu.fake import Cuda, Mode, fake_cuda, to_cuda

ELEMENTS = 1728
SMALL = 3  # buckets of `bucket_mb`: one for each reducer
LARGE = 18  # 16, rounded up for three reducers


@pytest.fixture
def tiny_model_counts_as_large() -> Iterator[None]:
    with (
        fake_cuda(),
        mock.patch.object(Turns, "PATIENCE", 0.0),
        mock.patch.object(reference_copies, "MIN_LARGE_BUCKET_BYTES", 1),
    ):
        yield


def train(rank: int, devices: str, steps: range, saved: list[Any] | None = None, **options: Any) -> dict[str, Any]:
    """Train on a CPU or a GPU, as the letter "c" or "g" for this rank says."""
    move = to_cuda if devices[rank] == "g" else torch.clone
    with Mode() if devices[rank] == "g" else nullcontext():
        x = nn.Parameter(move(torch.zeros(ELEMENTS)))
        optimizer = Decentralized(torch.optim.SGD([x], lr=0.1, momentum=0.9, foreach=False), **options)
        assert MAX_BUCKETS not in optimizer.param_groups[0]
        if saved is not None:
            x.detach().copy_(move(saved[rank]["x"]))
            optimizer.load_state_dict(tree_map_only(Tensor, move, saved[rank]["state"]))
        for step in steps:
            x.grad = move(torch.randn(ELEMENTS, generator=torch.Generator().manual_seed(10 * step + rank)))
            optimizer.step()
        result = {"state": optimizer.state_dict(), "x": x.detach()}
        result["buckets"] = len(optimizer.rounds.algorithm._buckets_of(0))
        optimizer.close()
    return tree_map_only(Cuda, lambda tensor: tensor.inner, result)


def run(devices: str, steps: range, saved: list[Any] | None = None, **options: Any) -> list[dict[str, Any]]:
    return run_ranks(lambda rank: train(rank, devices, steps, saved, **options), 3, "loopback")


@pytest.mark.usefixtures("tiny_model_counts_as_large")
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
        assert result["state"]["param_groups"][0].get(MAX_BUCKETS) == (16 if buckets == LARGE else None)


@pytest.mark.usefixtures("tiny_model_counts_as_large")
@pytest.mark.parametrize(
    ("before", "after", "buckets"), [("ccc", "ggg", SMALL), pytest.param("gcc", "ccc", LARGE, marks=pytest.mark.long)]
)
def test_a_saved_run_keeps_its_buckets_on_another_device(before: str, after: str, buckets: int) -> None:
    """A checkpoint of a CPU has the format that those of GPUs had before their buckets grew."""
    resumed = run(after, range(2, 4), run(before, range(2)))
    for result, expected in zip(resumed, run(before, range(4)), strict=True):
        assert result["buckets"] == buckets
        assert torch.allclose(result["x"], expected["x"], atol=1e-6)  # the C kernels round differently


@pytest.mark.usefixtures("tiny_model_counts_as_large")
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
@pytest.mark.usefixtures("tiny_model_counts_as_large")
def test_the_residuals_of_other_buckets_are_dropped() -> None:
    resumed = run("ccc", range(2, 5), run("gcc", range(2)), bucket_mb=25)
    expected = run("ccc", range(2, 5), without_bucket_state(run("gcc", range(2))), bucket_mb=25)
    assert torch.equal(resumed[0]["x"], expected[0]["x"])


@pytest.mark.usefixtures("tiny_model_counts_as_large")
def test_a_state_that_lost_its_new_entries_gets_large_buckets_again() -> None:
    """Plain torch.distributed.checkpoint loads only the entries that a new optimizer has."""
    saved = without_bucket_state(run("gcc", range(2)))
    for result in saved:
        del result["state"]["param_groups"][0][MAX_BUCKETS]
    assert [result["buckets"] for result in run("gcc", range(2, 3), saved)] == [LARGE] * 3


@pytest.mark.parametrize(
    ("layers", "reducers", "parts", "per_round"),
    [(6, 4, 1, 8), (74, 4, 1, 16), (480, 4, 1, 16), (480, 32, 1, 32), (480, 4, 8, 4)],
    ids=["100M", "1.2B", "8B", "8B, many workers", "8B, parts"],
)
def test_the_number_of_buckets_does_not_grow(layers: int, reducers: int, parts: int, per_round: int) -> None:
    parameters = [nn.Parameter(torch.empty(4096, 4096, device="meta")) for _ in range(layers)]
    optimizer = torch.optim.SGD(parameters)
    for parameter in parameters:
        optimizer.state[parameter][COPY] = torch.empty_like(parameter)
    buckets = ModelBuckets(Replica(optimizer, None), Sign(), [], 25_000_000, [COPY], reducers)
    buckets.aim_for(16)
    assert [len(buckets.of(Fragment(0, part, parts))) for part in range(parts)] == [per_round] * parts
