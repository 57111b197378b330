"""`decent-opt plan`: read the description of a job and its cluster, and say whether decent-opt helps."""

import inspect
import json
from typing import Any

import typer

from decent_opt.cli.plan.options import Options
from decent_opt.cli.quantities import Quantity
from decent_opt.errors import ConfigError


def plan(*args: Any, **kwargs: Any) -> None:
    """Estimate the soonest way to finish your job: how many hosts, and which method.

    \b
    decent-opt plan --parameters 8B --gpu h100 --tokens 1M \\
        --hosts 2 --gpus-per-host 8 --bandwidth 10gbit
    decent-opt plan --model ./my-model --lora 16 --step 2.5 \\
        --hosts 2 --memory 24gb --bandwidth 1gbit
    """  # noqa: D301 (\b keeps the examples' line breaks)
    # These import torch, which `--help` does not need.
    from decent_opt.cli.plan.advice import missing_units, unit_warning
    from decent_opt.cli.plan.job import read_scenario
    from decent_opt.cli.plan.output import as_data, show, show_command, wrapped, write_row
    from decent_opt.theory.plan import plan as ranked
    from decent_opt.theory.soonest import soonest

    options = Options(*args, **kwargs)
    try:
        scenario = read_scenario(options)
        job = scenario.job
        processor = scenario.processor
        rows = ranked(job, scenario.link, processor)
        choice = soonest(rows, job, scenario.link, processor)

        count = len(rows)
        places = Quantity("row", f"an integer from 1 to {count}", {"": 1}, 1, count, whole=True)
        row = choice.best.row if options.row is None else rows[int(places.read(options.row)) - 1]
        written = None if options.write is None else write_row(row, options.write, job.trainer or job.uses_zero)
    except ConfigError as error:
        typer.echo(wrapped(f"decent-opt: {error}"), err=True)
        raise typer.Exit(2) from None
    warnings = [unit_warning(scenario.micro_tokens), *missing_units(job.parameters, scenario.link.latency)]
    for warning in filter(None, warnings):
        typer.echo(wrapped(warning), err=True)
    if options.as_json:
        typer.echo(json.dumps(as_data(rows, job, choice), indent=2))
    else:
        show(
            rows,
            job,
            processor.memory,
            options.show_all,
            scenario.assumptions,
            processor.host_memory,
            options.explain,
            choice,
        )
        if not options.show_all:
            typer.echo(f"--all lists all {count} rows with their numbers, and --row N prints the command of one.")
        if options.row is not None and options.write is None:
            show_command(row, rows, job)
    if written is not None:
        typer.echo(written, err=options.as_json)


vars(plan)["__signature__"] = inspect.signature(Options)  # Typer builds the command line from it.
