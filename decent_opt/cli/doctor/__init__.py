"""`decent-opt doctor`: check this host, its GPUs, or all hosts and their network."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from decent_opt._patching import PATCHES
from decent_opt.cli.tables import plain_console, table


def doctor(
    gloo: Annotated[
        bool, typer.Option("--gloo", help="Also test gloo between two local processes (takes a few seconds).")
    ] = False,
    gpu: Annotated[
        bool,
        typer.Option(
            "--gpu",
            help="Instead, test and time the kernels, and compare DDP, FSDP2 and ZeRO-3 over NCCL with their plain "
            "runs. Also save and resume cpd. One GPU is enough; under torchrun, it uses the job's ranks.",
        ),
    ] = False,
    patches: Annotated[
        bool, typer.Option("--patches", help="Also list what decent-opt can patch in other packages, and why.")
    ] = False,
) -> None:
    """Check this host or, under torchrun, all hosts and the network between them.

    Before the first job, launch it like your training script: torchrun ... -m decent_opt.cli doctor.
    It then reports RDMA, versions, interfaces, host memory and the measured bandwidth, and ends with a verdict.
    To run the planner on that network, launch -m decent_opt.probe in the same way.

    Exits with status 1 if a requirement is missing or a check fails.
    """
    if patches:
        _print_patches()
    if gpu:
        from decent_opt.cli.doctor import gpu_checks

        if gloo:
            raise typer.BadParameter("--gloo cannot be combined with --gpu. Run one after the other.")
        raise typer.Exit(0 if gpu_checks.run() else 1)

    # A shell in a job may have WORLD_SIZE without being a rank.
    if "LOCAL_RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") not in ("", "1"):
        from decent_opt.cli.doctor import cluster_checks

        raise typer.Exit(0 if cluster_checks.run() else 1)

    from decent_opt.cli.doctor import host_checks, import_checks  # They import torch, which `--help` does not need.

    if warning := host_checks.rdma_warning():
        typer.echo(f"{warning}\n")
    checks = [host_checks.live_check("loopback")]
    if gloo:
        checks.append(host_checks.live_check("gloo"))
    sections = {
        "packages": [*host_checks.packages(), *host_checks.optional_packages()],
        "devices": [*host_checks.devices(), host_checks.compiled_code(), host_checks.host_memory()],
        "backends": host_checks.backends(),
        "network": [*host_checks.messages(), host_checks.rdma()],
        "live checks": checks,
        "integrations": import_checks.check_integrations(),
    }
    console = plain_console()
    for title, findings in sections.items():
        rows = table(title, "check", "result")
        for finding in findings:
            rows.add_row(finding.name, finding.value, style="bold red" if finding.problem else "")
        console.print(rows)
    if not patches:
        typer.echo(
            f"decent-opt has {sum(map(len, PATCHES.values()))} patches for other packages; --patches lists them."
        )
    if warning := host_checks.deepspeed_warning():
        typer.echo(warning)

    problems = [finding.problem for findings in sections.values() for finding in findings if finding.problem]
    for problem in problems:
        typer.echo(f"decent-opt: {problem}", err=True)
    if problems:
        raise typer.Exit(1)
    typer.echo("To check all hosts and their network, run `torchrun ... -m decent_opt.cli doctor` on each.")
    typer.echo("All checks passed.")


def _print_patches() -> None:
    console = plain_console()
    for when, patches in PATCHES.items():
        rows = table(f"patches: {when}", "target", "reason")
        for owner, names, reason in patches:
            rows.add_row(f"{owner}: {', '.join(names.split())}", reason)
        console.print(rows)
