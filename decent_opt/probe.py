"""Run the planner with the network that `decent-opt doctor` measures, and with the measured cost of compression.

    torchrun --nproc-per-node 4 -m decent_opt.probe --parameters 250M --step 0.5

Launch it like the training job, on the same machines. All ranks take part, and rank 0 prints the result. It usually
takes seconds and at most a minute: the message size grows until an exchange takes a second or reaches 64 MB.
"""

from __future__ import annotations

import math
import os
import time
from contextlib import closing
from dataclasses import dataclass
from typing import Annotated

import torch
import typer

from decent_opt.algorithms.cpd_sgdm.gossip import CompressedGossip
from decent_opt.buckets.compressed import Mixable
from decent_opt.cli.doctor.cluster_checks import complain, joined, measure_link, slowest
from decent_opt.cli.plan.options import Optimizer
from decent_opt.cli.plan.output import show
from decent_opt.cli.quantities import PARAMETERS, STEP, STEPS
from decent_opt.cli.tables import in_bytes, rounded
from decent_opt.communication import Transport, connect
from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.compression import make_compressor
from decent_opt.errors import ConfigError
from decent_opt.theory.plan import plan
from decent_opt.theory.soonest import soonest
from decent_opt.theory.time import Job, Link, Processor
from decent_opt.topology import make_topology

ALL_IN_ALL = 60.0  # seconds until the process exits, even if it is blocked
ONE_WAIT = 20.0  # seconds that a rank waits for another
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
    link = measure_link(transport, device, ranks)
    codec, copy = (slowest(transport, seconds) for seconds in _measure_codec(transport, device))
    return Measurement(link, codec, copy)


def _measure_codec(transport: Transport, device: torch.device) -> tuple[float, float]:
    """Return the seconds of one 1-bit round of `MATRIX`, and the seconds to copy it."""

    def now() -> float:
        if device.type == "cpu":
            return time.thread_time()  # excludes the time that the thread waits
        torch.cuda.current_stream(device).synchronize()
        return time.perf_counter()

    x = torch.randn(MATRIX, device=device)
    copy, pull, spare = torch.zeros_like(x), torch.zeros_like(x), torch.zeros_like(x)
    gossip = CompressedGossip(transport, make_topology("auto", transport.size), x.nbytes)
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
        synchronize(device)


def ranks_of_a_host() -> int:
    """Return torchrun's number of ranks per host, or 1 (each rank is a host) for a single machine or unequal hosts."""
    size, here = (int(os.environ.get(name, "1")) for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE"))
    return here if here < size and size % here == 0 else 1


def main(
    parameters: Annotated[str, typer.Option(help="Number of parameters: 2.5e8, 250M, 7B.", show_default=False)],
    step: Annotated[str, typer.Option(help="Step time on a single host: 0.25, 250ms.", show_default=False)],
    optimizer: Annotated[Optimizer, typer.Option(help="AdamW or similar, momentum SGD, or Muon.")] = Optimizer.adamw,
    steps: Annotated[str, typer.Option(help="Total number of training steps.")] = "10000",
    pretrained: Annotated[bool, typer.Option("--pretrained", help="The run fine-tunes a pretrained model.")] = False,
    explain: Annotated[bool, typer.Option("--explain", help="Add the plan's assumptions and other methods.")] = False,
) -> None:
    """Measure bandwidth, latency and the cost of compression on your cluster, and plan with them.

    Example: torchrun --nproc-per-node 4 -m decent_opt.probe --parameters 250M --step 0.5
    """
    first, first_here = (os.environ.get(name, "0") == "0" for name in ("RANK", "LOCAL_RANK"))
    try:
        numbers, seconds, length = PARAMETERS.read(parameters), STEP.read(step), int(STEPS.read(steps))
        with joined(ONE_WAIT, ALL_IN_ALL) as device, closing(connect(timeout=ONE_WAIT)) as transport:
            torch.set_num_threads(1)  # `thread_time` would miss the work of other threads
            found = measure(transport, device, ranks_of_a_host())
    except ConfigError as error:  # all ranks of a machine get the same error, so only one prints it
        if first_here:
            complain(str(error))
        raise typer.Exit(2) from None
    if first:
        size, ranks = int(os.environ["WORLD_SIZE"]), ranks_of_a_host()
        single_host = size == int(os.environ["LOCAL_WORLD_SIZE"])
        job = Job(size, numbers, seconds, ranks, steps=length, pretrained=pretrained, single_host=single_host)
        report(found, optimizer.applied_to(job), device, explain)


def report(found: Measurement, job: Job, device: torch.device, explain: bool = False) -> None:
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
    processor = Processor(nbytes / found.copy, crowd, memory)
    sign_codec = found.codec / found.copy
    rows = plan(job, link, processor, sign_codec)
    show(rows, job, memory, explain=explain, choice=soonest(rows, job, link, processor, sign_codec))


if __name__ == "__main__":
    typer.run(main)
