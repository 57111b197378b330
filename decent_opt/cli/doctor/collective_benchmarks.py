"""The benchmarks of `decent-opt doctor --gpu`: the sharded collectives beside torch's plain ones, on one layer in bf16.

The layer starts small and grows to its full size, unless some rank would run out of time or GPU memory. At each size,
the results are first compared with those of the plain collectives.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.allreduce.sharded.all_gather import CachedAllGather
from decent_opt.allreduce.sharded.fast_path import STRICT_STEPS
from decent_opt.allreduce.sharded.group import ShardGroup
from decent_opt.allreduce.sharded.layout import BufferLayout, Gradient
from decent_opt.allreduce.sharded.reduce_scatter import QuantizedReduceScatter
from decent_opt.cli.doctor.gpu_ranks import ranks_per_gpu
from decent_opt.communication.distributed import all_gather_single, reduce_scatter_single
from decent_opt.communication.transport import DEFAULT_TIMEOUT
from decent_opt.config import DecentConfig
from decent_opt.exchange.sharded import ShardedCollectives
from decent_opt.exchange.state import ExchangeState

LAYER_PARAMETERS = 218_103_808  # the matrices of one transformer layer of Llama 3 8B
DTYPE = torch.bfloat16
BUDGET_SECONDS = 1.0  # for one call of each collective. Checks and repeats take several times as long.
_BYTES_PER_PARAMETER = 24  # of GPU memory, with a margin. The peak on the emulated GPU was 14.4.
_WIDTH = 4096
_MIN_ROWS = 4  # per rank
_GROWTH = 4
_REPEATS = 3
_WEIGHT_STD = 0.02
_UPDATE_STD = 2e-5  # like a step of Adam in fine-tuning. It determines the size of the weight differences.
_KEY = "layer"


class Measurement(NamedTuple):
    """The result at the largest size. All but `problems` is the same on all ranks.

    Attributes:
        seconds: The time of one call of each collective on the slowest rank, by name.
        limit: What has kept the layer from its full size, if anything.
        problems: The wrong results that this rank has found.
    """

    parameters: int
    seconds: dict[str, float]
    limit: str | None
    problems: list[str]


class _Benchmark(NamedTuple):
    """The calls to time at one size, in order, and the wrong results that this rank has found."""

    calls: dict[str, Callable[[], object]]
    problems: list[str]


def inside_host(group: ShardGroup, config: DecentConfig, device: torch.device) -> Measurement:
    """Time the collectives among each host's ranks, on our communicators and on a plain one. Collective."""
    plain: Any
    plain, _ = dist.new_subgroups_by_enumeration(
        group.hosts, timeout=timedelta(seconds=config.timeout or DEFAULT_TIMEOUT)
    )
    measurement = _measure(group, device, partial(_host_benchmark, group, plain, device))
    dist.destroy_process_group(plain)  # Not after a failed collective, when this could wait forever.
    return measurement


def across_hosts(group: ShardGroup, config: DecentConfig, device: torch.device) -> Measurement:
    """Time the cached all-gather, the quantized reduce-scatter, and the plain ones over all ranks. Collective."""
    return _measure(group, device, partial(_world_benchmark, group, config, device))


# -- timing --------------------------------------------------------------------------------------------------------


def _measure(
    group: ShardGroup, device: torch.device, benchmark: Callable[[int], AbstractContextManager[_Benchmark]]
) -> Measurement:
    """Run a benchmark with ever larger shards. Only gathered values decide when to stop, so all ranks do together."""
    sizes = _shard_sizes(group.size)
    while True:
        numel = sizes.pop(0)
        measurement = _measure_size(group, device, benchmark, numel)
        if any(group.control.gather(measurement.problems)) or not sizes:
            return measurement
        if sum(measurement.seconds.values()) * sizes[0] / numel > BUDGET_SECONDS:
            return measurement._replace(limit="time")
        if not all(group.control.gather(_BYTES_PER_PARAMETER * sizes[0] * group.size <= _free_bytes(device))):
            return measurement._replace(limit="free GPU memory")


def _measure_size(
    group: ShardGroup, device: torch.device, benchmark: Callable[[int], AbstractContextManager[_Benchmark]], numel: int
) -> Measurement:
    with benchmark(numel) as (calls, problems):
        seconds = {name: _seconds(group, device, call) for name, call in calls.items()}
    return Measurement(numel * group.size, seconds, None, problems)


def _shard_sizes(ranks: int) -> list[int]:
    """Return the elements per rank in ascending order, up to those of the whole layer."""
    rows = [math.ceil(LAYER_PARAMETERS / (_WIDTH * ranks))]
    while rows[-1] // _GROWTH >= _MIN_ROWS:
        rows.append(rows[-1] // _GROWTH)
    return [count * _WIDTH for count in reversed(rows)]


def _seconds(group: ShardGroup, device: torch.device, call: Callable[[], object]) -> float:
    """Return the time of a call on the slowest rank, after a warm-up call."""
    synchronize = torch.get_device_module(device).synchronize
    call()
    synchronize(device)
    group.control.gather(None)  # All ranks start together.
    start = time.perf_counter()
    for _ in range(_REPEATS):
        call()
    synchronize(device)
    return max(group.control.gather((time.perf_counter() - start) / _REPEATS))


def _free_bytes(device: torch.device) -> float:
    if device.type != "cuda":
        return math.inf
    torch.cuda.empty_cache()
    return torch.cuda.mem_get_info(device)[0] / ranks_per_gpu()


# -- inside a host -------------------------------------------------------------------------------------------------


@contextmanager
def _host_benchmark(
    group: ShardGroup, plain: dist.ProcessGroup, device: torch.device, numel: int
) -> Iterator[_Benchmark]:
    rows = _random(group.size * numel, device, seed=group.rank).view(group.size, numel)
    buffer = rows.view(-1)
    bounds = range(0, len(buffer) + 1, numel)
    hosts = range(len(group.hosts) if group.local_peers else 0)

    def gather() -> None:
        for host in hosts:
            group.host_weights.all_gather_(buffer, bounds, host)

    def reduce() -> None:
        for host in hosts:
            group.host_gradients.reduce_scatter_(buffer, bounds, host)

    problems = []
    sums = rows.clone()
    dist.all_reduce(sums, group=plain)
    reduce()
    # Only the order of the sums differs, and bfloat16 rounds each by up to 0.4%.
    problems += _compare_sums(rows[group.owners], sums[group.owners], max_error=0.02)
    rows.zero_()
    rows[group.owners] = sums[group.owners]
    gather()
    problems += _compare_weights(rows, sums)

    ranks = len(group.local_ranks)
    whole = buffer[: len(buffer) // ranks * ranks]
    own = whole.view(ranks, -1)[group.local_ranks.index(group.rank)]
    calls: dict[str, Callable[[], object]] = {
        "all-gather": gather,
        "plain all-gather": partial(all_gather_single, whole, own, group=plain),
        "reduce-scatter": reduce,
        "plain reduce-scatter": partial(reduce_scatter_single, own, whole, group=plain),
    }
    yield _Benchmark(calls, problems)


# -- across hosts --------------------------------------------------------------------------------------------------


@contextmanager
def _world_benchmark(group: ShardGroup, config: DecentConfig, device: torch.device, numel: int) -> Iterator[_Benchmark]:
    sharded = ShardedCollectives(config, ExchangeState(config.bits, config.lossless))
    sharded.state.monitor.report.configure(config)
    collectives = sharded.add(group)
    weights = _gather_benchmark(group, collectives.weights, device, numel)
    gradients = _reduce_benchmark(group, collectives.gradients, device, numel)
    yield _Benchmark(weights.calls | gradients.calls, weights.problems + gradients.problems)
    sharded.end_pass(is_backward=True)
    sharded.clear()


def _gather_benchmark(group: ShardGroup, weights: CachedAllGather, device: torch.device, numel: int) -> _Benchmark:
    before = _WEIGHT_STD * _random(numel, device, seed=group.rank)
    after = before + _UPDATE_STD * _random(numel, device, seed=group.size + group.rank)
    versions = cycle([before, after])
    output = before.new_zeros(group.size * numel)
    own = output.view(group.size, numel)[group.rank]
    gather = partial(weights.gather_, output, [(_KEY, numel)], {_KEY: lambda: [own]})
    weights.fast_path.updates = STRICT_STEPS  # as after the first steps of a run

    def gather_changed() -> None:
        """Begin a pass after an optimizer step. Further all-gathers in this pass find the weights in the cache."""
        weights.fast_path.end_pass(is_backward=True)
        own.copy_(next(versions))
        weights.fast_path.begin_forward(is_training=True)
        gather()

    gather_changed()  # fills the cache
    gather_changed()
    expected = torch.empty_like(output)
    all_gather_single(expected, after)
    problems = _compare_weights(output, expected)
    output.zero_()
    own.copy_(after)
    gather()
    problems = problems or _compare_weights(output, expected)
    calls: dict[str, Callable[[], object]] = {
        "all-gather": gather_changed,
        "cached all-gather": gather,
        "plain all-gather": partial(all_gather_single, expected, after),
    }
    return _Benchmark(calls, problems)


def _reduce_benchmark(
    group: ShardGroup, gradients: QuantizedReduceScatter, device: torch.device, numel: int
) -> _Benchmark:
    gradient = Gradient(_KEY, (group.size * numel // _WIDTH, _WIDTH), (numel,) * group.size, DTYPE)
    layout = BufferLayout.packed([gradient], DTYPE)
    buffer = _random(group.size * numel, device, seed=group.rank)
    output = buffer.new_empty(numel)
    first = torch.empty_like(output)
    expected = torch.empty_like(output)

    # Two micro-batches with the same gradients, each of which counts half.
    reduce_scatter_single(expected, buffer)
    gradients.reduce_(layout, buffer.clone(), first, scale=0.5, hold=True)
    gradients.reduce_(layout, buffer, output, scale=0.5, hold=False)
    # With 4 bits, normally distributed values have a relative error of 0.10.
    problems = _compare_sums(first + output, expected, max_error=0.12)
    reduce = partial(gradients.reduce_, layout, buffer, output, scale=1 / group.size)
    calls: dict[str, Callable[[], object]] = {
        "reduce-scatter": partial(reduce, hold=False),
        "held reduce-scatter": partial(reduce, hold=True),
        "plain reduce-scatter": partial(reduce_scatter_single, expected, buffer),
    }
    return _Benchmark(calls, problems)


# -- values --------------------------------------------------------------------------------------------------------


def _random(numel: int, device: torch.device, seed: int) -> Tensor:
    return torch.randn(numel, generator=torch.Generator(device).manual_seed(seed), dtype=DTYPE, device=device)


def _compare_weights(found: Tensor, expected: Tensor) -> list[str]:
    if torch.equal(found, expected):
        return []
    return ["the gathered weights should be bit-identical to their owners', but differ"]


def _compare_sums(found: Tensor, expected: Tensor, max_error: float) -> list[str]:
    error = float((found - expected).float().norm() / expected.float().norm())
    if error <= max_error:
        return []
    return [f"the reduced gradients have a relative error of {error:.3g}, expected at most {max_error}"]
