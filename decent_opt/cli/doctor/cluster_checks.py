"""`decent-opt doctor` under torchrun: compare the hosts, measure the network between them, and give a verdict.

Rank 0 prints. What the hosts know by themselves comes before any measurement, because NCCL may hang in those.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import cast

import torch
import torch.distributed as dist
import typer

from decent_opt.cli.doctor import host_checks, import_checks
from decent_opt.cli.tables import rounded
from decent_opt.communication import Transport, bandwidth_test, connect, host_groups
from decent_opt.communication.bandwidth_test import (
    FAST_BITS_PER_GPU,
    UNCERTAIN_BITS_PER_GPU,
    Bandwidth,
    measure_bandwidth,
    synchronize,
    without_latency,
)
from decent_opt.communication.hosts import host_name, ranks_by_name
from decent_opt.communication.rdma import nccl_may_use_rdma
from decent_opt.errors import ConfigError
from decent_opt.launcher.comparison import CLEAR_GAIN
from decent_opt.planner.collectives import Group
from decent_opt.planner.hardware import Link
from decent_opt.topology import make_topology

# A rule of thumb: eight GPUs that share 10 Gbit/s are below it, and eight that share 25 Gbit/s are above.
SLOW_BITS_PER_GPU = 2e9
_LARGE_GAP = 3  # A rule of thumb: a collective's own overhead costs less than this factor of a link's bandwidth.
_ONE_WAIT = 120.0  # seconds that a rank waits for another, which may still be importing torch
_ALL_IN_ALL = 300.0
_MAX_NAMED = 4  # hosts in one list
_COMPARE = "`decent-opt run --compare -- COMMAND`"

# The hosts exchange only built-in types, because their versions of this package may differ.
ByHost = Mapping[str, str]


def run() -> bool:
    """Check all hosts, and return whether they can train together. Exits the process if a rank does not answer."""
    # Before connecting, which a wrong interface would prevent.
    if problems := [finding.problem for finding in host_checks.backends() + host_checks.messages() if finding.problem]:
        complain(f"{host_name()}: {' '.join(problems)}")
        return False
    with joined(_ONE_WAIT, _ALL_IN_ALL) as device:
        can_train = report(device)
    # After the last collective, because imports can take longer than the ranks wait for each other.
    findings = import_checks.check_integrations() if can_train and os.environ["LOCAL_RANK"] == "0" else []
    problems = [finding.problem for finding in findings if finding.problem]
    for problem in problems:
        complain(f"{host_name()}: {problem}")
    return can_train and not problems


def report(device: torch.device) -> bool:
    """Print the report and the verdict, and return whether the hosts can train together. Collective."""
    with closing(connect(timeout=_ONE_WAIT, cpu_only=True)) as transport:
        hosts = ranks_by_name(transport.gather(host_name()))
        has_nccl = device.type != "cpu"

        def by_host(value: str) -> ByHost:
            values = transport.gather(value)
            return {name: str(values[ranks[0]]) for name, ranks in hosts.items()}

        unused_rdma = by_host(host_checks.rdma_warning())
        sockets = by_host(host_checks.socket_advice() if has_nccl and len(hosts) > 1 else "")
        for text, names in (*_grouped(unused_rdma).items(), *_grouped(sockets).items()):
            if text:
                _print(transport, f"On {names}: {text}\n")
        _row(transport, "hosts", f"{len(hosts)}, with {transport.size} ranks over {dist.get_backend()}")
        versions = _compared(transport, hosts, host_checks.versions())
        for name, values in {**versions, **_compared(transport, hosts, host_checks.host_facts())}.items():
            _row(transport, name, _summary(values))
        missing = by_host(" ".join(finding.problem for finding in host_checks.packages() if finding.problem))
        problems = [f"On {names}: {text}" for text, names in _grouped(missing).items() if text]
        different = [name for name, values in versions.items() if len(set(values.values())) > 1]
        if "decent-opt" in different:
            problems.append("Install the same version of decent-opt on all hosts.")
        if problems:
            _print(transport, f"\nVerdict: these hosts cannot train together. {' '.join(problems)}")
        else:
            bandwidth, link_bits = _measure(transport, list(hosts.values()), device) if len(hosts) > 1 else (None, 0.0)
            text = verdict(bandwidth, has_nccl, any(unused_rdma.values()), different, link_bits)
            if bandwidth is not None:
                text += f" {planner_flags(bandwidth, link_bits, max(map(len, hosts.values())), has_nccl)}"
            _print(transport, f"\nVerdict: {text}")
        transport.gather(None)  # torchrun would end rank 0 as soon as another one fails.
    return not problems


def verdict(
    bandwidth: Bandwidth | None, has_nccl: bool, has_unused_rdma: bool, different: Sequence[str], link_bits: float = 0.0
) -> str:
    """Return what to do next.

    Args:
        bandwidth: The bandwidth between hosts, or None if there is only one.
        different: The software whose versions differ between hosts.
        link_bits: The bits per second and rank that send and receive have reached, or 0 if unknown.
    """
    if bandwidth is None:
        return "all ranks are on one host, so no network was measured. Start this command on all hosts at once."
    bits_per_gpu, is_lower_bound = bandwidth
    measured = f"{'at least ' * is_lower_bound}{_rate(bits_per_gpu)} per {'GPU' if has_nccl else 'rank'}"
    condition = f"Below {_rate(UNCERTAIN_BITS_PER_GPU)}" if has_nccl else "With gloo"
    compresses = f"{condition}, `decent-opt run` always compresses; {_COMPARE} measures the gain."
    if has_nccl and bits_per_gpu >= FAST_BITS_PER_GPU:
        text = (
            f"the network is fast ({measured}), so you do not need decent-opt. From {_rate(FAST_BITS_PER_GPU)} on, "
            "`decent-opt run` trains uncompressed unless you name a method."
        )
    elif has_nccl and has_unused_rdma:
        text = (
            f"fix RDMA first, as described at the top, and run this check again. The network gives {measured} "
            f"now, and RDMA beats any compression. If you cannot fix it, try {_COMPARE}."
        )
    elif link_bits >= max(_LARGE_GAP * bits_per_gpu, SLOW_BITS_PER_GPU) and not is_lower_bound:
        cause = "busy hosts or a wrong NCCL_SOCKET_IFNAME" if has_nccl else "busy CPUs"
        text = (
            f"the all-gather reached only {measured}, but send and receive {_rate(link_bits)}, so the limit may be "
            f"{cause} rather than the network. Repeat this check on idle hosts; {_COMPARE} measures the gain."
        )
    elif has_nccl and bits_per_gpu >= UNCERTAIN_BITS_PER_GPU:
        text = (
            f"with {measured}, the gain depends on your model and batch size. From {_rate(UNCERTAIN_BITS_PER_GPU)} to "
            f"{_rate(FAST_BITS_PER_GPU)}, `decent-opt run` times plain and compressed steps unless you name a method, "
            f"and keeps compression only for a gain of at least {CLEAR_GAIN - 1:.0%}."
        )
    elif bits_per_gpu < SLOW_BITS_PER_GPU and not is_lower_bound:
        if link_bits and not has_nccl:
            measured = f"{_rate(link_bits)} per rank"
        text = (
            f"the network is slow ({measured}), so decent-opt is likely to help. {compresses} One host alone may "
            "still beat the default method: `decent-opt plan` tells whether your job needs cpd or sparse."
        )
    else:
        text = f"with {measured}, the gain depends on your model and batch size. {compresses}"
    if different:
        text += f" The hosts differ in {', '.join(different)}; install the same versions on all."
    return text


def planner_flags(bandwidth: Bandwidth, link_bits: float, ranks_per_host: int, has_nccl: bool) -> str:
    """Return how to describe the network to the planner: by a rate that the job's backend has reached."""
    # Send and receive use gloo, and say nothing about NCCL. gloo's all-gather may not use both directions at once.
    bits, is_lower_bound = Bandwidth(link_bits) if link_bits and not has_nccl else bandwidth
    flags = f"--bandwidth {_rate(bits * ranks_per_host).replace(' ', '').lower().removesuffix('/s')}"
    if has_nccl and nccl_may_use_rdma():
        flags = f"--network rdma {flags}"
    return f"For this network, pass `{flags}`{' or more' * is_lower_bound} to `decent-opt plan`."


def _measure(transport: Transport, hosts: list[list[int]], device: torch.device) -> tuple[Bandwidth, float]:
    """Print the measurements, and return the all-gather's bandwidth and `verdict`'s `link_bits`."""

    def max_over_ranks(values: list[float]) -> list[float]:
        return [max(column) for column in zip(*transport.gather(values), strict=True)]

    own = next(ranks for ranks in hosts if transport.rank in ranks)
    world = bandwidth_test.Link(cast("dist.ProcessGroup", dist.group.WORLD), len(own))
    bandwidth = measure_bandwidth([world], device, max_over_ranks)
    size = max(map(len, hosts))
    rates = f"{_rate(bandwidth.bits_per_gpu * size)} per host, {_rate(bandwidth.bits_per_gpu)} per rank"
    _row(transport, "all-gather", f"{'at least ' * bandwidth.is_lower_bound}{rates}, over {dist.get_backend()}")
    # The remaining measurements pair ranks by their numbers.
    if all(ranks == list(range(index * size, (index + 1) * size)) for index, ranks in enumerate(hosts)):
        link = measure_link(transport, device, size)
        _row(transport, "send and receive", f"{_rate(8 * link.rate)} per host, over gloo")
        _row(transport, "latency", f"{rounded(1e3 * link.latency)} ms")
        if size > 1:
            _row(transport, "inside a host", f"{_rate(8 * link.inside)} in an all-reduce")
        return bandwidth, 8 * link.rate / size
    for name in ("send and receive", "latency"):
        _row(transport, name, "not measured, because it needs the same number of consecutive ranks on each host")
    return bandwidth, 0.0


def _compared(transport: Transport, hosts: Mapping[str, list[int]], own: Mapping[str, str]) -> dict[str, ByHost]:
    """Return each host's value of everything that any host has."""
    gathered = transport.gather(own)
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


# -- connecting and measuring, which the probe shares ------------------------------------------------------------------

SMALLEST, LARGEST = 2**14, 2**26  # message sizes in bytes
LONG_ENOUGH = 1.0  # seconds that an exchange must take for a reliable bandwidth
SHORT_MESSAGES = 20
_ADVICE = (
    "Open all TCP ports between the hosts, and name the interface that connects them in GLOO_SOCKET_IFNAME and "
    "NCCL_SOCKET_IFNAME."
)


@contextmanager
def joined(one_wait: float, all_in_all: float) -> Iterator[torch.device]:
    """Run the block in a new process group, with this rank's device. If a rank does not answer, say so and exit.

    Args:
        one_wait: The seconds that a rank waits for another.
        all_in_all: The seconds until the process exits, because some of NCCL's waits ignore timeouts.

    Raises:
        ConfigError: If there is only one rank, or torchrun did not start it.
    """
    deadline = threading.Timer(all_in_all, _give_up, [f"the measurement timed out after {all_in_all:g} s"])
    deadline.daemon = True
    deadline.start()
    try:
        yield _join(one_wait)
        dist.destroy_process_group()
    except ConfigError:
        raise
    except RuntimeError as error:  # raised by torch.distributed and the transport when a peer is missing
        _give_up(f"not all workers responded: {str(error).strip().partition(chr(10))[0]}")
    finally:
        deadline.cancel()


def measure_link(transport: Transport, device: torch.device, ranks: int) -> Link:
    """Measure the network. This is a collective, and all ranks get the slowest rank's times.

    Args:
        ranks: The number of consecutive ranks per host. They all send at once, to their counterparts on other hosts.
    """
    everyone = Group(transport.size // ranks, ranks)
    host, place = divmod(transport.rank, ranks)
    peers = make_topology("auto", everyone.hosts).peers(host, 0)
    senders, receivers = ([peer * ranks + place for peer in side] for side in (peers.receive, peers.send))

    def exchange(nbytes: int) -> Callable[[], None]:
        """Return a function that exchanges messages with all neighbors at once, as a round does."""
        outgoing = torch.zeros(nbytes, dtype=torch.uint8)  # rounds send from host memory
        incoming = {peer: torch.zeros_like(outgoing) for peer in senders}

        def run() -> None:
            transport.post(dict.fromkeys(receivers, outgoing), incoming, round=-1).wait()

        return run

    def timed(run: Callable[[], object], times: int = 1) -> float:
        """Return the seconds per call in the faster of two trials, since the first may have to connect."""
        tries = []
        for _ in range(2):
            transport.gather(None)  # a barrier
            began = time.perf_counter()
            for _ in range(times):
                run()
            synchronize(device)
            slowest = max(transport.gather(time.perf_counter() - began))
            tries.append(slowest / times)
        return min(tries)

    # A rank sends a message only after receiving its neighbors' previous ones, so each exchange takes one latency.
    latency = timed(exchange(8), SHORT_MESSAGES)
    nbytes = SMALLEST
    while (seconds := timed(exchange(nbytes))) < LONG_ENOUGH and nbytes < LARGEST:
        nbytes *= 4
    rate = ranks * len(receivers) * nbytes / without_latency(seconds, latency)

    numbers = torch.zeros(nbytes // 4, device=device)
    seconds = timed(lambda: dist.all_reduce(numbers))
    # Any all-reduce takes a round trip. gloo's latency says nothing about NCCL's if that uses RDMA.
    round_trip = 0.0 if device.type != "cpu" and nccl_may_use_rdma() else 2 * latency
    all_reduce_rate = everyone.ring_share * nbytes / without_latency(seconds, round_trip)
    inside = math.inf
    if ranks > 1:
        own = host_groups(ranks).intra_node
        inside = Group(1, ranks).ring_share * nbytes / timed(lambda: dist.all_reduce(numbers, group=own))

    return Link(rate, latency, all_reduce_rate, inside, trees=device.type != "cpu")


def complain(sentence: str) -> None:
    """Print an error to stderr in the format of the other commands."""
    typer.echo(f"decent-opt: {sentence}", err=True)


def _join(seconds: float) -> torch.device:
    """Initialize the process group under torchrun, with NCCL if every rank has a GPU and with gloo otherwise."""
    size = os.environ.get("WORLD_SIZE", "1")
    by_torchrun = {"RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys()
    if size == "1" or not by_torchrun:
        raise ConfigError(
            f"this command must be started by torchrun with at least 2 workers, got {size}; "
            "launch it like the training job, with `-m` and the module's name in place of the script"
        )
    place, on_this_machine = int(os.environ["LOCAL_RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
    limit = timedelta(seconds=seconds)
    if dist.is_nccl_available() and torch.cuda.device_count() >= on_this_machine:
        torch.cuda.set_device(place)
        dist.init_process_group("nccl", timeout=limit)
        return torch.device("cuda", place)
    dist.init_process_group("gloo", timeout=limit)
    return torch.device("cpu")


def _give_up(reason: str) -> None:
    complain(f"{reason.rstrip('.')}. {_ADVICE}")
    os._exit(1)  # On a normal exit, NCCL would wait for the other ranks again.
