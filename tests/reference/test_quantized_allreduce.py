"""`QuantizedAllReduce` against its float64 reference implementation, at every step of a short training run."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from decent_opt.allreduce.quantized import QuantizedReduction
from decent_opt.communication import connect
from decent_opt.compression.hadamard import MessageLayout
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.testing import run_ranks, seeded
from tests.helpers.masks import MASKS, zeros_of
from tests.reference import quantized_allreduce as reference

STEPS = 4


class Observed(QuantizedReduction):
    """Keeps the tiles of the mean that this rank encodes as a reducer, and zeros elsewhere.

    The random signs of that message depend on the last bits of the mean, so the reference must start from the same one.
    """

    reduced: Tensor

    def _encode(self, buffer: Tensor, layout: MessageLayout, message: Tensor, sender: int) -> None:
        self.reduced = torch.zeros_like(buffer)
        if sender == self._transport.size:
            for tile in layout.tiles:
                region = (tile.rows, tile.columns), (tile.stride, 1), tile.offset
                self.reduced.as_strided(*region).copy_(buffer.as_strided(*region))
        super()._encode(buffer, layout, message, sender)


def train(rank: int, bits: int) -> list[tuple[Tensor, Tensor, Tensor]]:
    """Return the local gradient, this reducer's part of the mean, and the result, for every step and parameter."""
    with seeded(0):
        # Unused rows, several tiles in both directions, vectors, and a band and a matrix too small to quantize.
        model = nn.Sequential(
            nn.Embedding(270, 12), nn.Linear(12, 300), nn.Tanh(), nn.Linear(300, 20), nn.Linear(20, 3)
        )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    allreduce = QuantizedAllReduce(connect(), bits)
    generator = torch.Generator().manual_seed(rank)
    records = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        output = model(torch.randint(270, (64,), generator=generator))
        (output - torch.randn(output.shape, generator=generator)).square().mean().backward()
        for parameter in model.parameters():
            local = parameter.grad.clone()
            allreduce.average_([parameter.grad])
            records.append((local, allreduce._quantized.reduced.view_as(local), parameter.grad.clone()))
        optimizer.step()
    return records


def matches(actual: Tensor, expected: Tensor) -> bool:
    """Whether two results differ only by float32 rounding, which is 10,000 times less than a quantization error."""
    return bool((actual - expected).norm() <= 1e-5 * expected.norm())


@pytest.mark.parametrize(("workers", "bits"), [(2, 4), (3, 4), (4, 4), (3, 3), (2, 2), (4, 2)])
def test_both_stages_agree_with_the_reference(workers: int, bits: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decent_opt.exchange.allreduce.QuantizedReduction", Observed)
    exact = []
    for records in zip(*run_ranks(train, workers, "loopback", (bits,)), strict=True):
        gradients, reduced, results = zip(*records, strict=True)
        assert all(torch.equal(result, results[0]) for result in results)
        mean = results[0] if workers == 2 else sum(reduced)
        stages = [(mean, reference.reduce(gradients, bits)), (results[0], reference.broadcast(mean, bits, workers))]
        for actual, expected in stages:
            error = (expected - torch.stack(gradients).double().mean(0)).norm()
            if not matches(actual, expected):
                # A value within float32's rounding of a threshold gets the neighboring code or bfloat16 scale. That
                # changes a few codes. Wrong signs or levels would give an independent error, 1.4 times as large.
                assert (actual - expected).norm() < 0.3 * error
            if not matches(expected, torch.stack(gradients).mean(0)):
                exact.append(matches(actual, expected))
    assert len(exact) == 2 * 3 * STEPS  # two stages of three quantized matrices
    assert sum(exact) >= 0.85 * len(exact)  # 23 of 24 when this was written


@pytest.mark.parametrize("bits", [2, 3, 4])
def test_masked_gradients_agree_with_the_reference(bits: int) -> None:
    zeros = torch.cat([zeros_of(mask, 8, 300) for mask in MASKS])
    gradients = torch.randn(2, *zeros.shape, generator=torch.Generator().manual_seed(0)) * ~zeros

    def average(rank: int) -> Tensor:
        gradient = gradients[rank].clone()
        QuantizedAllReduce(connect(), bits).average_([gradient])
        return gradient

    expected = reference.quantized_allreduce(gradients, bits)
    # Rounding may change a few codes, as above.
    assert (run_ranks(average, 2, "loopback")[0] - expected).norm() < 0.05 * (expected - gradients.mean(0)).norm()


@pytest.mark.parametrize(("bits", "distortion"), [(2, 0.1175), (3, 0.03454), (4, 0.009497)])
@pytest.mark.parametrize("workers", [2, 4])
def test_the_error_of_the_reference_is_that_of_the_lloyd_max_quantizer(
    workers: int, bits: int, distortion: float
) -> None:
    gradient = torch.randn(64, 256, generator=torch.Generator().manual_seed(0))
    variance = distortion / (1 - distortion)  # of one message, after the scale that removes the bias
    expected = variance / workers + (workers > 2) * variance * (1 + variance / workers)
    error = reference.quantized_allreduce([gradient] * workers, bits) - gradient
    assert error.square().mean() / gradient.square().mean() == pytest.approx(expected, rel=0.08)  # sampling error
