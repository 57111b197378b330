"""Run a training script or a launch command with compressed communication, without changing it.

    python -m decent_opt.run [--config run.yaml] -- torchrun --nproc-per-node 8 train.py --its-own-flags
    torchrun --nproc-per-node 8 -m decent_opt.run [--config run.yaml] train.py --its-own-flags

The first form is the same as `decent-opt run`. The second runs the script in this process. The launcher is in
`launcher/`.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from decent_opt.errors import ConfigError
from decent_opt.launcher.environment import Flags
from decent_opt.launcher.start import is_assignment, is_python_file, run_command, run_script


def read_arguments(words: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse a command line, by default that of this process."""
    parser = argparse.ArgumentParser(
        prog="python -m decent_opt.run",
        usage="%(prog)s [OPTIONS] -- COMMAND...\n"
        "       torchrun ... -m decent_opt.run [OPTIONS] (SCRIPT | -m MODULE) [FLAGS...]",
        description="Run a launch command or a training script with compressed communication, without changing it. "
        "It supports the Hugging Face Trainer, TRL, Accelerate, DistributedDataParallel, FSDP, DeepSpeed, "
        "Megatron-Core and Horovod.",
        epilog="`decent-opt run --help` describes the methods.",
        allow_abbrev=False,  # Otherwise a flag of the script, such as --m, could be rejected as ambiguous.
    )
    parser.add_argument(
        "--config",
        help="a method (allreduce, lossless, sparse, onebit, pd, cpd, blocks), a JSON or YAML file, or JSON text; "
        "overrides all other sources option by option; off runs the job unchanged; default: 4-bit gradients, "
        "and cached weights if the model is sharded",
    )
    parser.add_argument(
        "--compare",
        action="store_true",
        help="measure the step time with and without decent-opt in the run's first 35 steps, and stay plain "
        "if plain is as fast",
    )
    parser.add_argument(
        "--require", action="store_true", help="raise an error instead of training a model uncompressed with a warning"
    )
    parser.add_argument("--metrics", metavar="PATH", help="write the run's records and summary as JSON lines")
    parser.add_argument("--tensorboard", metavar="FOLDER", help="write the run's records for TensorBoard")
    parser.add_argument("--debug", action="store_true", help="log each patch, attachment, vote and pause on every rank")
    parser.add_argument("-m", "--module", action="store_true", help="SCRIPT is the name of a module, as in python -m")
    parser.add_argument("words", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    arguments = parser.parse_args(words)
    has_separator = arguments.words[:1] == ["--"]
    rest = arguments.words[1:] if has_separator else arguments.words
    if not rest:
        parser.error("a COMMAND or a SCRIPT is required")
    script, *flags = rest
    is_command = not arguments.module and _is_program(script, has_separator)
    return argparse.Namespace(
        config=arguments.config,
        launcher_flags=Flags(
            arguments.compare, arguments.require, arguments.metrics, arguments.tensorboard, arguments.debug
        ),
        module=arguments.module,
        script=script,
        flags=flags,
        is_command=is_command,
    )


def _is_program(word: str, has_separator: bool) -> bool:
    """Return whether the first word names a program to start, as opposed to a script to run in this process."""
    is_executable = shutil.which(word) is not None
    if Path(word).is_file():
        return has_separator and is_executable and not is_python_file(word)
    return has_separator or is_executable or is_assignment(word)


def main() -> None:
    """Run the command or the script that the command line names."""
    arguments = read_arguments()
    try:
        if arguments.is_command:
            run_command(arguments.config, [arguments.script, *arguments.flags], arguments.launcher_flags)
        run_script(arguments.config, arguments.script, arguments.flags, arguments.module, arguments.launcher_flags)
    except ConfigError as error:
        sys.exit(f"decent-opt: {error}")


if __name__ == "__main__":
    main()
