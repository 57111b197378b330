"""`decent-opt doctor` under torchrun: compare the hosts, measure the network between them, and give a verdict.

Rank 0 prints. What the hosts know by themselves comes before any measurement, because NCCL may hang in those.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import cast

import torch
import torch.distributed as dist

from decent_opt.cli import doctor, doctor_network
from decent_opt.cli.tables import rounded
from decent_opt.communication import Transport, connect
from decent_opt.communication.bandwidth_test import FAST_BITS_PER_GPU, Link, measure_bits_per_gpu
from decent_opt.communication.hosts import host_name, ranks_by_name

# A rule of thumb: eight GPUs that share 10 Gbit/s are below it, and eight that share 25 Gbit/s are above.
SLOW_BITS_PER_GPU = 2e9
_ONE_WAIT = 120.0  # seconds that a rank waits for another, which may still be importing torch
_ALL_IN_ALL = 300.0
_MAX_NAMED = 4  # hosts in one list
_COMPARE = "`decent-opt run --compare -- COMMAND`"

# The hosts exchange only built-in types, because their versions of this package may differ.
ByHost = Mapping[str, str]


def run() -> bool:
    """Check all hosts, and return whether they can train together. Exits the process if a rank does not answer."""
    # Before connecting, which a wrong interface would prevent.
    if problems := [finding.problem for finding in doctor.backends() + doctor.messages() if finding.problem]:
        doctor_network.complain(f"{host_name()}: {' '.join(problems)}")
        return False
    with doctor_network.joined(_ONE_WAIT, _ALL_IN_ALL) as device:
        return report(device)


def report(device: torch.device) -> bool:
    """Print the report and the verdict, and return whether the hosts can train together. Collective."""
    with closing(connect(timeout=_ONE_WAIT, cpu_only=True)) as transport:
        hosts = ranks_by_name(cast("list[str]", transport.gather(host_name())))
        has_nccl = device.type != "cpu"

        def by_host(value: str) -> ByHost:
            values = transport.gather(value)
            return {name: str(values[ranks[0]]) for name, ranks in hosts.items()}

        unused_rdma = by_host(doctor.rdma_warning())
        for text, names in _grouped(unused_rdma).items():
            if text:
                _print(transport, f"On {names}: {text}\n")
        _row(transport, "hosts", f"{len(hosts)}, with {transport.size} ranks over {dist.get_backend()}")
        versions = _compared(transport, hosts, doctor.versions())
        for name, values in {**versions, **_compared(transport, hosts, doctor.host_facts())}.items():
            _row(transport, name, _summary(values))
        missing = by_host(" ".join(finding.problem for finding in doctor.packages() if finding.problem))
        problems = [f"On {names}: {text}" for text, names in _grouped(missing).items() if text]
        different = [name for name, values in versions.items() if len(set(values.values())) > 1]
        if "decent-opt" in different:
            problems.append("Install the same version of decent-opt on all hosts.")
        if problems:
            _print(transport, f"\nVerdict: these hosts cannot train together. {' '.join(problems)}")
        else:
            bits = _measure(transport, list(hosts.values()), device) if len(hosts) > 1 else None
            _print(transport, f"\nVerdict: {verdict(bits, has_nccl, any(unused_rdma.values()), different)}")
        transport.gather(None)  # torchrun would end rank 0 as soon as another one fails.
    return not problems


def verdict(bits_per_gpu: float | None, has_nccl: bool, has_unused_rdma: bool, different: Sequence[str]) -> str:
    """Return what to do next.

    Args:
        bits_per_gpu: The bandwidth between hosts, or None if there is only one.
        different: The software whose versions differ between hosts.
    """
    if bits_per_gpu is None:
        return "all ranks are on one host, so no network was measured. Start this command on all hosts at once."
    measured = f"{_rate(bits_per_gpu)} per {'GPU' if has_nccl else 'rank'}"
    if has_nccl and bits_per_gpu >= FAST_BITS_PER_GPU:
        text = (
            f"the network is fast ({measured}), so you do not need decent-opt. From {_rate(FAST_BITS_PER_GPU)} on, "
            "`decent-opt run` trains uncompressed unless you name a method."
        )
    elif has_nccl and has_unused_rdma:
        text = (
            f"fix RDMA first, as described at the top, and run this check again. The network gives only {measured} "
            f"now, and RDMA beats any compression. If you cannot fix it, try {_COMPARE}."
        )
    elif bits_per_gpu < SLOW_BITS_PER_GPU:
        text = f"the network is slow ({measured}), so decent-opt is likely to help. {_COMPARE} measures by how much."
    else:
        text = f"at {measured}, the gain depends on your model and batch size. Measure it with {_COMPARE}."
    if different:
        text += f" The hosts differ in {', '.join(different)}; install the same versions on all."
    return text


def _measure(transport: Transport, hosts: list[list[int]], device: torch.device) -> float:
    """Print the measurements between hosts, and return the bits per second and GPU."""

    def max_over_ranks(values: list[float]) -> list[float]:
        return [max(column) for column in zip(*cast("list[list[float]]", transport.gather(values)), strict=True)]

    own = next(ranks for ranks in hosts if transport.rank in ranks)
    world = Link(cast("dist.ProcessGroup", dist.group.WORLD), len(own))
    bits = cast("float", measure_bits_per_gpu([world], device, max_over_ranks))
    size = max(map(len, hosts))
    _row(transport, "all-gather", f"{_rate(bits * size)} per host, {_rate(bits)} per rank, over {dist.get_backend()}")
    # The remaining measurements pair ranks by their numbers.
    if all(ranks == list(range(index * size, (index + 1) * size)) for index, ranks in enumerate(hosts)):
        link = doctor_network.measure_link(transport, device, size)
        _row(transport, "send and receive", f"{_rate(8 * link.rate)} per host, over gloo")
        _row(transport, "latency", f"{rounded(1e3 * link.latency)} ms")
        if size > 1:
            _row(transport, "inside a host", f"{_rate(8 * link.inside)} in an all-reduce")
    return bits


def _compared(transport: Transport, hosts: Mapping[str, list[int]], own: Mapping[str, str]) -> dict[str, ByHost]:
    """Return each host's value of everything that any host has."""
    gathered = cast("list[Mapping[str, str]]", transport.gather(own))
    names = dict.fromkeys(name for values in gathered for name in values)
    return {name: {host: gathered[ranks[0]].get(name, "none") for host, ranks in hosts.items()} for name in names}


def _summary(values: ByHost) -> str:
    """Return the value that all hosts share, or one line for each value with its hosts."""
    groups = _grouped(values)
    if len(groups) == 1:
        return next(iter(groups))
    return "\n".join(f"{names}: {value}" for value, names in groups.items())


def _grouped(values: ByHost) -> dict[str, str]:
    """Map each value to the names of the hosts that have it."""
    groups: dict[str, list[str]] = {}
    for host, value in values.items():
        groups.setdefault(value, []).append(host)
    return {
        value: ", ".join(hosts[:_MAX_NAMED]) + (f" and {len(hosts) - _MAX_NAMED} more" * (len(hosts) > _MAX_NAMED))
        for value, hosts in groups.items()
    }


def _rate(bits: float) -> str:
    return f"{rounded(bits / 1e9, 3)} Gbit/s" if bits >= 1e9 else f"{rounded(bits / 1e6, 3)} Mbit/s"


def _row(transport: Transport, name: str, text: str) -> None:
    _print(transport, f"{name:<18}" + text.replace("\n", "\n" + 18 * " "))


def _print(transport: Transport, text: str) -> None:
    if transport.rank == 0:
        print(text, flush=True)
