"""Helpers shared by the patches for plain FSDP2 and DeepSpeed scripts."""

from __future__ import annotations

import sys

from decent_opt.integrations._internal.launcher.messages import print_rank0
from decent_opt.monitoring.activity import record_active

_INTEGRATIONS = ("accelerate", "decent_opt")


def calling_integration() -> str | None:
    """Return "accelerate" (which includes the Trainer) or "decent_opt" if that package has called the calling function.

    Only the direct caller counts, because Accelerate's launchers may be further up the stack of any script.
    """
    module: str = sys._getframe(2).f_globals.get("__name__", "")
    package = module.partition(".")[0]
    return package if package in _INTEGRATIONS and not module.startswith("decent_opt.recipes") else None


def tell_one_host(model: str, framework: str) -> None:
    """Report that no collective of a model leaves its host, so that there is nothing to compress."""
    record_active()
    print_rank0(
        f"{model} trains with plain {framework}, because its data-parallel ranks are on one host. If their connection "
        "is slow, set host_size to the number of ranks that have a fast one."
    )


def tell_one_shard_group(model: str, framework: str) -> None:
    """Report that a model is sharded over all ranks, so that there is nothing to compress."""
    record_active()
    print_rank0(
        f"{model} trains with plain {framework}, because all ranks form one shard group. If their connection is slow, "
        "set a smaller shard_group_size."
    )
