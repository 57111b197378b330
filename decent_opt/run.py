"""Run a training script as it is, with gossip in place of its all-reduce.

    torchrun --nproc-per-node 8 -m decent_opt.run [--config run.yaml] train.py --its-own-flags

It serves scripts of transformers' Trainer and its subclasses, TRL's among them, of Accelerate and of plain
DistributedDataParallel. What is replaced while a script runs is in integrations/_internal/autopatch/.
"""

from __future__ import annotations

import argparse
import os
import runpy
import sys
from collections.abc import Sequence
from pathlib import Path

import torch

from decent_opt.config import DecentConfig
from decent_opt.config.resolved import tell_if_unheard
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.autopatch.install import switch_on
from decent_opt.integrations._internal.autopatch.slurm import enter_variables


def read_arguments(words: Sequence[str] | None = None) -> argparse.Namespace:
    """What the command line asks for, by default this process's."""
    parser = argparse.ArgumentParser(
        prog="python -m decent_opt.run",
        usage="torchrun --nproc-per-node N -m decent_opt.run [--config FILE] (SCRIPT | -m MODULE) [its own flags]",
        description="Run a training script as it is, with gossip in place of its all-reduce. It may use transformers' "
        "Trainer or a subclass (TRL), Accelerate, or DistributedDataParallel. `accelerate launch` and `srun python` "
        "start it, too.",
    )
    parser.add_argument(
        "--config",
        help="how the workers exchange: a JSON or YAML file, or JSON text; default: what DECENT_OPT_CONFIG names, "
        "else a bit per parameter at every step",
    )
    parser.add_argument("-m", "--module", action="store_true", help="SCRIPT is the name of a module, as in python -m")
    parser.add_argument("script", metavar="SCRIPT", help="the training script")
    parser.add_argument("flags", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    return parser.parse_args(words)


def main() -> None:
    """Switch gossip on, and run the script as `__main__`."""
    asked = read_arguments()
    try:
        if asked.config is not None:
            tell_if_unheard(asked.config)
            os.environ["DECENT_OPT_CONFIG"] = asked.config
        DecentConfig.load()
        if not asked.module and not Path(asked.script).is_file():
            raise ConfigError(f"script: allowed is a file, got {asked.script!r}, which is none")
        enter_variables()
        if not torch.accelerator.is_available():
            os.environ.setdefault("ACCELERATE_USE_CPU", "true")  # else each process would train alone
        switch_on()
        sys.argv = [asked.script, *asked.flags]
        if asked.module:
            sys.path[0] = os.getcwd()
            runpy.run_module(asked.script, run_name="__main__", alter_sys=True)
        else:
            sys.path[0] = str(Path(asked.script).resolve().parent)
            runpy.run_path(asked.script, run_name="__main__")
    except ConfigError as error:
        sys.exit(f"decent-opt: {error}")


if __name__ == "__main__":
    main()
