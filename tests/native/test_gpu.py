"""Triton kernels are used if they are available and match torch. A failing kernel falls back with one warning."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from unittest import mock

import pytest
import torch

from decent_opt.native import gpu

CUDA = torch.device("cuda", 0)


def fails(device: torch.device) -> bool:
    raise RuntimeError("no compiler")


@pytest.fixture(autouse=True)
def asked_anew() -> Iterator[None]:
    gpu.usable.cache_clear()
    yield
    gpu.usable.cache_clear()


@pytest.mark.parametrize(
    ("alike", "usable", "reason"),
    [
        (lambda _: True, True, ""),
        (lambda _: False, False, "results differ"),
        (fails, False, "RuntimeError: no compiler"),
        (fails, False, "gcc python3-dev"),
    ],
)
def test_kernels_are_tried_once(
    alike: Callable[[torch.device], bool],
    usable: bool,
    reason: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(gpu, "find_spec", lambda name: name)
    with caplog.at_level(logging.INFO, "decent_opt"):
        assert [gpu.usable(CUDA, alike) for _ in range(2)] == [usable] * 2
    assert len(caplog.messages) == (not usable) and all(reason in message for message in caplog.messages)


def test_no_kernel_check_without_triton_or_gpu(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(gpu, "find_spec", lambda name: None)
    gpu._warn_of_missing_triton.cache_clear()
    assert not gpu.usable(torch.device("cpu"), fails)
    assert not caplog.messages
    assert not gpu.usable(CUDA, fails)
    assert not gpu.usable(CUDA, lambda _: True)
    (warning,) = caplog.messages
    assert "pip install triton" in warning and "seconds to each step" in warning


def test_streams_do_not_share_tables() -> None:
    upload = gpu.cached_per_stream(lambda numbers, device: object())
    with mock.patch.object(torch.cuda, "current_stream", side_effect=["training", "copies", "training"]):
        first, other, again = (upload((1, 2), CUDA) for _ in range(3))
    assert first is again and first is not other
