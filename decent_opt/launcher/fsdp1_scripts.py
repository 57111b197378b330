"""Run an unmodified FSDP1 script. Its collectives are replaced at the first forward pass, which determines the root.

Replicas connect only at the first pass that trains, because one of them may evaluate alone before that.
"""

from __future__ import annotations

from functools import wraps
from typing import Any

import torch
from torch import nn

from decent_opt._compile import untraced
from decent_opt._patching import patch
from decent_opt._private_api import FSDP1_SHARDS, LAUNCHER_FSDP1
from decent_opt.config.merge import merge
from decent_opt.exchange.attachment import attach, attachment_of
from decent_opt.integrations._internal.fallback import is_left_plain
from decent_opt.integrations._internal.fsdp1.options import check_options
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.launcher.decision import (
    plain_if_unsupported,
)
from decent_opt.launcher.messages import (
    announce,
    print_rank0,
)
from decent_opt.monitoring.activity import record_active
from decent_opt.monitoring.process import process

MODULE = "torch.distributed.fsdp.fully_sharded_data_parallel"


def patch_fsdp1(module: Any) -> None:
    """Make `FullyShardedDataParallel` attach its adapter."""
    original_init = module.FullyShardedDataParallel.__init__
    original_pre_forward: Any = getattr(module, "_root_pre_forward", None)

    @wraps(original_init)
    def __init__(self: nn.Module, *args: Any, **kwargs: Any) -> None:
        original_init(self, *args, **kwargs)
        with plain_if_unsupported(self):
            LAUNCHER_FSDP1.check(self)
        record_active()  # The script may step its optimizer, or end, before the first forward pass.

    @untraced
    def pre_forward(unit: Any, *args: Any, **kwargs: Any) -> Any:
        inputs = original_pre_forward(unit, *args, **kwargs)
        if not (script.has_trained.get(unit) or is_left_plain(unit)) and unit._is_root:
            trains = torch.is_grad_enabled() and any(parameter.requires_grad for parameter in unit.parameters())
            if trains or unit not in script.has_trained:
                with torch.inference_mode(False), torch.no_grad(), plain_if_unsupported(unit):
                    _connect(unit, trains)
                script.has_trained[unit] = trains
        return inputs

    patch(f"{MODULE}.FullyShardedDataParallel", __init__=__init__)
    if original_pre_forward is not None:  # Otherwise the constructor reports it, and scripts without FSDP1 still work.
        patch(MODULE, _root_pre_forward=pre_forward)


def _connect(root: Any, trains: bool) -> None:
    """Replace the model's collectives, unless an integration has. Collective over the ranks of this pass.

    Raises:
        ConfigError: If the model trains, and an option cannot apply to FSDP1.
    """
    from decent_opt.integrations._internal.fsdp1.adapter import FSDP1Adapter

    name = type(root.module).__name__
    earlier = attachment_of(root)
    config = merge() if earlier is None else earlier.config
    if trains:
        config = config.for_shards()
        check_options(config)
    elif config.has_rounds or config.has_random_blocks:  # It may be the teacher of another framework's model.
        print_rank0(f'left alone: {name}, because FSDP1 needs algorithm="allreduce" or "sparse"')
        return
    handles = list(filter(None, (getattr(module, "_handle", None) for module in root.modules())))
    FSDP1_SHARDS.check(*handles, *(getattr(handle, "flat_param", None) for handle in handles))
    if earlier is not None and not (trains and getattr(earlier.adapter, "lacks_replicas", False)):
        return
    adapter = FSDP1Adapter(root, trains)
    attachment = attach(adapter, config)
    if not (adapter.lacks_replicas or process.served_optimizers or script.trainer_accelerators):
        announce(attachment, name, " with FSDP1")
