"""Connect the ranks that torchrun has started, and measure their network, for `decent-opt doctor` and the probe."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import cast

import torch
import torch.distributed as dist
import typer

from decent_opt.communication import Transport, host_groups
from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE
from decent_opt.errors import ConfigError
from decent_opt.theory.collectives import Group
from decent_opt.theory.time import Link
from decent_opt.topology import make_topology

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
    peers = make_topology(DEFAULT_EXCHANGE["topology"], everyone.hosts).peers(host, 0)
    senders, receivers = ([peer * ranks + place for peer in side] for side in (peers.receive, peers.send))

    def exchange(nbytes: int) -> Callable[[], None]:
        """Return a function that exchanges messages with all neighbors at once, as a round does."""
        outgoing = torch.zeros(nbytes, dtype=torch.uint8)  # rounds send from host memory
        incoming = {peer: torch.zeros_like(outgoing) for peer in senders}

        def run() -> None:
            transport.post(dict.fromkeys(receivers, outgoing), incoming, 0).wait()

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
            tries.append(slowest(transport, time.perf_counter() - began) / times)
        return min(tries)

    # A rank sends a message only after receiving its neighbors' previous ones, so each exchange takes one latency.
    latency = timed(exchange(8), SHORT_MESSAGES)
    nbytes = SMALLEST
    while (seconds := timed(exchange(nbytes))) < LONG_ENOUGH and nbytes < LARGEST:
        nbytes *= 4
    rate = ranks * len(receivers) * nbytes / seconds

    numbers = torch.zeros(nbytes // 4, device=device)
    all_reduce_rate = everyone.ring_share * nbytes / timed(lambda: dist.all_reduce(numbers))
    inside = math.inf
    if ranks > 1:
        own = host_groups(ranks).intra_node
        inside = Group(1, ranks).ring_share * nbytes / timed(lambda: dist.all_reduce(numbers, group=own))

    return Link(rate, latency, all_reduce_rate, inside, trees=device.type != "cpu")


def slowest(transport: Transport, seconds: float) -> float:
    """Return the longest of all ranks' times. Collective."""
    return max(cast("list[float]", transport.gather(seconds)))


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
