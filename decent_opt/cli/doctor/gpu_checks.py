"""Run the checks of `decent-opt doctor --gpu`, and print a report to paste into a bug report.

Under torchrun, every rank runs all checks, and rank 0 prints. A single process checks the kernels while it has the GPU
to itself, and then starts ranks for the other checks. Each result is printed as soon as it is known, so the report is
also useful if the driver or NCCL ends the process.
"""

from __future__ import annotations

import os
import platform
import re
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path

import torch
import torch.distributed as dist

from decent_opt.cli.doctor import distributed_checks, gpu_ranks, kernel_checks
from decent_opt.cli.doctor.host_checks import versions
from decent_opt.cli.doctor.outcomes import Check, Outcome, attempt, describe_failures
from decent_opt.communication import Transport, connect
from decent_opt.communication.hosts import find_hosts
from decent_opt.errors import DecentError

_STATUS = {True: "ok", False: "FAILED", None: "skip"}
_PRIVATE = {
    "<path>": r"(?<![\w/])/[^\s'\",]+",
    "<address>": r"\b\d{1,3}(\.\d{1,3}){3}\b|(?<![\w:])([0-9a-f]{0,4}:){2,7}[0-9a-f]{1,4}\b",
}


def all_checks() -> Iterator[tuple[str, Check]]:
    """Yield the checks with their names, in the same order on every rank."""
    yield from kernel_checks.checks()
    yield from distributed_checks.checks()  # last, because NCCL ends the process if a collective fails


def run() -> bool:
    """Check the GPU of this process, and return whether all checks have passed on all ranks."""
    if not torch.cuda.is_available():
        print(f"decent-opt: doctor --gpu needs a GPU, but torch {torch.__version__} finds none.", file=sys.stderr)
        return False
    if not dist.is_nccl_available():
        print(f"decent-opt: doctor --gpu needs NCCL, but torch {torch.__version__} lacks it.", file=sys.stderr)
        return False
    # A shell in a job may have WORLD_SIZE without being a rank.
    if "RANK" in os.environ and int(os.environ.get("WORLD_SIZE") or 1) > 1:
        gpu_ranks.join()
    passed = report(torch.device("cuda", torch.cuda.current_device()))
    if passed and dist.is_initialized():  # After a failed collective this could wait forever.
        dist.destroy_process_group()
    return passed


def report(device: torch.device) -> bool:
    """Run all checks on a device, print their results, and return whether all have passed. Collective."""
    start = time.monotonic()
    results: dict[str, bool | None] = {}
    needs_ranks = dict(distributed_checks.checks())
    with (
        closing(connect(timeout=gpu_ranks.PATIENCE, cpu_only=True)) as transport,
        closing(gpu_ranks.LocalRanks()) as local_ranks,
    ):
        hosts = set(map(str, transport.gather(socket.gethostname())))
        devices = list(map(str, transport.gather(_describe(device))))
        _print(transport, _header(devices, len(find_hosts(transport))))
        for name, check in all_checks():
            check_start = time.monotonic()
            outcome: Outcome
            if results.get(distributed_checks.CONNECTION) is False:  # Each check would wait for its timeout.
                outcome = None, "needs the connection"
            elif name in needs_ranks and not dist.is_initialized():
                outcome = local_ranks.attempt(check)
            else:
                outcome = _of_all_ranks(transport, attempt(check, device))
            passed, found = outcome
            results[name] = passed
            found = _redact(found, hosts) if passed is False else found
            _print(transport, f"{_STATUS[passed]:<7}{name:<39}{time.monotonic() - check_start:5.1f} s  {found}")
        counts = Counter(results.values())
        summary = f"{counts[True]} of {counts[True] + counts[False]} checks passed in {time.monotonic() - start:.0f} s"
        _print(transport, f"\n{summary}; {counts[None]} skipped.")
    return not counts[False]


def _print(transport: Transport, text: str) -> None:
    if transport.rank == 0:
        print(text, flush=True)


def _header(devices: Sequence[str], hosts: int) -> str:
    if dist.is_initialized():
        workers = f"{len(devices)} ranks on {hosts} host{'s' * (hosts > 1)}, over {dist.get_backend()}"
        is_shared = gpu_ranks.ranks_per_gpu() > 1
    else:
        workers = f"{gpu_ranks.LOCAL_RANKS} ranks on 1 host, over nccl, acting as 2 hosts"
        is_shared = torch.cuda.device_count() < gpu_ranks.LOCAL_RANKS
    if is_shared:
        workers += "; ranks share a GPU, so their times say nothing about a cluster"
    lines = [
        f"versions: {', '.join(f'{name} {release}' for name, release in versions().items())}",
        f"system:   {platform.system()} {platform.machine()}, NVIDIA driver {_driver_version()}",
        *(f"device:   {count} x {name}" for name, count in Counter(devices).items()),
        f"settings: {', '.join(_settings()) or 'no NCCL variables'}",
        f"workers:  {workers}\n",
    ]
    return "\n".join(lines)


def _driver_version() -> str:
    with suppress(OSError):
        return Path("/sys/module/nvidia/version").read_text("utf-8").strip()
    return "unknown"


def _settings() -> Iterator[str]:
    """Yield NCCL's variables. Only numbers are shown, because other values may name hosts or paths."""
    for name, value in sorted(os.environ.items()):
        if name.startswith(("NCCL_", "TORCH_NCCL_")):
            yield f"{name}={value if value.isdigit() else '<set>'}"


def _describe(device: torch.device) -> str:
    found = torch.cuda.get_device_properties(device)
    return f"{found.name}, {found.total_memory / 2**30:.0f} GiB, compute capability {found.major}.{found.minor}"


def _of_all_ranks(transport: Transport, result: Outcome) -> Outcome:
    """Return rank 0's result if a check has passed on all ranks, and otherwise the failures with their ranks."""
    try:
        results = transport.gather(result)
    except DecentError as error:
        return False, f"{result[1]}; no result from the other ranks: {error}"
    failures = {rank: found for rank, (passed, found) in enumerate(results) if passed is False}
    if not failures or len(results) == 1:
        return results[0]
    return False, describe_failures(failures)


def _redact(text: str, hosts: Iterable[str]) -> str:
    """Return an error message on one line, without host names, addresses and paths."""
    for placeholder, pattern in _PRIVATE.items():
        text = re.sub(pattern, placeholder, text)
    for host in filter(None, [*hosts, os.environ.get("MASTER_ADDR")]):
        text = re.sub(rf"\b{re.escape(host.partition('.')[0])}(\.[\w-]+)*\b", "<host>", text)
    return " ".join(text.split())
