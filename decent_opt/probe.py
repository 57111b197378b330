"""Measure the network between and inside hosts and the cost of compression, and recommend a method.

    torchrun --nproc-per-node 4 -m decent_opt.probe --parameters 250M --step 0.5

Launch it like the training job, on the same machines. All ranks take part, and rank 0 prints the result. It usually
takes seconds and at most a minute: the message size grows until an exchange takes a second or reaches 64 MB.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated, cast

import torch
import torch.distributed as dist
import typer

from decent_opt.algorithms.cpd_sgdm.gossip import CompressedGossip
from decent_opt.buckets.compressed import Mixable
from decent_opt.cli.plan import Optimizer
from decent_opt.cli.plan_output import show
from decent_opt.cli.quantities import PARAMETERS, STEP, STEPS
from decent_opt.cli.tables import rounded
from decent_opt.cli.topology_report import in_bytes
from decent_opt.communication import Transport, connect, host_groups
from decent_opt.compression import make_compressor
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE
from decent_opt.errors import ConfigError
from decent_opt.theory.collectives import Group
from decent_opt.theory.plan import plan
from decent_opt.theory.time import Job, Link, Processor
from decent_opt.topology import make_topology

ALL_IN_ALL = 60.0  # seconds until the process exits, even if it is blocked
ONE_WAIT = 20.0  # seconds that a rank waits for another
SMALLEST, LARGEST = 2**14, 2**26  # message sizes in bytes
LONG_ENOUGH = 1.0  # seconds that an exchange must take for a reliable bandwidth
SHORT_MESSAGES = 20
MATRIX = (2048, 2048)  # the shape of the tensor on which the codec is timed
COPIES = 10  # timed together, because launch overhead would dominate a single copy on a GPU


@dataclass(frozen=True)
class Measurement:
    """The results of the probe.

    Attributes:
        link: The network between hosts, or between ranks if all are on one machine.
        codec: The seconds of compute on the training device for one 1-bit round of `MATRIX`, excluding waits.
        copy: The seconds to copy `MATRIX`.
    """

    link: Link
    codec: float
    copy: float


def measure(transport: Transport, device: torch.device, ranks: int = 1) -> Measurement:
    """Measure the network and then the codec. This is a collective, and all ranks get the slowest rank's times.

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

    def slowest(seconds: float) -> float:
        return max(cast(list[float], transport.gather(seconds)))

    def timed(run: Callable[[], object], times: int = 1) -> float:
        """Return the seconds per call in the faster of two trials, since the first may have to connect."""
        tries = []
        for _ in range(2):
            transport.gather(None)  # a barrier
            began = time.perf_counter()
            for _ in range(times):
                run()
            _finish(device)
            tries.append(slowest(time.perf_counter() - began) / times)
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

    codec, copy = map(slowest, _measure_codec(transport, device))
    return Measurement(Link(rate, latency, all_reduce_rate, inside, trees=device.type != "cpu"), codec, copy)


def _measure_codec(transport: Transport, device: torch.device) -> tuple[float, float]:
    """Return the seconds of one 1-bit round of `MATRIX`, and the seconds to copy it."""

    def now() -> float:
        if device.type == "cpu":
            return time.thread_time()  # excludes the time that the thread waits
        torch.cuda.current_stream(device).synchronize()
        return time.perf_counter()

    x = torch.randn(MATRIX, device=device)
    copy, pull, spare = torch.zeros_like(x), torch.zeros_like(x), torch.zeros_like(x)
    gossip = CompressedGossip(transport, make_topology(DEFAULT_EXCHANGE["topology"], transport.size), x.nbytes)
    parts = gossip.cut([Mixable(x, copy, pull, make_compressor("sign"))])
    rounds, copies = [], []
    for round in range(4):  # the first is a warmup and never the fastest
        began = now()
        gossip.send(parts, round)
        sent = now()
        _let_arrive(transport, gossip, device)
        arrived = now()
        gossip.receive()
        gossip.mix(parts, 0.1)
        mixed = now()
        rounds.append(sent - began + mixed - arrived)
        for _ in range(COPIES):
            spare.copy_(x)
        copies.append((now() - mixed) / COPIES)
    return min(rounds), min(copies)


def _let_arrive(transport: Transport, gossip: CompressedGossip, device: torch.device) -> None:
    """On a GPU, wait for the messages outside the timed sections, whose wall-clock times would include the transfer."""
    thread = getattr(transport, "message_thread", None)
    if device.type != "cpu" and thread is not None:
        gossip.receive_in_thread()
        thread(int).result()
        _finish(device)


def _finish(device: torch.device) -> None:
    """Wait until the device has finished all queued work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def _joined() -> torch.device:
    """Initialize the process group under torchrun, with NCCL if every rank has a GPU and with gloo otherwise.

    Raises:
        ConfigError: If there is only one rank, or torchrun did not start it.
    """
    size = os.environ.get("WORLD_SIZE", "1")
    by_torchrun = {"RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys()
    if size == "1" or not by_torchrun:
        raise ConfigError(
            f"the probe must be started by torchrun with at least 2 workers, got {size}; "
            "run `torchrun --nproc-per-node N -m decent_opt.probe`"
        )
    place, on_this_machine = int(os.environ["LOCAL_RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
    limit = timedelta(seconds=ONE_WAIT)
    if dist.is_nccl_available() and torch.cuda.device_count() >= on_this_machine:
        torch.cuda.set_device(place)
        dist.init_process_group("nccl", timeout=limit)
        return torch.device("cuda", place)
    dist.init_process_group("gloo", timeout=limit)
    return torch.device("cpu")


def ranks_of_a_host() -> int:
    """Return torchrun's number of ranks per host, or 1 (each rank is a host) for a single machine or unequal hosts."""
    size, here = (int(os.environ.get(name, "1")) for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE"))
    return here if here < size and size % here == 0 else 1


def _give_up() -> None:
    # Some NCCL waits ignore timeouts, so exit the process instead.
    _complain(f"the measurement timed out after {ALL_IN_ALL:g} s; a worker may be missing, or the link very slow")
    os._exit(1)


def _complain(sentence: str) -> None:
    """Print an error to stderr in the format of the other commands."""
    typer.echo(f"decent-opt: {sentence}", err=True)


def main(
    parameters: Annotated[str, typer.Option(help="Number of parameters: 2.5e8, 250M, 7B.", show_default=False)],
    step: Annotated[str, typer.Option(help="Step time on a single host: 0.25, 250ms.", show_default=False)],
    optimizer: Annotated[Optimizer, typer.Option(help="AdamW or similar, momentum SGD, or Muon.")] = Optimizer.adamw,
    steps: Annotated[str, typer.Option(help="Total number of training steps.")] = "10000",
    pretrained: Annotated[bool, typer.Option("--pretrained", help="The run fine-tunes a pretrained model.")] = False,
) -> None:
    """Measure bandwidth, latency and the cost of compression on your cluster, and recommend a method.

    Example: torchrun --nproc-per-node 4 -m decent_opt.probe --parameters 250M --step 0.5
    """
    first, first_here = (os.environ.get(name, "0") == "0" for name in ("RANK", "LOCAL_RANK"))
    deadline = threading.Timer(ALL_IN_ALL, _give_up)
    deadline.daemon = True
    deadline.start()
    try:
        numbers, seconds, length = PARAMETERS.read(parameters), STEP.read(step), int(STEPS.read(steps))
        device = _joined()
        torch.set_num_threads(1)  # `thread_time` would miss the work of other threads
        transport = connect(timeout=ONE_WAIT)
        found = measure(transport, device, ranks_of_a_host())
        transport.close()
        dist.destroy_process_group()
    except ConfigError as error:  # all ranks of a machine get the same error, so only one prints it
        if first_here:
            _complain(str(error))
        raise typer.Exit(2) from None
    except RuntimeError as error:  # raised by torch.distributed and the transport when a peer is missing
        _complain(f"not all workers responded: {str(error).strip().partition(chr(10))[0]}")
        os._exit(1)  # on a normal exit, NCCL would wait for the other ranks again
    deadline.cancel()
    if first:
        size, ranks = int(os.environ["WORLD_SIZE"]), ranks_of_a_host()
        single_host = size == int(os.environ["LOCAL_WORLD_SIZE"])
        job = Job(size, numbers, seconds, ranks, steps=length, pretrained=pretrained, single_host=single_host)
        report(found, optimizer.applied_to(job), device)


def report(found: Measurement, job: Job, device: torch.device) -> None:
    """Print the measurements and the plan that is based on them."""
    link, nbytes, several = found.link, 4 * MATRIX[0] * MATRIX[1], job.gpus_per_host > 1
    hosts = f", {job.hosts} hosts of {job.gpus_per_host}" if several else ""
    typer.echo(f"{job.workers} workers{hosts}, {device.type}; measured on the slowest worker:")
    typer.echo(
        f"  bandwidth to neighbors (full duplex)  {in_bytes(link.rate)}/s, {rounded(8e-6 * link.rate, 4)} Mbit/s"
    )
    typer.echo(f"  all-reduce bandwidth                  {in_bytes(link.all_reduce_rate or link.rate)}/s")
    if several:
        typer.echo(f"  all-reduce bandwidth inside a host    {in_bytes(link.inside)}/s")
    typer.echo(f"  latency                               {rounded(1e3 * link.latency, 3)} ms")
    typer.echo(f"  1-bit compression per round           {rounded(found.codec / found.copy, 3)} model copies,")
    typer.echo(
        f"                                        {rounded(found.codec * job.nbytes / nbytes, 3)} s for your model\n"
    )
    crowd, memory = 1.0, math.inf
    if device.type == "cpu":
        crowd = max(1.0, int(os.environ.get("LOCAL_WORLD_SIZE", "1")) / (os.cpu_count() or 1))
    else:
        memory = torch.cuda.get_device_properties(device).total_memory
    rows = plan(job, link, Processor(nbytes / found.copy, crowd, memory), found.codec / found.copy)
    show(rows, job, memory)


if __name__ == "__main__":
    typer.run(main)
