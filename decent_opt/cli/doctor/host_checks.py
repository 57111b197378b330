"""The checks of `decent-opt doctor`: what is installed and what works on this machine.

Versions come from the installed metadata, and `import_checks.py` imports the frameworks. The live checks start two real
workers that average one number.
"""

from __future__ import annotations

import os
import platform
import re
import socket
from collections import Counter
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import torch
import torch.distributed as dist

from decent_opt._version import __version__
from decent_opt.cli.tables import rounded
from decent_opt.collectives.memory import available_host_bytes
from decent_opt.communication import connect
from decent_opt.communication.network_interface import (
    NCCL_VARIABLE,
    VARIABLE,
    gloo_interface,
    interface_speeds,
    interface_towards,
    nccl_interfaces,
    own_address,
)
from decent_opt.communication.rdma import nccl_may_use_rdma, nccl_setting, rdma_obstacles, rdma_ports
from decent_opt.native import build
from decent_opt.testing import run_ranks

_MBIT_FOR_SOCKET_THREADS = 25_000
# Distribution -> the oldest version that this package is tested with, as in pyproject.toml.
REQUIRED: dict[str, tuple[int, ...]] = {
    "torch": (2, 8),
    "numpy": (1, 26),
    "networkx": (3, 0),
    "pydantic": (2, 7),
}
OTHER_FRAMEWORKS = ("megatron-core", "trl", "peft")  # supported without a module of their own
CACHE_SHARE = 0.5  # of the available host memory, which is the default of `cache_gb`
_CACHE_BYTES = 4  # per parameter and host, for the weights and the held gradients in bf16
# NVIDIA's images and torch's nightly builds install Triton as pytorch-triton.
_OPTIONAL = ("triton", "pytorch-triton", "transformers", "accelerate", "deepspeed", "horovod", *OTHER_FRAMEWORKS)


@dataclass(frozen=True)
class Finding:
    """One row of the report. `problem` is an error message if a requirement is not met."""

    name: str
    value: str
    problem: str | None = None


def installed_version(distribution: str) -> str | None:
    """Return the version of an installed distribution, or None."""
    try:
        return version(distribution)
    except PackageNotFoundError:
        return None


def packages() -> list[Finding]:
    """Return the versions of this package, of Python and of the required packages."""
    findings = [Finding("decent-opt", __version__), Finding("python", platform.python_version())]
    for name, lowest in REQUIRED.items():
        found = installed_version(name)
        problem = None
        if found is None:
            problem = f"{name} is not installed. Run `pip install {name}`."
        elif release_of(found) < lowest:
            wanted = ".".join(map(str, lowest))
            problem = f"{name} must be version {wanted} or newer, got {found}. Run `pip install -U {name}`."
        findings.append(Finding(name, found or "not installed", problem))
    return findings


def optional_packages() -> list[Finding]:
    """Return the versions of the optional packages that are installed."""
    return [Finding(name, found) for name in _OPTIONAL if (found := installed_version(name))]


def versions() -> dict[str, str]:
    """Return the versions of the installed software that all hosts should share."""
    found = {"decent-opt": __version__, "Python": platform.python_version(), "torch": str(torch.__version__)}
    if torch.version.hip:
        found["ROCm"] = torch.version.hip
    elif torch.version.cuda:
        found["CUDA"] = torch.version.cuda
    if torch.cuda.is_available() and dist.is_nccl_available():
        found["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    return found | {finding.name: finding.value for finding in optional_packages()}


def host_facts() -> dict[str, str]:
    """Describe the hardware of this host, as a rank of a job sees it."""
    return {
        "GPUs": ", ".join(f"{count} x {name}" for name, count in Counter(_gpus()).items()) or "none",
        "interface": _interface_in_job(),
        "RDMA": rdma().value,
        "host memory": host_memory().value,
    }


def host_memory() -> Finding:
    """Report the host memory that the cache of a sharded model may take by default."""
    available = available_host_bytes()
    budget = CACHE_SHARE * available
    return Finding(
        "host memory",
        f"{rounded(available / 1e9)} GB available; the cache may take {rounded(budget / 1e9)} GB, enough to shard "
        f"{rounded(budget / _CACHE_BYTES / 1e9)}B parameters",
    )


def rdma() -> Finding:
    """List the RDMA adapters. Having none is not an error."""
    return Finding("RDMA", ", ".join(map(str, rdma_ports())) or "no adapter")


def rdma_warning() -> str:
    """Return a warning if this host has an RDMA adapter that NCCL would not use, and otherwise ""."""
    obstacles = "".join(f"\n  * {text}" for text in rdma_obstacles())
    return obstacles and f"NCCL would not use the RDMA adapter, which would beat any compression.{obstacles}"


def socket_advice() -> str:
    """Return advice if NCCL would drive a fast interface of this host with its default sockets, and otherwise ""."""
    speeds = interface_speeds()
    mbit = max(speeds.get(name, 0) for name in nccl_interfaces() or [gloo_interface() or ""])
    if mbit < _MBIT_FOR_SOCKET_THREADS or nccl_may_use_rdma() or nccl_setting("NCCL_SOCKET_NTHREADS", Path("/"))[0]:
        return ""
    return (
        f"NCCL's default sockets may not fill {mbit / 1000:g} Gbit/s. Set NCCL_SOCKET_NTHREADS=4 and "
        "NCCL_NSOCKS_PERTHREAD=4 on all hosts, and run this check again."
    )


def compiled_code() -> Finding:
    """Report whether the C kernels are available. Without them, training on a CPU works but is slower."""
    try:
        build.load()
    except build.Unavailable as reason:
        return Finding("C kernels", f"no, so compression and mixing take more CPU time: {reason}")
    return Finding("C kernels", "yes")


def devices() -> list[Finding]:
    """List the CUDA devices. Having none is not an error."""
    findings = [Finding(f"cuda:{index}", gpu) for index, gpu in enumerate(_gpus())]
    return findings or [Finding("cuda", "no device, training runs on the CPU")]


def backends() -> list[Finding]:
    """List the torch.distributed backends in this build of torch. Either gloo or nccl is required."""
    problem = None
    there: dict[str, bool] = {}
    if not dist.is_available():
        problem = "this build of torch has no torch.distributed, so only one process can train. Install another build."
    else:
        there = {
            "gloo": dist.is_gloo_available(),
            "nccl": dist.is_nccl_available(),
            "mpi": dist.is_mpi_available(),
        }
        if not (there["gloo"] or there["nccl"]):
            problem = "torch.distributed has neither gloo nor nccl. Install a build of torch with one of them."
    findings = [Finding("torch.distributed", "missing" if problem else "available", problem)]
    return findings + [Finding(name, "yes" if yes else "not in this build") for name, yes in there.items()]


def messages() -> list[Finding]:
    """Report the transport and the network interface that messages between workers would use."""
    path = "over NCCL; those of cpd through host memory, over gloo" if torch.cuda.is_available() else "over gloo"
    named = os.environ.get(VARIABLE)
    there = [name for _, name in socket.if_nameindex()]
    problem = None
    if named is not None:
        interface = f"{named}, set by {VARIABLE}"
        # Gloo also accepts a comma-separated list.
        if unknown := [name for name in named.split(",") if name not in there]:
            problem = f"{VARIABLE} must name interfaces of this host ({', '.join(there)}), got {unknown[0]!r}."
    elif selected := nccl_interfaces():
        interface = f"{' or '.join(selected)}, selected by {NCCL_VARIABLE}"
    elif not (address := own_address()).is_loopback:
        interface = f"the one with {address}, which the host name resolves to"
    else:
        others = interface_towards("0.0.0.0")
        interface = f"loopback (single host only); for several hosts, set {VARIABLE}" + (f"={others}" if others else "")
    return [Finding("messages", path), Finding("network interface", interface, problem)]


def deepspeed_warning() -> str:
    """Return a warning if the installed DeepSpeed may have bugs that corrupt training, and otherwise ""."""
    found = installed_version("deepspeed")
    if found is None or release_of(found) != (0, 18):
        return ""
    return (
        f"Warning: DeepSpeed {found} may train incorrectly in stage 0 with bf16 and in stage 3 on CPUs, also without "
        "decent-opt. Use 0.19.8 or later for these."
    )


def live_check(backend: str) -> Finding:
    """Average 0 and 1 between two workers over a backend, and report a problem unless both get 0.5."""
    name = f"2 workers, {backend}"
    try:
        means = run_ranks(average_of_ranks, 2, backend=backend, timeout=60.0)
    except Exception as error:  # any failure is reported, and the remaining checks still run
        problem = f"averaging over {backend} between 2 workers failed: {_cause(error)}"
        return Finding(name, "failed", problem)
    if means != [0.5, 0.5]:
        return Finding(name, "wrong", f"averaging 0 and 1 over {backend} gave {means}, expected [0.5, 0.5]")
    return Finding(name, "averaged 0 and 1 to 0.5")


def average_of_ranks(rank: int) -> float:
    """Return the mean of all workers' ranks. It is defined at module level so that it can be pickled."""
    transport = connect(timeout=30.0)
    try:
        number = torch.tensor([float(rank)])
        transport.average_([number])
    finally:
        transport.close()
    return number.item()


def _gpus() -> list[str]:
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    found = map(torch.cuda.get_device_properties, range(count))
    return [f"{properties.name}, {properties.total_memory / 2**30:.0f} GiB" for properties in found]


def _interface_in_job() -> str:
    """Name the interfaces of gloo and of NCCL's sockets, and a faster one if there is any."""
    speeds = interface_speeds()
    name = gloo_interface() or "unknown"
    text = f"{name} ({speeds[name] / 1000:g} Gbit/s) for gloo" if name in speeds else f"{name} for gloo"
    if "nccl" in dist.get_backend():
        text += f", {' or '.join(nccl_interfaces()) or 'its own choice'} for NCCL's sockets"
    if name in speeds and speeds[fastest := max(speeds, key=speeds.__getitem__)] > speeds[name]:
        text += f"; if {fastest} ({speeds[fastest] / 1000:g} Gbit/s) reaches the other hosts, set {NCCL_VARIABLE}"
        text += f" and {VARIABLE} to it"
    return text


def _cause(error: Exception) -> str:
    """Summarize an exception in one line, skipping the traceback that a failed rank's error contains."""
    lines = str(error).splitlines()
    told = (line for line in lines if line and not line.startswith((" ", "rank ", "Traceback")))
    return next(told, type(error).__name__)


def release_of(text: str) -> tuple[int, ...]:
    """Return a version's major and minor numbers, such as (2, 13) for "2.13.0+cpu"."""
    return tuple(map(int, re.findall(r"\d+", text.partition("+")[0])[:2]))
