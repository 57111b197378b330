"""Run the planner with the network that `decent-opt doctor` measures.

    torchrun --nproc-per-node 4 -m decent_opt.probe --parameters 250M --step 0.5

Launch it like the training job, on the same machines. All ranks take part, and rank 0 prints the result. It usually
takes seconds and at most a minute: the message size grows until an exchange takes a second or reaches 64 MB.
"""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import replace
from typing import Annotated

import torch
import typer

from decent_opt.cli.doctor.cluster_checks import complain, joined, measure_link
from decent_opt.cli.plan.job import Scenario
from decent_opt.cli.plan.options import Optimizer
from decent_opt.cli.plan.output import show
from decent_opt.cli.quantities import PARAMETERS, STEP, STEPS
from decent_opt.cli.tables import in_bytes, rounded
from decent_opt.communication import connect
from decent_opt.errors import ConfigError
from decent_opt.planner.hardware import CPU_COPIES, Link, Processor
from decent_opt.planner.job import Job
from decent_opt.planner.plan import plan

ALL_IN_ALL = 60.0  # seconds until the process exits, even if it is blocked
ONE_WAIT = 20.0  # seconds that a rank waits for another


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
    explain: Annotated[bool, typer.Option("--explain", help="Add the plan's assumptions.")] = False,
) -> None:
    """Measure the bandwidth and the latency of your cluster, and plan with them.

    Example: torchrun --nproc-per-node 4 -m decent_opt.probe --parameters 250M --step 0.5
    """
    first, first_here = (os.environ.get(name, "0") == "0" for name in ("RANK", "LOCAL_RANK"))
    try:
        numbers, seconds, length = PARAMETERS.read(parameters), STEP.read(step), int(STEPS.read(steps))
        with joined(ONE_WAIT, ALL_IN_ALL) as device, closing(connect(timeout=ONE_WAIT)) as transport:
            link = measure_link(transport, device, ranks_of_a_host())
    except ConfigError as error:  # all ranks of a machine get the same error, so only one prints it
        if first_here:
            complain(str(error))
        raise typer.Exit(2) from None
    if first:
        size = int(os.environ["WORLD_SIZE"])
        job = optimizer.applied_to(Job(size, numbers, seconds, ranks_of_a_host(), steps=length, pretrained=pretrained))
        _show_link(link, job, device)
        if size == int(os.environ["LOCAL_WORLD_SIZE"]):  # What was measured is the link inside the only host.
            job = replace(job, gpus_per_host=size)
            link = replace(link, inside=link.all_reduce_rate or link.rate)
        processor = Processor(CPU_COPIES)
        if device.type != "cpu":
            processor = Processor(memory=torch.cuda.get_device_properties(device).total_memory)
        show(plan(job, link, processor), Scenario(job, link, processor), explain=explain)
        typer.echo("The flags above belong to `decent-opt plan`. The probe has only those in its --help.")


def _show_link(link: Link, job: Job, device: torch.device) -> None:
    hosts = f", {job.hosts} hosts of {job.gpus_per_host}" if job.gpus_per_host > 1 else ""
    typer.echo(f"{job.workers} workers{hosts}, {device.type}; measured on the slowest worker:")
    mbit = rounded(8e-6 * link.rate, 4)
    typer.echo(f"  bandwidth to neighbors (full duplex)  {in_bytes(link.rate)}/s, {mbit} Mbit/s")
    typer.echo(f"  all-reduce bandwidth                  {in_bytes(link.all_reduce_rate or link.rate)}/s")
    if job.gpus_per_host > 1:
        typer.echo(f"  all-reduce bandwidth inside a host    {in_bytes(link.inside)}/s")
    typer.echo(f"  latency                               {rounded(1e3 * link.latency, 3)} ms\n")


if __name__ == "__main__":
    typer.run(main)
