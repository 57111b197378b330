"""The checks of `decent-opt doctor --gpu`. Each returns what it has found, or raises if it fails.

Under torchrun every rank runs all checks on its own GPU, and rank 0 prints. Each result is printed as soon as it is
known, so the report is also useful if the driver or NCCL ends the process.
"""

from __future__ import annotations

import hashlib
import logging
import os
import pkgutil
import platform
import re
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from datetime import timedelta
from fnmatch import fnmatch
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from logging.handlers import BufferingHandler
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt import buckets
from decent_opt.algorithms import onebit
from decent_opt.cli.doctor import collective_benchmarks, sharded_runs
from decent_opt.cli.doctor.host_checks import versions
from decent_opt.collectives.allreduce import intra_node
from decent_opt.collectives.sharded.group import ShardGroup, shard_group
from decent_opt.communication import Transport, connect
from decent_opt.communication.hosts import find_hosts
from decent_opt.compression import PHILOX, Key, Layout, hadamard, lossless, make_compressor, names, philox, public_copy
from decent_opt.compression.fused import Fused
from decent_opt.compression.tiles import matrix_of, tiles_of
from decent_opt.config import DecentConfig
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE_WITH_ADAM
from decent_opt.errors import DecentError
from decent_opt.integrations.ddp import decentralize
from decent_opt.native import gpu, hadamard_gpu
from decent_opt.testing import RankFailed, run_ranks

Check = Callable[[torch.device], str]

TIMEOUT = 60.0  # seconds that a rank waits for a peer, which may be compiling kernels
STEPS = 12
CODEC_SHAPE = (4096, 4096)
_BLOCKING_ROUNDS = 4  # The remaining steps of the 1-bit sync overlap their messages with compute.
_LEARNING_RATE = 3e-3
_REPEATS = 10


class CheckFailed(Exception):
    """A check has run and found a wrong result."""


class CheckSkipped(Exception):
    """A check cannot run in this job. All ranks raise it together."""


def all_checks() -> Iterator[tuple[str, Check]]:
    """Yield the checks with their names, in the same order on every rank."""
    for name, self_test in _self_tests():
        yield f"kernels: {name}", partial(_check_kernels, self_test)
    yield "throughput: allreduce, 4 bits", _time_hadamard
    yield "throughput: onebit", _time_signs
    # These come last, because NCCL ends the process if a collective fails.
    for algorithm in ("allreduce", "onebit"):
        yield f"training: {algorithm}", partial(_check_training, algorithm)
    yield "sharding: FSDP2", partial(_check_sharding, "torch", sharded_runs.train_fsdp)
    yield "sharding: ZeRO-3", partial(_check_sharding, "deepspeed", sharded_runs.train_zero3)
    yield "collectives: inside a host", _time_inside_host
    yield "collectives: across hosts", _time_across_hosts


# -- kernels -------------------------------------------------------------------------------------------------------


def _self_tests() -> Iterator[tuple[str, Callable[[torch.device], bool]]]:
    """Yield the comparisons with torch that training itself makes before it uses a kernel."""
    for dtype in hadamard_gpu.DTYPES:
        name = str(dtype).removeprefix("torch.")
        # Compiling takes most of the time, so the other bit widths are tested with one dtype only.
        for bits in hadamard.BITS if dtype == torch.float32 else [4]:
            yield f"allreduce, {bits} bits, {name}", partial(hadamard.has_kernels, bits=bits, dtype=dtype)
        yield f"intra-node mean, {name}", partial(intra_node.has_kernels, dtype=dtype)
    yield "weight differences", lossless.has_kernels
    yield "sparse weight updates", public_copy.has_kernels
    # Each module of the 1-bit sync that has kernels defines `has_kernels(device)` or `has_<kind>_kernels(device)`.
    for package in (onebit, buckets):
        for _, name, _ in pkgutil.iter_modules(package.__path__):
            module = import_module(f"{package.__name__}.{name}")
            for attribute, function in vars(module).items():
                if fnmatch(attribute, "has_*kernels") and function.__module__ == module.__name__:
                    yield f"onebit, {name}", function
    for name in names():
        if isinstance(compressor := make_compressor(name), Fused):
            yield f"compressor {name}", partial(_has_kernels, compressor)
    yield "random numbers", philox.has_kernels


def _has_kernels(compressor: Fused, device: torch.device) -> bool:
    return compressor.kernels(Layout.of((1,)), torch.float32, device) is not None


def _check_kernels(self_test: Callable[[torch.device], bool], device: torch.device) -> str:
    if not self_test(device):
        raise CheckFailed("not usable, so training uses slower torch operations")
    return "match the reference"


# -- throughput ----------------------------------------------------------------------------------------------------


def _time_hadamard(device: torch.device) -> str:
    values = gpu.random(*CODEC_SHAPE, device)
    layout = hadamard.MessageLayout(list(tiles_of(matrix_of(values))), 4, values.dtype)
    messages = values.new_zeros(1, layout.nbytes, dtype=torch.uint8)
    encode = partial(hadamard.encode, values.view(-1), layout, messages[0], 0)
    # With 4 bits, normally distributed values have a relative error of 0.10.
    return _time_codec(values, encode, partial(hadamard.decode_mean, messages, layout), max_error=0.12)


def _time_signs(device: torch.device) -> str:
    values = gpu.random(*CODEC_SHAPE, device)
    compressor = make_compressor(DEFAULT_EXCHANGE_WITH_ADAM["compressor"])
    layout = Layout.of(CODEC_SHAPE)
    key = Key(draws=PHILOX)
    message = values.new_zeros(compressor.nbytes(layout, values.dtype), dtype=torch.uint8)
    encode = partial(compressor.encode, values.view(-1), layout, message, key)
    decode = partial(compressor.decode_add_, layout=layout, message=message, weight=1.0, key=key)
    # With these signs, normally distributed values have a relative error of 0.66.
    return _time_codec(values, encode, decode, max_error=0.75)


def _time_codec(values: Tensor, encode: Callable[[], None], decode: Callable[[Tensor], None], max_error: float) -> str:
    """Check one round trip, which also compiles the kernels, and then time both directions and a plain copy."""
    decoded = torch.zeros_like(values)
    encode()
    decode(decoded.view(-1))
    error = float((decoded - values).norm() / values.norm())
    if not error <= max_error:
        raise CheckFailed(f"the decoded values have a relative error of {error:.3g}, expected at most {max_error}")
    calls: dict[str, Callable[[], object]] = {
        "encode": encode,
        "decode": partial(decode, decoded.view(-1)),
        "copy": partial(decoded.copy_, values),
    }
    speeds = (f"{name} {values.nbytes / _seconds(call) / 1e9:.4g}" for name, call in calls.items())
    return f"{', '.join(speeds)} GB/s of float32"


def _seconds(call: Callable[[], object]) -> float:
    torch.cuda.synchronize()
    start = time.perf_counter()
    for _ in range(_REPEATS):
        call()
    torch.cuda.synchronize()
    return (time.perf_counter() - start) / _REPEATS


# -- training ------------------------------------------------------------------------------------------------------


class _Student(nn.Module):
    """A two-layer network whose forward pass returns its loss at reproducing its input."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        first, second = gpu.random(2, 32 * 64, device) / 8
        self.first = nn.Parameter(first.view(32, 64).clone())
        self.second = nn.Parameter(second.view(64, 32).clone())

    def forward(self, inputs: Tensor) -> Tensor:
        return (torch.tanh(inputs @ self.first) @ self.second - inputs).square().mean()

    def flat(self) -> Tensor:
        """Return all parameters as one vector in host memory."""
        return torch.cat([parameter.detach().flatten() for parameter in self.parameters()]).cpu()


def _batch(rank: int, step: int) -> Tensor:
    return torch.randn(128, 32, generator=torch.Generator().manual_seed(rank * (STEPS + 1) + step))


def _check_training(algorithm: str, device: torch.device) -> str:
    if dist.is_initialized():
        return _train(dist.get_rank(), algorithm, device)
    return str(run_ranks(_train, 2, "loopback", (algorithm, device), timeout=2 * TIMEOUT)[0])


def _train(rank: int, algorithm: str, device: torch.device) -> str:
    """Train one worker, and compare it with its peers and with uncompressed training on the CPU. Collective."""
    student = _Student(device)
    model = DistributedDataParallel(student) if dist.is_initialized() else student
    initial = student.flat()
    options = {"waiting_rounds": _BLOCKING_ROUNDS} if algorithm == "onebit" else {}
    config = DecentConfig.load({"algorithm": algorithm, "timeout": TIMEOUT, "report": False, **options})
    config.mark_merged()  # The user's DECENT_OPT_CONFIG must not change a check.
    base = torch.optim.AdamW(model.parameters(), lr=_LEARNING_RATE)
    # Virtual workers would otherwise share the GPU's one autograd thread, and could not wait for each other in it.
    with (
        closing(decentralize(model, base, config=config)) as optimizer,
        torch.autograd.set_multithreading_enabled(False),
    ):
        for step in range(STEPS):
            optimizer.zero_grad()
            model(_batch(rank, step).to(device)).backward()
            optimizer.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        own = student.flat()
        if algorithm == "onebit":
            optimizer.consensus_()
    final = student.flat()
    with torch.no_grad():
        loss = float(student(_batch(0, STEPS).to(device)))
    spread = float((own - final).norm() / (final - initial).norm())
    with closing(connect(timeout=TIMEOUT, cpu_only=True)) as transport:
        digests = transport.gather(_digest(final))

    start, expected = _reference_losses(len(digests))
    losses = f"loss {start:.3f} to {loss:.3f} (uncompressed on the CPU: {expected:.3f})"
    # Correct runs on CPUs miss the reference by a few percent of its progress.
    if not abs(loss - expected) <= 0.15 * (start - expected):
        raise CheckFailed(losses)
    if len(set(digests)) > 1:
        raise CheckFailed(f"the replicas should be bit-identical at the end, but differ; {losses}")
    if algorithm == "allreduce":
        return f"{losses}; replicas bit-identical"
    apart = f"replicas differ from their average by {spread:.0%} of the distance moved"
    if not spread <= 0.5:
        raise CheckFailed(apart)
    return f"{losses}; {apart}"


def _digest(values: Tensor) -> str:
    return hashlib.sha256(values.numpy().tobytes()).hexdigest()


def _reference_losses(workers: int) -> tuple[float, float]:
    """Return the loss before and after training with the workers' exact mean gradient."""
    student = _Student(torch.device("cpu"))
    optimizer = torch.optim.AdamW(student.parameters(), lr=_LEARNING_RATE)
    start = student(_batch(0, STEPS)).item()
    for step in range(STEPS):
        optimizer.zero_grad()
        student(torch.cat([_batch(rank, step) for rank in range(workers)])).backward()
        nn.utils.clip_grad_norm_(student.parameters(), 1.0)
        optimizer.step()
    return start, student(_batch(0, STEPS)).item()


# -- sharding ------------------------------------------------------------------------------------------------------


def _check_sharding(
    package: str, train: Callable[[torch.device, DecentConfig | None], sharded_runs.Run], device: torch.device
) -> str:
    """Train a model that is sharded over all ranks with and without decent-opt, and compare the runs. Collective."""
    _require_ranks(device)
    with closing(connect(timeout=TIMEOUT, cpu_only=True)) as transport:
        if not all(transport.gather(find_spec(package) is not None)):
            raise CheckSkipped(f"needs {package} on every host")
        config, layout = _sharded_config(transport)
        plain = train(device, None)
        run = train(device, config)
        digests = transport.gather(_digest(run.weights))
        has_sent = any(transport.gather(run.bytes_sent))

    if not has_sent:
        raise CheckFailed("the collectives were not replaced, so nothing was compressed")
    # A shard's owner never reads it from a cache, so a stale or damaged copy makes the ranks differ.
    if len(set(digests)) > 1 or not torch.equal(run.weights[0], plain.weights[0]):
        raise CheckFailed("the gathered weights should be bit-identical to their owners' in every pass, but differ")
    error = float((run.weights[-1] - plain.weights[-1]).norm() / (plain.weights[-1] - plain.weights[0]).norm())
    found = (
        f"{layout}; loss {run.losses[0]:.3f} to {run.losses[-1]:.3f} (plain: {plain.losses[-1]:.3f}); "
        f"weights differ from the plain run's by {error:.0%} of the distance moved"
    )
    if not error <= 0.1:  # Correct runs on CPUs differ by about one percent.
        raise CheckFailed(found)
    return found


def _require_ranks(device: torch.device) -> None:
    if not dist.is_initialized() or (device.type == "cuda" and dist.get_backend() == "gloo"):
        raise CheckSkipped("needs torchrun with two or more ranks, NCCL, and a GPU for each rank")


def _sharded_config(transport: Transport) -> tuple[DecentConfig, str]:
    """Return the options for a model that is sharded over all ranks, and a description of the hosts. Collective."""
    options = {"timeout": TIMEOUT, "report": False, "micro_batches": sharded_runs.MICRO_BATCHES}
    hosts = len(find_hosts(transport))
    layout = f"{hosts} hosts"
    if hosts == 1:  # Nothing is compressed inside a host.
        hosts = next(count for count in range(2, transport.size + 1) if transport.size % count == 0)
        options["host_size"] = transport.size // hosts
        layout = f"{hosts} emulated hosts"
    return DecentConfig.load({"algorithm": "allreduce", **options}).mark_merged(), layout


# -- collectives ---------------------------------------------------------------------------------------------------


def _time_inside_host(device: torch.device) -> str:
    group, config, layout = _connect_shards(device)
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
    group, config, layout = _connect_shards(device)
    measurement = collective_benchmarks.across_hosts(group, config, device)
    times = {name: f"{1000 * seconds:.1f}" for name, seconds in measurement.seconds.items()}
    return (
        f"{layout}; {_checked_size(measurement)}; "
        f"all-gather {times['all-gather']} ms, cached {times['cached all-gather']} "
        f"(plain: {times['plain all-gather']}); "
        f"reduce-scatter {times['reduce-scatter']} ms, held {times['held reduce-scatter']} "
        f"(plain: {times['plain reduce-scatter']})"
    )


def _connect_shards(device: torch.device) -> tuple[ShardGroup, DecentConfig, str]:
    """Return the connections that training would use over all ranks, and `_sharded_config`. Collective."""
    _require_ranks(device)
    with closing(connect(timeout=TIMEOUT, cpu_only=True)) as transport:
        config, layout = _sharded_config(transport)
    group = shard_group(None, config)
    assert group is not None  # There are several hosts, if only emulated ones.
    return group, config, layout


def _checked_size(measurement: collective_benchmarks.Measurement) -> str:
    """Describe the size that was measured, or raise if a result was wrong."""
    size = f"{measurement.parameters / 1e6:.3g}M parameters"
    if measurement.problems:
        raise CheckFailed(f"{size}: {'; '.join(measurement.problems)}")
    return size if measurement.limit is None else f"{size} (limited by {measurement.limit})"


# -- running the checks, and the report to paste into a bug report -----------------------------------------------------

_PATIENCE = 300.0  # seconds that a rank waits for the others' results, which may first run into their own timeouts
_STATUS = {True: "ok", False: "FAILED", None: "skip"}
_PRIVATE = {
    "<path>": r"(?<![\w/])/[^\s'\",]+",
    "<address>": r"\b\d{1,3}(\.\d{1,3}){3}\b|(?<![\w:])([0-9a-f]{0,4}:){2,7}[0-9a-f]{1,4}\b",
}


def run() -> bool:
    """Check the GPU of this process, and return whether all checks have passed on all ranks."""
    if not torch.cuda.is_available():
        print(f"decent-opt: doctor --gpu needs a GPU, but torch {torch.__version__} finds none.", file=sys.stderr)
        return False
    gpus = torch.cuda.device_count()
    device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")) % gpus)
    torch.cuda.set_device(device)
    if int(os.environ.get("WORLD_SIZE") or 1) == 1:
        return report(device)
    # NCCL needs a GPU for each rank.
    has_nccl = dist.is_nccl_available() and int(os.environ.get("LOCAL_WORLD_SIZE", "1")) <= gpus
    dist.init_process_group("nccl" if has_nccl else "gloo", timeout=timedelta(seconds=_PATIENCE))
    passed = report(device)
    if passed:  # After a failed collective this could wait forever.
        dist.destroy_process_group()
    return passed


def report(device: torch.device) -> bool:
    """Run all checks on a device, print their results, and return whether all have passed. Collective."""
    start = time.monotonic()
    results = []
    with closing(connect(timeout=_PATIENCE, cpu_only=True)) as transport:
        hosts = set(map(str, transport.gather(socket.gethostname())))
        devices = list(map(str, transport.gather(_describe(device))))
        _print(transport, _header(devices, len(find_hosts(transport))))
        for name, check in all_checks():
            check_start = time.monotonic()
            passed, found = _of_all_ranks(transport, _attempt(check, device))
            if passed is not None:
                results.append(passed)
            status = _STATUS[passed]
            found = _redact(found, hosts) if passed is False else found
            _print(transport, f"{status:<7}{name:<39}{time.monotonic() - check_start:5.1f} s  {found}")
        _print(transport, f"\n{sum(results)} of {len(results)} checks passed in {time.monotonic() - start:.0f} s.")
    return all(results)


def _print(transport: Transport, text: str) -> None:
    if transport.rank == 0:
        print(text, flush=True)


def _header(devices: Sequence[str], hosts: int) -> str:
    workers = "2 virtual workers in one process"
    if dist.is_initialized():
        workers = f"{len(devices)} ranks on {hosts} host{'s' * (hosts > 1)}, over {dist.get_backend()}"
    lines = [
        f"versions: {', '.join(f'{name} {release}' for name, release in versions().items())}",
        f"system:   {platform.system()} {platform.machine()}",
        *(f"device:   {count} x {name}" for name, count in Counter(devices).items()),
        f"workers:  {workers}\n",
    ]
    return "\n".join(lines)


def _describe(device: torch.device) -> str:
    found = torch.cuda.get_device_properties(device)
    return f"{found.name}, {found.total_memory / 2**30:.0f} GiB, compute capability {found.major}.{found.minor}"


def _attempt(check: Check, device: torch.device) -> tuple[bool | None, str]:
    """Run a check, and return whether it has passed (None if it was skipped) and what it has found."""
    # A kernel that fails its self-test is replaced by torch operations, and only the log says so and why.
    warnings = BufferingHandler(capacity=sys.maxsize)
    warnings.setLevel(logging.WARNING)
    gpu.logger.addHandler(warnings)
    try:
        passed, found = True, check(device)
    except CheckSkipped as reason:
        return None, str(reason)
    except CheckFailed as failure:
        passed, found = False, str(failure)
    except Exception as error:  # The remaining checks still run.
        passed, found = False, _cause(error)
    finally:
        gpu.logger.removeHandler(warnings)
    if warnings.buffer:
        return False, " ".join(record.getMessage() for record in warnings.buffer)
    return passed, found


def _cause(error: Exception) -> str:
    """Describe an exception. That of a virtual worker holds tracebacks, of which only the last lines are kept."""
    if not isinstance(error, RankFailed):
        return f"{type(error).__name__}: {error}"
    lines = (line for line in str(error).splitlines() if not line.startswith((" ", "rank ", "Traceback")))
    return " ".join(dict.fromkeys(lines))


def _of_all_ranks(transport: Transport, result: tuple[bool | None, str]) -> tuple[bool | None, str]:
    """Return rank 0's result if a check has passed on all ranks, and otherwise the failures with their ranks."""
    try:
        results = cast("list[tuple[bool | None, str]]", transport.gather(result))
    except DecentError as error:
        return False, f"{result[1]}; no result from the other ranks: {error}"
    failures: dict[str, list[str]] = {}
    for rank, (passed, found) in enumerate(results):
        if passed is False:
            failures.setdefault(found, []).append(str(rank))
    if not failures or len(results) == 1:
        return results[0]
    return False, "; ".join(f"rank {', '.join(ranks)}: {found}" for found, ranks in failures.items())


def _redact(text: str, hosts: Iterable[str]) -> str:
    """Return an error message on one line, without host names, addresses and paths."""
    for placeholder, pattern in _PRIVATE.items():
        text = re.sub(pattern, placeholder, text)
    for host in filter(None, [*hosts, os.environ.get("MASTER_ADDR")]):
        text = re.sub(rf"\b{re.escape(host.partition('.')[0])}(\.[\w-]+)*\b", "<host>", text)
    return " ".join(text.split())
