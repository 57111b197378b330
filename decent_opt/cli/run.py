"""`decent-opt run`: start a training command with compressed communication."""

from __future__ import annotations

from typing import Annotated

import typer


def run(
    command: Annotated[
        list[str],
        typer.Argument(metavar="COMMAND", help="The command that starts your training.", show_default=False),
    ],
    config: Annotated[
        str | None,
        typer.Option(
            "--config",  # Typer 0.27 would take the name from `metavar`.
            metavar="CONFIG",
            help="A method from the list above, a JSON or YAML file, or JSON text. It overrides the script, "
            "Accelerate's and DeepSpeed's files and DECENT_OPT_CONFIG, option by option.",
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
    debug: Annotated[
        bool, typer.Option("--debug", help="Log each patch, attachment, vote and pause on every rank.")
    ] = False,
) -> None:
    """Run a training command with compressed communication, without changing its script.

    Put it in front of the command that you run on each host. It supports the Hugging Face Trainer, TRL, Accelerate, DistributedDataParallel, FSDP, DeepSpeed, Megatron-Core and Horovod. Input, output, signals and the exit code pass through.

    In processes that the command does not start, such as Ray workers and notebooks, call decent_opt.enable() instead.

    \b
    Methods, for --config:
    allreduce  the default: 4-bit gradients, and a cache of sharded weights
    lossless   the default without quantization
    sparse     for fine-tuning: a part of each gradient now, and the rest later
    pd         PD-SGDM: local steps, then averaging with neighbors (gossip)
    cpd        CPD-SGDM: like pd, with 1-bit messages sent during the next steps
    onebit     cpd with a period of 1, instead of one that fits the link
    cpd-paper  CPD-SGDM with the paper's settings instead of the preset
    blocks     m/n blocks: each worker sends only some blocks of its gradient
    off        no method: the job runs unchanged

    \b
    Examples:
    decent-opt run -- torchrun --nnodes 2 --nproc-per-node 8 \\
        --node-rank 0 --master-addr host0 train.py
    decent-opt run --compare -- accelerate launch train.py
    decent-opt run -- horovodrun -np 16 -H host0:8,host1:8 python train.py
    decent-opt run -- llamafactory-cli train sft.yaml
    decent-opt run --config '{"bits": 2}' -- deepspeed train.py
    decent-opt run --config sparse -- srun python train.py
    """  # noqa: D301, E501 (the help keeps line breaks, and \b keeps the examples apart)
    from decent_opt.launcher.environment import Flags
    from decent_opt.launcher.start import run_command

    run_command(config, command, Flags(compare, require, metrics, tensorboard, debug))
