"""The Triton kernels for the moments and corrections of the 1-bit sync match the same steps in torch."""

from __future__ import annotations

import math
from unittest import mock

import pytest
import torch

from decent_opt.algorithms.onebit import (
    first_moment,
    grad_noise,
    guarded_estimate,
    second_moment,
    second_moment_sync,
    sgd_momentum,
)
from decent_opt.buckets.bucket import Bucket
from decent_opt.native import cpu, gpu
from decent_opt.native.cpu import Drift, Moments
from tests.gpu.real_kernels import DEVICE
from tests.gpu.real_kernels import real_kernels as real_kernels

SHAPES = [(3,), (0,), (2 * gpu.STRETCH + 5,), (), (35, 129), (gpu.STRETCH,)]


def random_pieces(seed):
    generator = torch.Generator().manual_seed(seed)
    found = [torch.randn(shape, generator=generator).to(DEVICE) for shape in SHAPES]
    return [tensor.t() if tensor.dim() == 2 else tensor for tensor in found]


def both_ways(run):
    """Return the results of `run` with the kernels and with torch operations."""
    found = []
    for usable in (True, False):
        with mock.patch.object(gpu, "usable", return_value=usable), mock.patch.object(cpu, "library") as library:
            library.return_value = None  # C would come first
            found.append(run())
    return found


def test_products() -> None:
    # Small sizes, so that `totals` has more stretches than it takes at a time. They must not stay in the cache.
    with mock.patch.multiple(gpu, BLOCK=2, STRETCH=4, _stretches=gpu._stretches.__wrapped__):
        short = gpu.products([torch.arange(19.0, device=DEVICE)], [torch.ones(19, device=DEVICE)])
    assert short.tolist() == [[171, 2109, 19]]
    ours, theirs = both_ways(lambda: grad_noise.products(random_pieces(0), random_pieces(1), DEVICE))
    torch.testing.assert_close(ours, theirs, rtol=1e-5, atol=1e-3)  # sums of 16 thousand, in another order


@pytest.mark.parametrize("found_inf", [None, 0.0, 2.0])
def test_second_moments(found_inf) -> None:
    def run():
        v, m, g = [tensor.abs_() for tensor in random_pieces(0)], random_pieces(1), random_pieces(2)
        g[4].mul_(math.inf if found_inf else 1)
        flag = None if found_inf is None else torch.tensor([found_inf], device=DEVICE)
        second_moment.prepare_(v, m, g, second_moment.weights(8, 5, (0.9, 0.9), 0.4, torch.float32), flag)
        return v

    ours, theirs = both_ways(run)
    torch.testing.assert_close(ours, theirs)
    assert torch.equal(ours[2], random_pieces(0)[2].abs()) == bool(found_inf)


@pytest.mark.parametrize("factor", [None, 0.0, 4.0])
def test_first_moments(factor) -> None:
    def run():
        x, m, v, corrections = ([tensor.flatten() for tensor in random_pieces(seed)] for seed in range(4))
        x[2][::3] = 0
        on_device = None if factor is None else torch.tensor(factor, device=DEVICE)
        moments = [Moments(m[i], v[i], 1.0 + i % 2, 1.5, on_device, 0.3, 0.8) if i else None for i in range(len(x))]
        first_moment.pull_(moments, corrections, Bucket(torch.float32, DEVICE, x, numel=sum(map(len, x))))
        return x, m

    ours, theirs = both_ways(run)
    torch.testing.assert_close(ours, theirs)
    assert not ours[0][2][::3].any() and torch.equal(ours[1][2], random_pieces(1)[2]) == (factor == 0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("scale", [0.0, 1e-12, 1.0])
def test_second_moments_are_averaged_through_unaligned_payloads(dtype, scale) -> None:
    def run():
        v = [(scale * random_pieces(seed)[4].flatten()[:300] ** 8).to(dtype) for seed in range(2)]
        v[0][:3] = torch.tensor([math.nan, math.inf, 0.0])
        own, other, answer = torch.full((3, 8 + 701), 0xA5, dtype=torch.uint8, device=DEVICE)
        slices = [gpu.Slice(v[0], 10, 2.0), gpu.Slice(v[1], 400, 0.5)]  # with gaps between them
        second_moment_sync.encode_slices(slices, own, 3)
        second_moment_sync.encode(scale * random_pieces(2)[4].flatten()[:701].square(), other, 3)
        second_moment_sync.encode_mean([own, other], answer, 3)
        sent, mean = map(second_moment_sync.decode, (own, answer))
        assert not sent[:13].any() and not sent[310:400].any() and sent.any() == bool(scale)
        v = [piece.float() for piece in v]
        second_moment_sync.average_slices_([gpu.Slice(v[0], 10, 0.9), gpu.Slice(v[1], 400, 0.5)], sent, mean)
        return sent, mean, v

    torch.testing.assert_close(*both_ways(run), rtol=1e-4, atol=1e-6 * scale, equal_nan=True)


def test_sgd_momentum_correction() -> None:
    def run():
        x, u, corrections = ([tensor.flatten() for tensor in random_pieces(seed)] for seed in range(3))
        x[2][::3] = 0
        drifts = [Drift(u[i], 0.9, 0.5 + i % 2, 0.2) if i else None for i in range(len(x))]
        sgd_momentum.follow_(drifts, corrections, Bucket(torch.float32, DEVICE, x, numel=sum(map(len, x))))
        return x, u

    ours, theirs = both_ways(run)
    torch.testing.assert_close(ours, theirs)
    assert not ours[0][2][::3].any() and torch.equal(ours[0][0], random_pieces(0)[0])
    torch.testing.assert_close(ours[1][2], 0.9 * random_pieces(1)[2] + random_pieces(2)[2])


@pytest.mark.parametrize(
    ("module", "kernel"),
    [
        (grad_noise, "products"),
        (second_moment, "add_squares_"),
        (first_moment, "correct_"),
        (sgd_momentum, "correct_"),
        (guarded_estimate, "guard_squares_"),
        (second_moment_sync, "average_squares_"),
    ],
)
def test_faulty_kernel_is_detected(module, kernel) -> None:
    torch.set_default_dtype(torch.bfloat16)  # kernels would take its memory for float32
    try:
        assert module._alike(DEVICE)
    finally:
        torch.set_default_dtype(torch.float32)
    with mock.patch.object(gpu, kernel, return_value=torch.zeros((), device=DEVICE)):
        assert not module._alike(DEVICE)
