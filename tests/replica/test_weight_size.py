"""A learning rate is compared with the trained weights, and frozen ones count only for their own adapters."""

import math
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from decent_opt.replica.weight_size import USUAL_RMS, Weight, weight_rms, weight_sums

CPU = torch.device("cpu")


def trained(*shape, value=0.01):
    return nn.Parameter(torch.full(shape, value))


def frozen(*shape, value=0.05):
    return nn.Parameter(torch.full(shape, value), requires_grad=False)


def rms_of(parameters):
    return float(weight_rms(weight_sums([Weight.of(one, one.requires_grad) for one in parameters], CPU)))


def adapter():
    return [trained(2, 64), trained(128, 2)]


WITH_BASE = math.sqrt(0.01**2 + 0.05**2 * 128 * 64 / (2 * 64 + 128 * 2))


def test_a_frozen_backbone_does_not_count_for_a_head():
    assert rms_of([frozen(128, 64), frozen(64, 64), trained(64, 64), trained(64, 64)]) == pytest.approx(0.01)


@pytest.mark.parametrize(
    "parameters",
    [
        pytest.param([frozen(128, 64), frozen(128), *adapter()], id="PEFT"),
        pytest.param([*adapter()[::-1], frozen(128, 64)], id="another order"),
        pytest.param([frozen(64, 128), *adapter()], id="transposed"),
        pytest.param([frozen(128, 16, 2, 2), trained(2, 16, 2, 2), trained(128, 2, 1, 1)], id="convolution"),
        pytest.param([frozen(128, 64), *adapter(), frozen(128, 64), frozen(256, 256)], id="other frozen matrices"),
    ],
)
def test_an_adapter_counts_one_frozen_matrix(parameters):
    assert rms_of(parameters) == pytest.approx(WITH_BASE, rel=1e-4)  # float32 sums


def test_only_a_large_head_limits_the_rms_of_adapters():
    assert rms_of([frozen(128, 64), *adapter(), trained(32, 128)]) == pytest.approx(0.01, rel=1e-4)
    assert rms_of([frozen(128, 64), *adapter(), trained(1, 32)]) > 0.9 * WITH_BASE


def test_a_quantized_matrix_has_the_usual_rms():
    packed = nn.Parameter(torch.full((4096, 1), 200, dtype=torch.uint8), requires_grad=False)
    packed.quant_state = SimpleNamespace(shape=torch.Size((128, 64)))
    assert rms_of([packed, *adapter()]) == pytest.approx(
        rms_of([frozen(128, 64, value=USUAL_RMS), *adapter()]), rel=1e-4
    )


def test_the_sums_of_uneven_shards_add_up():
    weights = [Weight.of(one, one.requires_grad) for one in (frozen(128, 64), *adapter())]
    first = [one._replace(values=one.values.flatten()[:200]) for one in weights]
    second = [one._replace(values=one.values.flatten()[200:]) for one in weights]
    assert float(weight_rms(weight_sums(first, CPU) + weight_sums(second, CPU))) == pytest.approx(WITH_BASE, rel=1e-4)


@pytest.mark.parametrize("value", [math.nan, -1e9, -math.inf])
def test_a_frozen_mask_or_nan_does_not_count(value):
    assert rms_of([frozen(128, 64, value=value), *adapter()]) == pytest.approx(0.01)


def test_a_new_embedding_does_not_dominate():
    weights = [trained(256, 64, value=1.0), *(trained(128, 128, value=0.04) for _ in range(7))]
    assert rms_of(weights) == pytest.approx(0.04 * 2**0.5, rel=1e-3)  # instead of 0.36
