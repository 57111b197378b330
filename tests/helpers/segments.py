"""Inputs on which the kernels of `compression/public_copy.py` must match its torch code bit for bit."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from decent_opt.compression.public_copy import PROBE, Segment, positions, publish_in_torch_
from tests.helpers.weights import same_bytes

KINDS = ("sizes", "ties", "zeros", "extremes", "edits")


def segments_of(kind: str, dtype: torch.dtype, device: torch.device) -> tuple[list[Segment], Tensor]:
    """Return unaligned segments after an optimizer's step, and their earlier weights."""
    sizes = [1, 63, 8193, 65, 1024] if kind == "sizes" else [7, 2100, 300]
    generator = torch.Generator().manual_seed(0)
    before, update, residual = torch.randn(3, sum(sizes), generator=generator) * torch.tensor([[1], [0.02], [0.05]])
    if kind == "ties":
        before = before.round()
        update = update.sign() / 16
        residual = residual.sign() / 16
    elif kind == "zeros":  # of both signs, and so many that the threshold is zero
        before[::2] *= 0
        update[100:] *= 0
    weights = before + update
    if kind == "extremes":
        limits = torch.finfo(dtype)
        values = torch.tensor([0, 1, limits.tiny / 4, limits.max / 2, limits.max, torch.inf, torch.nan])
        values = torch.cat([values, -values])
        pairs = torch.cartesian_prod(values, values)
        before[-len(pairs) :] = pairs[:, 0]
        weights[-len(pairs) :] = pairs[:, 1]
        weights[: len(pairs)] = pairs[:, 1]  # in segments that keep their residuals

    before = before.to(device, dtype)
    probes = [old[positions(len(old), PROBE, device)] for old in before.split(sizes)]
    if kind == "edits":
        for probe, edit in zip(probes, (torch.nan, 1.0, 0.02), strict=True):  # The last one keeps the residual.
            probe[-1] += edit
    residuals = residual.to(device, torch.bfloat16).split(sizes)
    return list(map(Segment, weights.to(device, dtype).split(sizes), residuals, probes)), before


def assert_matches_torch(
    publish: Callable[..., None], kind: str, share: float, dtype: torch.dtype, device: torch.device
) -> None:
    found, before = segments_of(kind, dtype, device)
    expected, _ = segments_of(kind, dtype, device)
    publish(found, before, 4.9, share)
    publish_in_torch_(expected, before, 4.9, share)
    for ours, reference in zip(found, expected, strict=True):
        assert same_bytes(ours.weights, reference.weights)
        assert same_bytes(ours.residual, reference.residual)
        torch.testing.assert_close(ours.probe, reference.probe, rtol=0, atol=0, equal_nan=True)
