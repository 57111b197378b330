"""The log of `decent-opt run --debug`: one line for each patch, attachment, vote and pause, on every rank."""

from __future__ import annotations

import os
import sys
from datetime import datetime

VARIABLE = "DECENT_OPT_DEBUG"
ON = ("1", "true", "yes", "on")
_RANKS = ("RANK", "HOROVOD_RANK", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID")


def debug(message: str, *arguments: object) -> None:
    """Write a line to stderr if the switch is on. It bypasses `logging`, which scripts often silence on most ranks."""
    # Patches are logged before the package's options can be imported, so this reads the switch by itself.
    if (os.environ.get(f"PYTHON_{VARIABLE}") or os.environ.get(VARIABLE, "")).strip().lower() in ON:
        time = datetime.now().time().isoformat("milliseconds")
        sys.stderr.write(f"decent-opt debug {time} [rank {own_rank()}, pid {os.getpid()}] {message % arguments}\n")
        sys.stderr.flush()


def own_rank() -> object:
    """Return this process's rank, or "unknown", without importing torch."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and getattr(distributed, "is_initialized", bool)():  # It may be half imported.
        return distributed.get_rank()
    variables = dict(os.environ)  # Under Slurm, looking up a missing one would have side effects.
    return next((variables[name] for name in _RANKS if name in variables), "unknown")
