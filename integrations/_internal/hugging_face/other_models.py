"""Cache the weights of models that are sharded across hosts but not trained, such as a teacher or reference model."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from accelerate import Accelerator
from torch import nn
from torch.distributed.fsdp import FSDPModule

from decent_opt.config import DecentConfig
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.deepspeed.attaching import attach_engine
from decent_opt.integrations._internal.fallback import is_left_plain
from decent_opt.integrations._internal.fsdp1 import adapter as fsdp1
from decent_opt.integrations._internal.hugging_face.layout import is_fsdp1, keeps_sharding


def compress_other_models(accelerator: Accelerator, objects: Iterable[object], config: DecentConfig) -> None:
    """Attach to the sharded models among the objects that are still plain, after the trained ones. Collective."""
    models: list[Any] = [item for item in objects if isinstance(item, nn.Module) and not is_left_plain(item)]
    if is_fsdp1(accelerator):
        fsdp1.compress_other_models(models, config)
    elif keeps_sharding(accelerator):
        for model in models:
            is_part = any(model is part for other in models if other is not model for part in other.modules())
            if not is_part and attachment_of(model) is None:
                _attach(model, config)


def _attach(model: Any, config: DecentConfig) -> None:
    if isinstance(model, nn.Module) and isinstance(model, FSDPModule):
        # Imported on demand, because other runs must not depend on the private classes of FSDP2.
        from decent_opt.integrations._internal.fsdp.allreduce import compress_as_sharded
        from decent_opt.integrations._internal.fsdp.full_model import free_gathered

        free_gathered(model)
        compress_as_sharded(model, config)
    elif hasattr(model, "zero_optimization_partition_weights") and model.zero_optimization_partition_weights():
        attach_engine(model, config)
