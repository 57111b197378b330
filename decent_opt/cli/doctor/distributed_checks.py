"""The checks of `decent-opt doctor --gpu` that need several ranks: training and collectives. All are collective."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple

import torch
import torch.distributed as dist

from decent_opt.allreduce.sharded.group import ShardGroup, shard_group
from decent_opt.cli.doctor import collective_benchmarks
from decent_opt.cli.doctor.outcomes import Check, CheckFailed, CheckSkipped
from decent_opt.cli.doctor.sharded_runs import fewest_parts, prepare_fsdp, train_zero3
from decent_opt.cli.doctor.training_runs import (
    MICRO_BATCHES,
    SAVED_STEP,
    MakeOptimizer,
    Run,
    Training,
    adamw,
    prepare_ddp,
    save_and_resume,
    sgd,
)
from decent_opt.communication import Transport, connect
from decent_opt.communication.hosts import find_hosts
from decent_opt.config import DecentConfig

CONNECTION = "connection: plain all-reduce"
TIMEOUT = 120.0  # seconds that a rank waits for a peer, which may be compiling kernels
_PRESET_LOSS = 0.6  # of the first loss. On 2 to 4 CPU ranks, the last one was below 0.4 of it.

Train = Callable[[torch.device, DecentConfig | None, MakeOptimizer], Run]
Prepare = Callable[[torch.device, DecentConfig | None, MakeOptimizer], Training]


class _Method(NamedTuple):
    """How to train with a method.

    Attributes:
        max_error: The largest distance from the plain run's weights, relative to the distance that those have moved.
    """

    options: dict[str, object]
    max_error: float


# With 2 to 8 ranks on CPUs, the errors of these methods reached 0.03, 0.18 and 0.14. Without any exchange, they were
# above 0.75 on some rank.
_METHODS = {
    "allreduce": _Method({"micro_batches": MICRO_BATCHES}, 0.1),
    "sparse": _Method({"micro_batches": MICRO_BATCHES, "tau": 0.5}, 0.35),
    # With the preset's own period, the error would depend on the link. `_check_preset` uses that one.
    "cpd": _Method({"period": 1}, 0.35),
}


def checks() -> Iterator[tuple[str, Check]]:
    """Yield the checks with their names, the most important first. They can be pickled."""
    yield CONNECTION, _check_connection
    for engine, prepare in (("DDP", prepare_ddp), ("FSDP2", prepare_fsdp)):
        for algorithm in _METHODS:
            yield (
                f"training: {engine}, {algorithm}",
                partial(_check_training, "torch", partial(_run, prepare), algorithm),
            )
        yield f"save and resume: {engine}, cpd", partial(_check_preset, prepare)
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
        config, layout = _config(transport, algorithm, **method.options)
        plain = train(device, None, sgd)
        run = train(device, config, sgd)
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


def _run(prepare: Prepare, device: torch.device, config: DecentConfig | None, make_optimizer: MakeOptimizer) -> Run:
    return prepare(device, config, make_optimizer).run()


def _check_preset(prepare: Prepare, device: torch.device) -> str:
    """Train with the unchanged preset of `cpd`, save to each host's own disk, and compare a resumed run."""
    with closing(connect(timeout=TIMEOUT, cpu_only=True)) as transport, tempfile.TemporaryDirectory() as own_folder:
        config, layout = _config(transport, "cpd")
        first_on_host = next(ranks[0] for ranks in find_hosts(transport) if transport.rank in ranks)
        folder = os.path.join(transport.gather(own_folder)[first_on_host], "checkpoint")
        uninterrupted, resumed = save_and_resume(partial(prepare, device, config, adamw), folder)
        expected = uninterrupted.weights[SAVED_STEP * MICRO_BATCHES :][: len(resumed.weights)]
        if not all(transport.gather(torch.equal(resumed.weights, expected))):
            raise CheckFailed("the resumed run's weights should be bit-identical to the saving run's, but differ")
        if not any(transport.gather(uninterrupted.bytes_sent)):
            raise CheckFailed("no worker has sent a message")
    first, *_, last = uninterrupted.losses
    found = f"{layout}; loss {first:.3f} to {last:.3f}"
    if not last < _PRESET_LOSS * first:
        raise CheckFailed(f"{found}, expected at most {_PRESET_LOSS * first:.3f}")
    return f"{found}; resumes bit-identically from step {SAVED_STEP}"


def _config(transport: Transport, algorithm: str, **options: object) -> tuple[DecentConfig, str]:
    """Return the options of a method, and a description of the hosts."""
    options |= {"algorithm": algorithm, "timeout": TIMEOUT, "report": False}
    hosts = len(find_hosts(transport))
    layout = f"{hosts} hosts"
    if hosts == 1 and algorithm == "cpd":  # Its workers are then the ranks, or FSDP's replicas.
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
        config, layout = _config(transport, "allreduce", micro_batches=MICRO_BATCHES)
    group = shard_group(None, config)
    assert group is not None  # There are several hosts, if only emulated ones.
    return group, config, layout


def _checked_size(measurement: collective_benchmarks.Measurement) -> str:
    """Describe the size that was measured, or raise if a result was wrong."""
    size = f"{measurement.parameters / 1e6:.3g}M parameters"
    if measurement.problems:
        raise CheckFailed(f"{size}: {'; '.join(measurement.problems)}")
    return size if measurement.limit is None else f"{size} (limited by {measurement.limit})"
