"""The entry point of the `decent-opt` command line."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from decent_opt._version import __version__
from decent_opt.cli import checkpoint, config, plan, recipes, reproduce, run, status, topology
from decent_opt.cli.doctor import doctor
from decent_opt.cli.tables import plain_console
from decent_opt.errors import ConfigError


class _Commands(TyperGroup):
    """The root command, which adjusts the help and reports the errors of all subcommands."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """List switches without a value in the help. Recent versions of Typer would show `<bool>`."""
        commands: list[Any] = [self]
        while commands:
            command = commands.pop()
            commands += getattr(command, "commands", {}).values()
            for parameter in command.get_params(ctx):
                if getattr(parameter, "is_flag", False):
                    parameter.metavar = ""
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Run the subcommand. If it raises `ConfigError`, print the message and exit with status 2."""
        try:
            return super().invoke(ctx)
        except ConfigError as error:
            typer.echo(f"decent-opt: {error}", err=True)
            raise typer.Exit(2) from None


app = typer.Typer(
    cls=_Commands,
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
app.command(cls=plan.Command)(plan.plan)
app.command()(status.status)
app.command()(doctor)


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

    plain_console().print(found.table(specs, elements))
