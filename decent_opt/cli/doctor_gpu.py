"""`decent-opt doctor --gpu`: run the checks of `doctor_checks.py` and print a report to paste into a bug report.

Under torchrun every rank runs all checks on its own GPU, and rank 0 prints. Each result is printed as soon as it is
known, so the report is also useful if the driver or NCCL ends the process.
"""

from __future__ import annotations

import logging
import os
import platform
import re
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import closing
from datetime import timedelta
from logging.handlers import BufferingHandler
from typing import cast

import torch
import torch.distributed as dist

from decent_opt.cli import doctor_checks
from decent_opt.cli.doctor import versions
from decent_opt.communication import Transport, connect
from decent_opt.communication.hosts import find_hosts
from decent_opt.errors import DecentError
from decent_opt.native import gpu
from decent_opt.testing import RankFailed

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
        for name, check in doctor_checks.all_checks():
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


def _attempt(check: doctor_checks.Check, device: torch.device) -> tuple[bool | None, str]:
    """Run a check, and return whether it has passed (None if it was skipped) and what it has found."""
    # A kernel that fails its self-test is replaced by torch operations, and only the log says so and why.
    warnings = BufferingHandler(capacity=sys.maxsize)
    warnings.setLevel(logging.WARNING)
    gpu.logger.addHandler(warnings)
    try:
        passed, found = True, check(device)
    except doctor_checks.CheckSkipped as reason:
        return None, str(reason)
    except doctor_checks.CheckFailed as failure:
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
