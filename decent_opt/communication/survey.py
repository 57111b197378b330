"""Collect what the run's report needs to know about the workers: their hosts, their latency, and who prints."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from decent_opt.communication.distributed import DistributedTransport
from decent_opt.communication.hosts import host_name
from decent_opt.communication.loopback import LoopbackTransport
from decent_opt.communication.network_interface import counted_interfaces
from decent_opt.communication.transport import Transport, send_and_receive
from decent_opt.communication.watchdog import with_store_timeout
from decent_opt.monitoring.description import Network
from decent_opt.monitoring.pace import HostTime

_MIN_LATENCY = 1e-3  # seconds; waking threads takes about this long on any network
_ATTEMPTS = 3  # to measure the latency; in the first, some rank may be late
_LOCAL_SIZES = ("LOCAL_WORLD_SIZE", "LOCAL_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE")  # torchrun, deepspeed, mpirun
_awaiting_store = threading.Lock()  # so that a lost store delays only one step


def survey(transport: Transport, intra_node: Transport | None) -> Network:
    """Describe the workers. This is a collective call."""
    if transport.size == 1 or isinstance(transport, LoopbackTransport):
        return Network(transport.size, hosts=1)
    seconds = []
    for _ in range(_ATTEMPTS):
        began = time.perf_counter()
        identities = transport.gather(_network_identity())
        seconds.append(time.perf_counter() - began)
    # Our gather takes one round trip, and Horovod's a step per peer. An exchange takes one.
    round_trip = min(seconds) / (1 if isinstance(transport, DistributedTransport) else transport.size - 1)
    latency = max(_MIN_LATENCY, round_trip) * min(2, transport.size - 1)
    network = replace(one_worker_per_host(transport, intra_node), hosts=len(set(identities)), latency=latency)
    if network.hosts > 1:
        network = _with_own_host(network, local_workers=identities.count(_network_identity()))
    if not isinstance(transport, DistributedTransport) or 0 not in transport.in_world:  # Only rank 0 reads the times.
        return network
    keys = [f"decent_opt/compute/{transport.session}/{rank}" for rank in range(transport.size)]
    ranks = _represented_ranks(transport, intra_node, network.hosts)
    return replace(network, publish=partial(_publish, keys[transport.rank], ranks), published=partial(_published, keys))


def measure_round_trip(transport: Transport, peers: Iterable[int]) -> float:
    """Return the seconds in which ranks swap a byte with their peers, equal on all of them. This is a collective call.

    It is 0 on a single machine, where only the load would be measured.
    """
    if isinstance(transport, LoopbackTransport) or len(set(transport.gather(_network_stack()))) == 1:
        return 0.0
    sends = dict.fromkeys(peers, torch.zeros(1, dtype=torch.uint8, device="cpu"))
    receives = {peer: byte.clone() for peer, byte in sends.items()}
    seconds = []
    for _ in range(_ATTEMPTS):
        began = time.perf_counter()
        send_and_receive(transport, sends, receives)
        seconds.append(time.perf_counter() - began)
    return min(transport.gather(min(seconds)))


def one_worker_per_host(transport: Transport, intra_node: Transport | None) -> Network:
    """Describe workers that are hosts, such as islands, without communicating."""
    is_first = transport.rank == 0 and (intra_node is None or intra_node.rank == 0)
    is_first &= not dist.is_initialized() or dist.get_rank() == 0
    has_processes = transport.size > 1 and not isinstance(transport, LoopbackTransport)
    ranks = 1 if intra_node is None else intra_node.size
    return Network(
        transport.size, transport.size, ranks, is_first and has_processes, _MIN_LATENCY, has_processes=has_processes
    )


def _with_own_host(network: Network, local_workers: int) -> Network:
    """Add what is needed to compare this rank's bytes with its host's."""
    # With HSDP or tensor parallelism, the host's other ranks send through transports of their own.
    world = dist.get_world_size() if dist.is_initialized() else 0
    declared = next(filter(str.isdecimal, (os.environ.get(name, "") for name in _LOCAL_SIZES)), None)
    launched = int(declared or world * local_workers // network.workers)
    return replace(
        network,
        interfaces=counted_interfaces(),
        ranks_on_host=max(launched, local_workers * network.ranks_per_worker),
        ranks=max(world, network.workers * network.ranks_per_worker),
        remote_share=(network.workers - local_workers) / (network.workers - 1),
    )


def _represented_ranks(transport: DistributedTransport, intra_node: Transport | None, hosts: int) -> list[int]:
    """Return the global ranks whose compute time this one reports. It waits for them inside its host."""
    own = transport.in_world[transport.rank]
    if isinstance(intra_node, DistributedTransport):
        return sorted(intra_node.in_world)
    # With HSDP or tensor parallelism, only the launcher knows the host's other ranks.
    if hosts > 1 and {"TORCHELASTIC_RUN_ID", "LOCAL_RANK", "LOCAL_WORLD_SIZE"} <= os.environ.keys():
        first = own - int(os.environ["LOCAL_RANK"])
        return list(range(first, first + int(os.environ["LOCAL_WORLD_SIZE"])))
    return [own]


def _network_identity() -> tuple[str, str]:
    """Return the host name and the network namespace. Containers can share a name without sharing a loopback."""
    try:
        return host_name(), os.readlink("/proc/self/ns/net")
    except OSError:
        return host_name(), ""


def _network_stack() -> tuple[str, str]:
    """Return the kernel and the network namespace, which several of a launcher's nodes may share."""
    name, namespace = _network_identity()
    with suppress(OSError):
        name = Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
    return name, namespace


def _publish(key: str, ranks: list[int], seconds: float) -> None:
    # A TCPStore does not answer `set`, so this takes no round trip.
    _use_store(lambda store: store.set(key, json.dumps(HostTime(host_name(), ranks, seconds))))


def _published(keys: list[str]) -> list[HostTime]:
    # Without the check, reading would wait for a missing key.
    values = _use_store(lambda store: store.multi_get(keys) if store.check(keys) else [])
    return [HostTime(*json.loads(value)) for value in values or []]


def _use_store(operation: Callable[[Any], Any]) -> Any:
    """Return an operation's result, or None if torch's store does not answer. Training continues without it."""

    def call() -> Any:
        try:  # The store is looked up at each use, because holding it would keep its port open.
            return operation(dist.distributed_c10d._get_default_store())
        finally:
            _awaiting_store.release()

    return with_store_timeout(call) if _awaiting_store.acquire(blocking=False) else None
