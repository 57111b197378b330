"""Status messages for the user of an unmodified script."""

from __future__ import annotations

import os

import torch.distributed as dist

from decent_opt.config import DecentConfig
from decent_opt.config.default_exchange import has_exchange_options
from decent_opt.integrations._internal.launcher.options import launcher_options
from decent_opt.monitoring import report
from decent_opt.monitoring.activity import record_active

replaced: list[str] = []  # Descriptions of what the patches have taken over in this process.


def workers() -> int:
    """Return the world size, from the environment if the process group is not initialized yet."""
    if dist.is_initialized():
        return dist.get_world_size()
    return int(os.environ.get("WORLD_SIZE") or os.environ.get("HOROVOD_SIZE") or 1)


def print_rank0(sentence: str) -> None:
    """Print one line to stderr on rank 0."""
    if (dist.get_rank() if dist.is_initialized() else int(os.environ.get("RANK", "0"))) == 0:
        report.say(sentence)


def tell_replaced(what: str, among: int, left_alone: list[str], config: DecentConfig | None = None) -> None:
    """Record that decent-opt is active, and report what it has taken over and with which method.

    Args:
        what: The trainer, or the model and its optimizer.
        among: The number of ranks.
        left_alone: The models and optimizers that are not affected.
        config: The options in force, if they are not the launcher's.
    """
    replaced.append(what)
    record_active()
    if among == 1:
        print_rank0(f"{what} trains unchanged, because there is only one process. Start several, as torchrun does.")
        return
    config = launcher_options() if config is None else config
    rest = f"; left alone: {', '.join(left_alone)}" if left_alone else ""
    report.introduced_by_launcher(_reason(config))
    if config.report and report.is_enabled():
        print_rank0(f"{what}: {among} ranks {describe_method(config)}{rest}")


def _reason(config: DecentConfig) -> str | None:
    """Return why the run uses the all-reduce if no option asks for it, and otherwise None."""
    is_default = config.algorithm == "allreduce" and "algorithm" not in DecentConfig.load().model_fields_set
    return "it is the default of `decent-opt run`" if is_default else None


def describe_method(config: DecentConfig) -> str:
    """Return what the ranks do under these options, as the predicate of a sentence."""
    if config.algorithm == "allreduce":
        method = f"average their gradients with the {config.bits}-bit all-reduce"
    elif str(config.topology) == "common" or (not has_exchange_options(config) and config.sync_init):
        method = "exchange parameter updates with the 1-bit sync"
    elif config.algorithm == "cpd":
        method = "exchange compressed parameter updates (CPD-SGDM)"
    else:
        method = "exchange uncompressed parameters (PD-SGDM)"
    names = sorted(config.model_fields_set - {"algorithm", "bits", "report"})
    options = ", ".join(f"{name}={getattr(config, name)}" for name in names)
    return f"{method}, with {options}" if options else method
