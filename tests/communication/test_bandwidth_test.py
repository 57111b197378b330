"""The bandwidth test separates latency from bandwidth, on modeled all-gathers between two hosts."""

from __future__ import annotations

import operator
from unittest import mock

import pytest
import torch

from decent_opt.communication import bandwidth_test
from decent_opt.communication.bandwidth_test import FAST_BITS_PER_GPU, UNCERTAIN_BITS_PER_GPU


def measure(bits_per_gpu, gpus, round_trip, delayed_round=None, combine=operator.add, is_rough=True):
    """Return the result and the seconds that it took."""
    times = []

    def timed(link, nbytes, device):
        bits = 8 * nbytes * (1 - 1 / (2 * gpus)) / gpus
        times.append(combine(round_trip, bits / bits_per_gpu) + (len(times) == delayed_round))
        return times[-1], times[-1] / bits

    with mock.patch.object(bandwidth_test, "_time_all_gather", timed):
        return bandwidth_test.measure_bandwidth([None], torch.device("cpu"), list, is_rough), sum(times)


@pytest.mark.parametrize("round_trip", [1e-4, 0.012, 0.04])
@pytest.mark.parametrize(("bits", "gpus"), [(1e7, 8), (1e9, 1), (2.2e9, 4), (4.7e9, 2), (5.4e9, 8), (12e9, 2)])
def test_latency_is_not_reported_as_bandwidth(bits, gpus, round_trip):
    result, seconds = measure(bits, gpus, round_trip)
    assert result == (pytest.approx(bits, rel=0.01), False)
    assert seconds < 2


@pytest.mark.parametrize("bits", [1e9, 12e9, 100e9])
def test_one_delay_changes_nothing(bits):
    for delayed_round in range(12):
        assert measure(bits, 4, 1e-5, delayed_round)[0].bits_per_gpu == pytest.approx(bits, rel=0.01)


@pytest.mark.parametrize("bits", [5e7, 2e8, 1e9, 2e9])
def test_a_rate_limiters_burst_does_not_inflate_a_precise_result(bits):
    def with_burst(round_trip, transfer):
        return round_trip + max(0, transfer - 0.004)

    assert measure(bits, 1, 1e-3, combine=with_burst, is_rough=False)[0].bits_per_gpu < 1.02 * bits


def test_a_result_that_latency_dominates_is_a_lower_bound():
    result, _ = measure(12e9, 8, 0.04)
    assert result.is_lower_bound
    assert UNCERTAIN_BITS_PER_GPU < result.bits_per_gpu < 12e9


def test_deducting_an_overlapped_latency_does_not_make_a_network_fast():
    assert measure(50e9, 8, 0.002, combine=max)[0].bits_per_gpu == pytest.approx(50e9)


@pytest.mark.parametrize("gpus", [4, 8])
@pytest.mark.parametrize("bytes_per_second", [6e9, 10e9, 12e9, 25e9])
def test_hosts_that_pcie_limits_are_in_the_uncertain_range(gpus, bytes_per_second):
    result, _ = measure(8 * bytes_per_second / gpus, gpus, 1e-3)
    assert UNCERTAIN_BITS_PER_GPU < result.bits_per_gpu < FAST_BITS_PER_GPU
