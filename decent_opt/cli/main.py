"""The entry point of the `decent-opt` command line."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from decent_opt._patching import PATCHES
from decent_opt._version import __version__
from decent_opt.cli import checkpoint, config, plan, recipes, reproduce, run, status, topology
from decent_opt.cli.tables import plain_console, table
from decent_opt.errors import ConfigError

app = typer.Typer(
    name="decent-opt",
    help="Speed up distributed PyTorch training on slow networks.",
    add_completion=False,
    pretty_exceptions_show_locals=False,
)

app.add_typer(checkpoint.app, name="checkpoint")
app.add_typer(config.app, name="config")
app.add_typer(recipes.app, name="recipes")
app.add_typer(reproduce.app, name="reproduce")
app.add_typer(topology.app, name="topology")
# Everything from the first word of the command on belongs to the command, also without `--`.
app.command(context_settings={"allow_interspersed_args": False}, options_metavar="[OPTIONS] --", no_args_is_help=True)(
    run.run
)
app.command()(plan.plan)
app.command()(status.status)


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"decent-opt {__version__}")
        raise typer.Exit


@app.callback(invoke_without_command=True)
def main(
    context: typer.Context,
    version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit."),
    ] = False,
) -> None:
    """Speed up distributed PyTorch training on slow networks."""
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())


@app.command()
def doctor(
    gloo: Annotated[
        bool, typer.Option("--gloo", help="Also test gloo between two local processes (takes a few seconds).")
    ] = False,
    gpu: Annotated[
        bool,
        typer.Option(
            "--gpu",
            help="Instead, test the kernels and both methods on one GPU. Under torchrun, also test FSDP2 and ZeRO-3.",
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
        from decent_opt.cli import doctor_gpu

        if gloo:
            raise typer.BadParameter("--gloo cannot be combined with --gpu. Run one after the other.")
        raise typer.Exit(0 if doctor_gpu.run() else 1)

    # A shell in a job may have WORLD_SIZE without being a rank.
    if "LOCAL_RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") not in ("", "1"):
        from decent_opt.cli import doctor_cluster

        try:
            raise typer.Exit(0 if doctor_cluster.run() else 1)
        except ConfigError as error:
            typer.echo(f"decent-opt: {error}", err=True)
            raise typer.Exit(2) from None

    from decent_opt.cli import doctor as report  # imports torch, which `--version` and `--help` do not need

    if warning := report.rdma_warning():
        typer.echo(f"{warning}\n")
    checks = [report.live_check("loopback")]
    if gloo:
        checks.append(report.live_check("gloo"))
    sections = {
        "packages": report.packages(),
        "devices": [*report.devices(), report.compiled_code(), report.host_memory()],
        "backends": report.backends(),
        "network": [*report.messages(), report.rdma()],
        "live checks": checks,
    }
    console = plain_console()
    for title, findings in sections.items():
        rows = table(title, "check", "result")
        for finding in findings:
            rows.add_row(finding.name, finding.value, style="bold red" if finding.problem else "")
        console.print(rows)
    rows = table("integrations", "decent_opt.integrations", "framework", "installed")
    for one in report.integrations():
        rows.add_row(one.name, one.distribution, one.installed or "no")
    console.print(rows)
    if not patches:
        typer.echo(
            f"decent-opt has {sum(map(len, PATCHES.values()))} patches for other packages; --patches lists them."
        )
    if warning := report.deepspeed_warning():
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


@app.command()
def compressors(
    specs: Annotated[
        list[str] | None,
        typer.Argument(help="The compressors to list, such as sign or topk:share=0.1,block=256. Default: all."),
    ] = None,
    elements: Annotated[
        int, typer.Option("--elements", min=1024, max=2**28, help="The length of the vector used for timing.")
    ] = 4_194_304,
) -> None:
    """List the compressors for CPD-SGDM and the DDP hook, with their error bounds and speed on this machine.

    The error bounds (delta or omega) and the bits per element refer to a 1024 x 1024 float32 matrix.
    Speeds are measured on one thread, relative to copying the vector: 0.5 means twice as long as a copy.
    """
    from decent_opt.cli import compressors as found

    try:
        plain_console().print(found.table(specs, elements))
    except ConfigError as error:
        typer.echo(f"decent-opt: {error}", err=True)
        raise typer.Exit(2) from None
