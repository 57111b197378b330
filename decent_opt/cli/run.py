"""`decent-opt run`: start a training command with compressed communication."""

from __future__ import annotations

from typing import Annotated

import typer

from decent_opt.errors import ConfigError


def run(
    command: Annotated[
        list[str],
        typer.Argument(metavar="COMMAND", help="The command that starts your training.", show_default=False),
    ],
    config: Annotated[
        str | None,
        typer.Option(
            metavar="CONFIG",
            help="A method (allreduce, lossless, sparse, onebit, pd, cpd, blocks), a JSON or YAML file, or JSON "
            "text. It overrides the script, Accelerate's and DeepSpeed's files and DECENT_OPT_CONFIG, option by "
            "option. With off, the job runs unchanged. Default: 4-bit gradients, and cached weights if the model is "
            "sharded.",
            show_default=False,
        ),
    ] = None,
    compare: Annotated[
        bool,
        typer.Option(
            "--compare",
            help="Measure the step time with and without decent-opt in the run's first 35 steps, and stay "
            "plain if plain is as fast.",
        ),
    ] = False,
    require: Annotated[
        bool, typer.Option("--require", help="Raise an error instead of training a model uncompressed with a warning.")
    ] = False,
    metrics: Annotated[
        str | None,
        typer.Option(metavar="PATH", help="Write the run's records and summary as JSON lines.", show_default=False),
    ] = None,
    tensorboard: Annotated[
        str | None, typer.Option(metavar="FOLDER", help="Write the run's records for TensorBoard.", show_default=False)
    ] = None,
) -> None:
    """Run a training command with compressed communication, without changing its script.

    Put it in front of the command that you run on each host. It supports the Hugging Face Trainer, TRL, Accelerate, DistributedDataParallel, FSDP, DeepSpeed, Megatron-Core and Horovod. Input, output, signals and the exit code pass through.

    In processes that the command does not start, such as Ray workers and notebooks, call decent_opt.enable() instead.

    \b
    decent-opt run -- torchrun --nproc-per-node 8 train.py
    decent-opt run --compare -- torchrun --nproc-per-node 8 train.py
    decent-opt run -- accelerate launch train.py
    decent-opt run -- horovodrun -np 8 python train.py
    decent-opt run -- llamafactory-cli train sft.yaml
    decent-opt run --config '{"bits": 2}' -- deepspeed train.py
    decent-opt run -- srun python train.py
    """  # noqa: D301, E501 (the help keeps line breaks, and \b keeps the examples apart)
    from decent_opt.integrations._internal.launcher.environment import Flags
    from decent_opt.integrations._internal.launcher.start import run_command

    try:
        run_command(config, command, Flags(compare, require, metrics, tensorboard))
    except ConfigError as error:
        typer.echo(f"decent-opt: {error}", err=True)
        raise typer.Exit(2) from None
