"""The wording of the run report's description and summary. `report.py` decides when they are printed."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby

from decent_opt.config.presets import CPD_PRESETS
from decent_opt.monitoring.costs import Costs
from decent_opt.monitoring.description import Method, Network
from decent_opt.monitoring.host_traffic import HostBytes
from decent_opt.monitoring.measurement import Measurement, Summary
from decent_opt.monitoring.pace import HostTime, pacesetters

_NAMED_HOSTS = 4  # in one list
_NOTABLE_HOST_SHARE = 0.1  # of the time, from which the summary mentions the collectives inside the host
# These methods send the whole message to several workers, so their traffic is a multiple of its size.
_RECIPIENTS = {**dict.fromkeys(("pd", *CPD_PRESETS, "cpd-paper"), "each neighbor"), "blocks": "each other worker"}


def describe_run(method: Method, network: Network, is_sharded: bool, emulates_hosts: bool = False) -> str:
    """Return who communicates, and how large the messages are."""
    workers = f"{network.workers} workers"
    if network.ranks_per_worker > 1:
        workers += f" of {network.ranks_per_worker} ranks"
    size = "message size adapts to the network"
    if method.bits is not None:
        bits = f"{method.bits:.2g}" if method.bits < 10 else f"{method.bits:.0f}"
        size = f"about {bits} bit{'' if bits == '1' else 's'} per parameter and step"
    if method.is_lossless:
        size = "gradients are not quantized"
    elif method.adapts:
        size = f"gradients take {(method.bits or 0) * method.slices:g} bits, and their share per step adapts"
    elif method.slices > 1 and method.bits is not None:
        size = f"a step sends 1/{method.slices} of each gradient at {method.bits * method.slices:g} bits"
        size += "" if is_sharded else ", and a low-rank part of the rest"
    elif is_sharded:
        size = f"gradients take {method.bits:g} bits"
    if method.bits is not None and network.workers > 2 and method.algorithm in _RECIPIENTS:
        size += f", sent to {_RECIPIENTS[method.algorithm]}"
    if method.weight_share < 1:
        size += f", and {100 * method.weight_share:g}% of the weights move per step"
    elif method.has_weights:
        size += ", and weights are sent losslessly when they change"
    hosts = (
        f"{network.workers} hosts, emulated on one machine" if emulates_hosts else format_count(network.hosts, "host")
    )
    return f"{'shards' if is_sharded else workers} on {hosts}; {size}"


def describe_bytes(costs: Costs, network: Network, baseline: str, is_lower_bound: bool, only_weights: bool) -> str:
    """Return the bytes that were sent, beside those that `baseline` would send.

    Args:
        is_lower_bound: Whether the baseline would send more than was counted for it.
        only_weights: Whether the bytes include no gradients.
    """
    sent = format_bytes(costs.sent_bytes) + (" of weights" if only_weights else "")
    verb = "sends at least" if is_lower_bound else "sends"
    return f"sent {sent} where {baseline} {verb} {format_bytes(costs.plain_bytes)}, per {_sender(network)}"


def describe_host_bytes(sent: HostBytes | None) -> str:
    """Return what the host has sent in total, or that this is unknown."""
    if sent is None:
        return "only decent-opt's own messages are counted"
    return (
        f"this host sent {format_bytes(sent.total)} on {sent.interface}, "
        f"about {format_bytes(sent.own)} of it through decent-opt"
    )


def describe_times(measurement: Measurement, summary: Summary) -> list[str]:
    """Return the lines on the step time, the waits and their cause, as far as they are known."""
    if summary.step_seconds is None:
        return []
    lines = [f"{format_seconds(summary.step_seconds)} per step"]
    if summary.wait_share is None:
        return lines
    slow = pacesetters(summary.hosts, summary.step_seconds)
    is_network = summary.hosts and not slow and not measurement.seems_mostly_foreign
    awaited = "the network" if is_network else "decent-opt's messages"
    lines[-1] += f"; waited for {awaited} {summary.wait_share:.0%} of the time"
    if slow:
        lines.append(f"{format_hosts(slow)} {'sets' if len(slow) == 1 else 'set'} the pace")
        lines.append(describe_compute(summary.hosts))
    elif is_network and summary.bits_per_second and measurement.network.hosts > 1:
        rate = f"{format_rate(summary.bits_per_second)} per {_sender(measurement.network)}"
        if summary.host_bits_per_second is not None:
            rate += f" ({format_rate(summary.host_bits_per_second)} per host)"
        lines.append(f"messages moved at {rate}, including their latency")
    if summary.host_share is not None and summary.host_share >= _NOTABLE_HOST_SHARE:
        lines.append(f"collectives inside the host ran {summary.host_share:.0%} of the time")
    if not measurement.is_steady:
        lines.append("these first steps block; later ones overlap communication with compute")
    return lines


def describe_compute(hosts: Sequence[HostTime]) -> str:
    """Return the compute times of the slowest hosts and of the fastest one."""
    times = [f"{format_seconds(host.seconds)} on {format_hosts([host])}" for host in hosts]
    if len(times) > _NAMED_HOSTS + 1:
        times[_NAMED_HOSTS - 1 : -1] = [f"{len(times) - _NAMED_HOSTS} more in between"]
    return f"compute per step: {'; '.join(times)}"


def describe_job(measurement: Measurement, summary: Summary) -> list[str]:
    """Return the lines on the start, the averages, the saves and the learning rate, as far as they are known."""
    lines = []
    if summary.start_seconds is not None:
        lines.append(f"the first step ended {format_duration(summary.start_seconds)} after the process started")
    if summary.averages:
        cost = f"{format_bytes(summary.average_bytes)} and {format_duration(summary.average_seconds)}"
        lines.append(f"{format_count(summary.averages, 'average')} of the replicas took {cost}")
    if summary.saves:
        lines.append(describe_saves(summary.saves, summary.save_seconds))
    total, steps = measurement.step_factors
    if steps:
        lines.append(f"local steps used {total / steps:.2f} times your learning rate on average")
    return lines


def describe_saves(count: int, seconds: float) -> str:
    """Return the number of checkpoints and their total time."""
    return f"saving {format_count(count, 'checkpoint')} took {format_duration(seconds)}"


def format_hosts(hosts: Sequence[HostTime]) -> str:
    """Return the first few hosts' names with their ranks."""
    names = ", ".join(f"{host.name} [{format_ranks(host.ranks)}]" for host in hosts[:_NAMED_HOSTS])
    return f"{names} and {len(hosts) - _NAMED_HOSTS} more" if len(hosts) > _NAMED_HOSTS else names


def format_ranks(ranks: Iterable[int]) -> str:
    """Return "rank 3" or "ranks 0-7, 9"."""
    ordered = sorted(ranks)
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(ordered), lambda item: item[1] - item[0])]
    spans = ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
    return f"ranks {spans}" if len(ordered) > 1 else f"rank {spans}"


def format_count(count: int, noun: str) -> str:
    """Return the count and the noun, in the plural unless the count is 1."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_bytes(nbytes: int) -> str:
    """Return a size with three digits and a decimal unit."""
    value = nbytes / 1e3
    for unit in ("kB", "MB", "GB", "TB"):
        if value < 999.5:
            return f"{value:.3g} {unit}"
        value /= 1e3
    return f"{value:.3g} PB"


def format_rate(bits_per_second: float) -> str:
    """Return a bandwidth with three digits and a decimal unit."""
    value = bits_per_second / 1e3
    for unit in ("kbit/s", "Mbit/s", "Gbit/s"):
        if value < 999.5:
            return f"{value:.3g} {unit}"
        value /= 1e3
    return f"{value:.3g} Tbit/s"


def format_seconds(seconds: float) -> str:
    """Return a duration with at least three digits."""
    if seconds < 0.9995:
        return f"{1000 * seconds:.3g} ms"
    return f"{seconds:.3g} s" if seconds < 100 else f"{seconds:.0f} s"


def format_duration(seconds: float) -> str:
    """Return a duration that may be long, in minutes from two minutes on."""
    return format_seconds(seconds) if seconds < 120 else f"{seconds / 60:.1f} min"


def _sender(network: Network) -> str:
    return "host" if network.turns > 1 else "rank"
