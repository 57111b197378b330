"""Second moments are encoded alongside a bucket's message, and averaged by its reducer."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch

from decent_opt.algorithms.onebit import second_moment_sync
from decent_opt.native import cpu
from tests.native.in_torch import in_torch


def test_every_element_has_one_turn_in_a_cycle() -> None:
    turns = torch.zeros(1000)
    for turn in range(70, 70 + second_moment_sync.EVERY):
        turns[second_moment_sync.span(turn, 1000)] += 1
    assert turns.tolist() == [1] * 1000


@pytest.mark.parametrize("largest", [1e-30, 1.0, 1e30])
def test_log_encoding_precision(largest: float) -> None:
    values = largest * torch.rand(1000, generator=torch.Generator().manual_seed(0)) ** 6
    values[3] = 0
    message = torch.empty(second_moment_sync.nbytes(slice(0, 1000)), dtype=torch.uint8)
    second_moment_sync.encode(values, message)
    found = second_moment_sync.decode(message)
    assert found[3] == 0
    kept = values > values.max() * 2**-31
    assert torch.allclose(found[kept].log2(), values[kept].log2(), rtol=0, atol=0.5 / second_moment_sync.STEPS + 1e-4)
    assert bool((found[~kept] <= values.max() * 2**-30).all())


def test_zeros_alone_come_back_as_zeros() -> None:
    message = torch.empty(second_moment_sync.nbytes(slice(0, 5)), dtype=torch.uint8)
    second_moment_sync.encode(torch.zeros(5), message)
    assert second_moment_sync.decode(message).tolist() == [0.0] * 5


@pytest.mark.parametrize("compiled", [True, False])
def test_mean_replaces_sent_values(compiled: bool) -> None:
    # v has grown since; a mean of 0 says nothing; rounding has added more than the mean; v is below that bound.
    v, sent, mean = torch.tensor([[5.0, 5, 100, 0.1], [4, 4, 204, 3], [2, 0, 2, 2]]).repeat(1, 9)
    with nullcontext() if compiled else in_torch():
        second_moment_sync.average_(v, sent, mean, weight=0.5)
    assert v.tolist() == pytest.approx([4, 5, 0.5, 0.1] * 9)


def encoded(values: torch.Tensor, grid: int) -> torch.Tensor:
    message = torch.empty(second_moment_sync.nbytes(slice(0, len(values))), dtype=torch.uint8)
    second_moment_sync.encode(values, message, grid)
    return message


def test_rounding_errors_of_an_element_cancel_over_its_turns() -> None:
    values, total = torch.rand(3, 500, generator=torch.Generator().manual_seed(0)) + 0.1, torch.zeros(500)
    for turn in range(0, 100 * second_moment_sync.EVERY, second_moment_sync.EVERY):
        answer = torch.empty_like(encoded(total, 0))
        second_moment_sync.encode_mean([encoded(own, turn) for own in values], answer, turn)
        total += second_moment_sync.decode(answer) / 100
    torch.testing.assert_close(total, values.mean(0), rtol=0.01, atol=0)  # on one grid up to 0.09


@pytest.mark.skipif(not cpu.available(), reason="no compiled code on this machine")
@pytest.mark.parametrize("largest", [1e-42, 1e-30, 1.0, 3e38])
def test_native_codec_matches_torch(largest: float) -> None:
    values = largest * torch.rand(5003, generator=torch.Generator().manual_seed(0)) ** 8
    values[:6] = torch.tensor([0.0, -0.0, -largest, torch.nan, torch.inf, -torch.inf])
    for grid in range(8):
        ours = encoded(values, grid)
        read = second_moment_sync.decode(ours)
        with in_torch():
            theirs = encoded(values, grid)
            torch.testing.assert_close(read, second_moment_sync.decode(ours), rtol=0, atol=0, equal_nan=True)
        differences = (ours.int() - theirs.int()).abs()
        assert not differences[:14].any()
        assert differences.sum() <= 1  # a value between two codes
