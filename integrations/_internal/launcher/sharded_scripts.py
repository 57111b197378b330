"""Helpers shared by the patches for plain FSDP2 and DeepSpeed scripts."""

from __future__ import annotations

import sys

from decent_opt.integrations._internal.launcher.messages import print_rank0
from decent_opt.monitoring.activity import record_active

_INTEGRATIONS = ("accelerate", "decent_opt")


def called_by_integration() -> bool:
    """Return whether the calling function was itself called by Accelerate (and thus the Trainer) or by decent_opt.

    Only the direct caller counts, because Accelerate's launchers may be further up the stack of any script.
    """
    module: str = sys._getframe(2).f_globals.get("__name__", "")
    return module.partition(".")[0] in _INTEGRATIONS and not module.startswith("decent_opt.recipes")


def tell_one_shard_group(model: str, framework: str) -> None:
    """Report that a model is sharded over all ranks, so that there is nothing to compress."""
    record_active()
    print_rank0(
        f"{model} trains with plain {framework}, because all ranks form one shard group. If their connection is slow, "
        "set a smaller shard_group_size."
    )
