"""`QuantizedAllReduce` on threads: lists of tensors, flat buffers, and the bytes that it sends."""

from __future__ import annotations

import logging

import pytest
import torch

from decent_opt import Disagreement
from decent_opt.collectives.buckets import Bucket
from decent_opt.communication import connect
from decent_opt.compression.tiles import Matrix
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.testing import run_ranks
from tests.helpers.masks import MASKS, zeros_of


def on_threads(function, workers, *args):
    return run_ranks(function, workers, "loopback", args)


def tensors_of(rank):
    generator = torch.Generator().manual_seed(rank)

    def random(*shape, dtype=torch.float32):
        return torch.randn(shape, generator=generator, dtype=dtype)

    return [
        random(600, 300),
        random(),
        random(0, 5),
        random(40, 50).t(),
        random(40, 100)[:, ::2],
        random(16, 8, 3, 3).to(memory_format=torch.channels_last),
        random(30, 30, dtype=torch.float64),
        random(30, 30, dtype=torch.float16),
        random(30, 30, dtype=torch.complex64),
        random(20_000),
    ]


def average(rank, bucket_bytes):
    tensors = tensors_of(rank)
    QuantizedAllReduce(connect(), bucket_bytes=bucket_bytes).average_(tensors)
    return tensors


@pytest.mark.parametrize("workers", [2, 3, 7])
def test_any_tensors_are_averaged_identically_on_all_ranks_and_in_any_buckets(workers):
    results = on_threads(average, workers, 25_000_000) + on_threads(average, workers, 10_000)
    for index, inputs in enumerate(zip(*map(tensors_of, range(workers)), strict=True)):
        found = results[0][index]
        mean = torch.stack(inputs).mean(0)
        assert all(torch.equal(result[index], found) for result in results)
        # One quantization at 4 bits has a relative error of 0.098, and two have 0.138.
        assert (found - mean).norm() <= (0.11 if workers == 2 else 0.16) * mean.norm()


def average_masked(rank, bits):
    generator = torch.Generator().manual_seed(rank)
    gradients = [torch.randn(260, 300, generator=generator) * ~zeros_of(mask, 260, 300) for mask in MASKS]
    # The ranks' zero rows and columns differ, and leave single zeros in the mean.
    crossing = torch.randn(64, 300, generator=generator)
    (crossing if rank else crossing.t())[5] = 0
    gradients.append(crossing)
    inputs = [gradient.clone() for gradient in gradients]
    QuantizedAllReduce(connect(), bits).average_(gradients)
    return inputs, gradients


@pytest.mark.parametrize("bits", [2, 3, 4])
@pytest.mark.parametrize("workers", [2, 3])
def test_elements_that_are_zero_on_all_ranks_stay_zero(workers, bits):
    inputs, results = zip(*on_threads(average_masked, workers, bits), strict=True)
    for gradients, found in zip(zip(*inputs, strict=True), results[0], strict=True):
        zeros = (torch.stack(gradients) == 0).all(0)
        assert zeros.any()
        assert not found[zeros].any()
        assert found[~zeros].bool().float().mean() > 0.9  # sums of 1-bit levels cancel in up to 5% of elements


def average_with_gaps(rank):
    buffer = torch.full((1000,), float(rank))
    allreduce = QuantizedAllReduce(connect())
    allreduce.add(Bucket(buffer, [Matrix(500, 1, 100), Matrix(10, 1, 20)]))
    allreduce.finish()
    return buffer


def test_gaps_between_matrices_are_unchanged():
    expected = torch.zeros(1000)
    expected[10:30] = 1
    expected[500:600] = 1
    assert torch.equal(on_threads(average_with_gaps, 3)[0], expected)


def mean_of_many_steps(rank, steps):
    allreduce = QuantizedAllReduce(connect(), bits=2)
    gradient = torch.randn(16, 64, generator=torch.Generator().manual_seed(rank))
    total = torch.zeros_like(gradient)
    for step in range(steps):
        scale = 1 + step / 1000  # the random signs are derived from the gradient
        scaled = gradient * scale
        allreduce.average_([scaled])
        total += scaled / scale
    return gradient, total / steps


def test_the_mean_is_unbiased_after_both_quantizations():
    gradients, estimates = zip(*on_threads(mean_of_many_steps, 3, 200), strict=True)
    mean = torch.stack(gradients).mean(0)
    # One step has a squared error of 0.28.
    assert (estimates[0] - mean).square().sum() < 1.3 * 0.28 / 200 * mean.square().sum()


def gpt2_shapes(layers, vocabulary, width=768):
    block = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
    vectors = [(3 * width,), (4 * width,), *[(width,)] * 6]
    return [(vocabulary, width), (1024, width), *(block + vectors) * layers, (width,), (width,)]


def bits_per_parameter(rank, shapes):
    allreduce = QuantizedAllReduce(connect())
    gradients = [torch.ones(shape) for shape in shapes]
    allreduce.average_(gradients)
    allreduce.end_step()
    (record,) = allreduce.monitor.records
    numel = sum(gradient.numel() for gradient in gradients)
    assert record.allreduce_bytes == 2 * (allreduce.size - 1) * 4 * numel // allreduce.size
    return 8 * sum(record.bytes_sent.values()) / numel


@pytest.mark.parametrize(
    ("workers", "layers", "vocabulary"),
    [(2, 1, 1000), (3, 1, 1000), pytest.param(8, 12, 50257, marks=pytest.mark.long)],
)
def test_a_worker_sends_at_most_4_3_bits_per_parameter_each_way(workers, layers, vocabulary):
    sent = on_threads(bits_per_parameter, workers, gpt2_shapes(layers, vocabulary))
    assert 4 < max(sent) / (2 * (workers - 1) / workers) <= 4.3


def average_other_shapes(rank):
    with pytest.raises(Disagreement, match="gradients to average"):
        QuantizedAllReduce(connect()).average_([torch.ones(30, 20) if rank else torch.ones(20, 30)])


def test_different_shapes_are_an_error_on_all_ranks():
    on_threads(average_other_shapes, 3)


def test_model_of_vectors_gets_advice_to_use_ddp(caplog):
    with caplog.at_level(logging.WARNING):
        on_threads(bits_per_parameter, 2, [(1000,)])
    assert caplog.text.count("saves no traffic") == 1
