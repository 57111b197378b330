"""`decent-opt plan`: read the description of a job and its cluster, and say whether decent-opt helps."""

import inspect
import json
from collections import defaultdict
from typing import Any

import typer
from typer.core import TyperCommand

from decent_opt.cli.plan.options import Options
from decent_opt.cli.quantities import Quantity
from decent_opt.config.sources import short_repr
from decent_opt.errors import ConfigError

# What to pass instead of one value per host. Every step waits for the slowest host.
_FOR_UNEQUAL_HOSTS = {
    "--gpu": "the slowest GPU and the smallest --memory, and compare with a plan for the fastest host alone",
    "--gpus-per-host": "the number of the smallest host",
    "--memory": "the smallest",
    "--host-memory": "the smallest",
    "--bandwidth": "the lowest",
    "--latency": "the highest",
    "--step": "the longest",
}


class Command(TyperCommand):
    """A command that refuses a repeated flag, of which Typer would keep only the last value."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Exit with an error if a flag that takes a value is given more than once."""
        with_values = [option for option in self.params if not getattr(option, "is_flag", False)]
        flags = {name: option.opts[0] for option in with_values for name in option.opts}
        values = defaultdict[str, list[str]](list)
        words = iter(args)
        for word in words:
            name, equals, value = word.partition("=") if word.startswith("--") else (word[:2], word[2:], word[2:])
            if name in flags:
                values[flags[name]].append(value if equals else next(words, ""))
        for flag, given in values.items():
            if len(given) > 1:
                problem = f"{flag} must be given once, got {' and '.join(map(short_repr, given))}."
                if flag in _FOR_UNEQUAL_HOSTS:
                    problem += f" If your hosts differ, give {_FOR_UNEQUAL_HOSTS[flag]}."
                typer.echo(f"decent-opt: {problem}", err=True)
                raise typer.Exit(2)
        return super().parse_args(ctx, args)


def plan(*args: Any, **kwargs: Any) -> None:
    """Estimate the soonest way to finish your job: how many hosts, and which method.

    \b
    decent-opt plan --parameters 8B --gpu h100 --tokens 1M \\
        --hosts 2 --gpus-per-host 8 --bandwidth 10gbit
    decent-opt plan --job jobs/sft_8b_lora.yaml --gpu rtx4090 \\
        --hosts 2 --bandwidth 1gbit
    """  # noqa: D301 (\b keeps the examples' line breaks)
    # These import torch, which `--help` does not need.
    from decent_opt.cli.plan.advice import unit_warnings
    from decent_opt.cli.plan.job import read_scenario
    from decent_opt.cli.plan.output import as_data, show, show_row, wrapped, write_row
    from decent_opt.planner.plan import plan as ranked

    options = Options(*args, **kwargs)
    try:
        scenario = read_scenario(options)
        rows = ranked(scenario.job, scenario.link, scenario.processor)
        places = Quantity("row", f"an integer from 1 to {len(rows)}", {"": 1}, 1, len(rows), whole=True)
        row = rows[0 if options.row is None else int(places.read(options.row)) - 1]
        written = None if options.write is None else write_row(row, options.write)
    except ConfigError as error:
        typer.echo(wrapped(f"decent-opt: {error}"), err=True)
        raise typer.Exit(2) from None
    for warning in unit_warnings(scenario):
        typer.echo(wrapped(warning), err=True)
    if options.as_json:
        typer.echo(json.dumps(as_data(rows, scenario), indent=2))
    elif options.row is not None:
        show_row(row, rows, scenario)
    else:
        show(rows, scenario, options.show_all, options.explain)
    if written is not None:
        typer.echo(written, err=options.as_json)


vars(plan)["__signature__"] = inspect.signature(Options)  # Typer builds the command line from it.
