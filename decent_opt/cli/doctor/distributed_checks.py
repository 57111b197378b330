"""The checks of `decent-opt doctor --gpu` that need several ranks: training and collectives. All are collective."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple

import torch
import torch.distributed as dist

from decent_opt.cli.doctor import collective_benchmarks
from decent_opt.cli.doctor.outcomes import Check, CheckFailed, CheckSkipped
from decent_opt.cli.doctor.sharded_runs import fewest_parts, train_fsdp, train_zero3
from decent_opt.cli.doctor.training_runs import MICRO_BATCHES, MakeOptimizer, Run, adamw, sgd, train_ddp
from decent_opt.collectives.sharded.group import ShardGroup, shard_group
from decent_opt.communication import Transport, connect
from decent_opt.communication.hosts import find_hosts
from decent_opt.config import DecentConfig

CONNECTION = "connection: plain all-reduce"
TIMEOUT = 120.0  # seconds that a rank waits for a peer, which may be compiling kernels

Train = Callable[[torch.device, DecentConfig | None, MakeOptimizer], Run]


class _Method(NamedTuple):
    """How to train with a method.

    Attributes:
        max_error: The largest distance from the plain run's weights, relative to the distance that those have moved.
    """

    options: dict[str, object]
    make_optimizer: MakeOptimizer
    max_error: float


# With 2 to 8 ranks on CPUs, the errors of these methods reached 0.03, 0.18, 0.14 and 0.33. Without any exchange, they
# were above 0.75 on some rank.
_METHODS = {
    "allreduce": _Method({"micro_batches": MICRO_BATCHES}, sgd, 0.1),
    "sparse": _Method({"micro_batches": MICRO_BATCHES, "tau": 0.5}, sgd, 0.35),
    # In a ring, the error would grow with the number of ranks.
    "cpd": _Method({"period": 1}, sgd, 0.35),
    # With AdamW, the local steps are scaled.
    "onebit": _Method({}, adamw, 0.6),
}


def checks() -> Iterator[tuple[str, Check]]:
    """Yield the checks with their names, the most important first. They can be pickled."""
    yield CONNECTION, _check_connection
    for algorithm in ("allreduce", "sparse", "cpd"):
        yield f"training: DDP, {algorithm}", partial(_check_training, "torch", train_ddp, algorithm)
        yield f"training: FSDP2, {algorithm}", partial(_check_training, "torch", train_fsdp, algorithm)
    yield "training: DDP, onebit", partial(_check_training, "torch", train_ddp, "onebit")
    yield "training: ZeRO-3, allreduce", partial(_check_training, "deepspeed", train_zero3, "allreduce")
    yield "collectives: inside a host", _time_inside_host
    yield "collectives: across hosts", _time_across_hosts


def _check_connection(device: torch.device) -> str:
    """Use only torch, so that the report tells a broken setup from a fault of decent-opt."""
    count = torch.ones(1, device=device)
    dist.all_reduce(count)
    if count.item() != dist.get_world_size():
        raise CheckFailed(f"the sum of {dist.get_world_size()} ones is {count.item():g}")
    return f"{dist.get_backend()} works without decent-opt"


# -- training ------------------------------------------------------------------------------------------------------


def _check_training(package: str, train: Train, algorithm: str, device: torch.device) -> str:
    """Train with and without decent-opt, and compare the runs."""
    method = _METHODS[algorithm]
    with closing(connect(timeout=TIMEOUT, cpu_only=True)) as transport:
        if not all(transport.gather(find_spec(package) is not None)):
            raise CheckSkipped(f"needs {package} on every host")
        config, layout = _config(transport, algorithm)
        plain = train(device, None, method.make_optimizer)
        run = train(device, config, method.make_optimizer)
        digests = transport.gather(hashlib.sha256(run.weights.numpy().tobytes()).hexdigest())
        has_sent = any(transport.gather(run.bytes_sent))

    if not has_sent:
        raise CheckFailed("the collectives were not replaced, so nothing was compressed")
    if not torch.equal(run.weights[0], plain.weights[0]):
        raise CheckFailed("the first pass's weights should be bit-identical to the plain run's, but differ")
    # A shard's owner never reads it from a cache, so a stale or damaged copy makes the ranks differ.
    if config.keeps_sharding and len(set(digests)) > 1:
        raise CheckFailed("the weights should be bit-identical on all ranks in every pass, but differ")
    error = float((run.weights[-1] - plain.weights[-1]).norm() / (plain.weights[-1] - plain.weights[0]).norm())
    found = (
        f"{layout}; loss {run.losses[0]:.3f} to {run.losses[-1]:.3f} (plain: {plain.losses[-1]:.3f}); "
        f"weights differ from the plain run's by {error:.0%} of the distance moved"
    )
    if not error <= method.max_error:
        raise CheckFailed(f"{found}, expected at most {method.max_error:.0%}")
    return found


def _config(transport: Transport, algorithm: str) -> tuple[DecentConfig, str]:
    """Return the options of a method, and a description of the hosts."""
    options = {"algorithm": algorithm, "timeout": TIMEOUT, "report": False, **_METHODS[algorithm].options}
    hosts = len(find_hosts(transport))
    layout = f"{hosts} hosts"
    if DecentConfig.load(options).has_rounds:  # Local steps exchange between all replicas, wherever they are.
        layout = f"{transport.size} ranks"
    elif hosts == 1:  # Nothing is compressed inside a host.
        hosts = fewest_parts(transport.size)
        options["host_size"] = transport.size // hosts
        layout = f"{hosts} emulated hosts"
    return DecentConfig.load(options).mark_merged(), layout  # The user's DECENT_OPT_CONFIG must not change a check.


# -- collectives ---------------------------------------------------------------------------------------------------


def _time_inside_host(device: torch.device) -> str:
    group, config, layout = _connect_shards()
    if len(group.hosts) == group.size:
        raise CheckSkipped(f"needs a host with two or more ranks, got {layout} with one each")
    measurement = collective_benchmarks.inside_host(group, config, device)
    gigabytes = measurement.parameters * collective_benchmarks.DTYPE.itemsize / 1e9
    speeds = {name: f"{gigabytes / seconds:.3g}" for name, seconds in measurement.seconds.items()}
    return (
        f"{layout}; {_checked_size(measurement)}; "
        f"all-gather {speeds['all-gather']} GB/s (plain: {speeds['plain all-gather']}); "
        f"reduce-scatter {speeds['reduce-scatter']} GB/s (plain: {speeds['plain reduce-scatter']})"
    )


def _time_across_hosts(device: torch.device) -> str:
    group, config, layout = _connect_shards()
    measurement = collective_benchmarks.across_hosts(group, config, device)
    times = {name: f"{1000 * seconds:.1f}" for name, seconds in measurement.seconds.items()}
    return (
        f"{layout}; {_checked_size(measurement)}; "
        f"all-gather {times['all-gather']} ms, cached {times['cached all-gather']} "
        f"(plain: {times['plain all-gather']}); "
        f"reduce-scatter {times['reduce-scatter']} ms, held {times['held reduce-scatter']} "
        f"(plain: {times['plain reduce-scatter']})"
    )


def _connect_shards() -> tuple[ShardGroup, DecentConfig, str]:
    """Return the connections that training would use over all ranks, and `_config`. Collective."""
    with closing(connect(timeout=TIMEOUT, cpu_only=True)) as transport:
        config, layout = _config(transport, "allreduce")
    group = shard_group(None, config)
    assert group is not None  # There are several hosts, if only emulated ones.
    return group, config, layout


def _checked_size(measurement: collective_benchmarks.Measurement) -> str:
    """Describe the size that was measured, or raise if a result was wrong."""
    size = f"{measurement.parameters / 1e6:.3g}M parameters"
    if measurement.problems:
        raise CheckFailed(f"{size}: {'; '.join(measurement.problems)}")
    return size if measurement.limit is None else f"{size} (limited by {measurement.limit})"
