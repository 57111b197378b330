"""Write a planned method's options to a configuration file, for `decent-opt plan --write`."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

from decent_opt.cli.plan_output import wrapped
from decent_opt.config.sources import VARIABLE, short_repr
from decent_opt.errors import ConfigError
from decent_opt.theory.recommendation import Row

# What `decentralize` needs besides the options when hosts are the workers: docs/local-steps.md.
LAYOUT_ARGUMENTS = {"ranks": [], "hosts": ["hosts=hosts"], "shards": ["mesh=mesh"]}


def write_row(row: Row, path: Path, trainer: bool = False) -> str:
    """Write a row's configuration to a new file, and return a message that says how to use it.

    Args:
        trainer: Whether the script uses the Trainer, Accelerate or DeepSpeed, for which the launcher runs local steps.

    Raises:
        ConfigError: If the file exists, cannot be written, or has an unknown suffix.
    """
    options = row.method.options
    if path.suffix.lower() not in (".json", ".yaml", ".yml"):
        raise ConfigError(f"--write must end in .json, .yaml or .yml, got {short_repr(str(path))}")
    if not options:
        return "\n" + wrapped(f"{row.method.name} has nothing to configure, so {path} was not written.")
    lines = [f"{name}: {json.dumps(value)}\n" for name, value in options.items()]
    text = json.dumps(options, indent=2) + "\n" if path.suffix.lower() == ".json" else "".join(lines)
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except (OSError, ValueError) as error:  # ValueError: a null in the path
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"--write must be a new file, got {short_repr(str(path))}: {reason}") from None
    quoted = shlex.quote(str(path))
    if row.method.quantized or (trainer and not row.method.local_adamw):
        return f"\nWrote {path}. Use it with:\n  decent-opt run --config {quoted} -- torchrun ... train.py"
    arguments = ", ".join(["model", "optimizer", *LAYOUT_ARGUMENTS[row.method.mixes]])
    call = "DecentTrainer(..., optimizers=(optimizer, None))" if trainer else f"decentralize({arguments})"
    base = " with LocalAdamW" if row.method.local_adamw else ""
    return (
        f"\nWrote {path}.\nCall {call}{base}, and start the script with:\n  {VARIABLE}={quoted} torchrun ... train.py"
    )
