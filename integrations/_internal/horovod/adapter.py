"""The adapter of Horovod's optimizer, through which the launcher can pause it.

Horovod has a transport of its own, and its ranks connect in their first step, so `reducer.py` owns the all-reduce.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from decent_opt.integrations._internal.attachment import Attachment, EngineAdapter, Layout
from decent_opt.integrations._internal.horovod.quantized import replace_exchange
from decent_opt.integrations._internal.horovod.transport import hvd
from decent_opt.integrations._internal.replacements import Replacements
from decent_opt.monitoring.engine_info import EngineInfo


class HorovodAdapter(EngineAdapter):
    """Replaces the gradient exchange of an optimizer that has passed `check_optimizer`. It does not communicate."""

    info = EngineInfo("Horovod", supports_local_steps=False)

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer

    def layout(self) -> Layout:
        device = next(iter(self._optimizer._requires_update)).device
        return Layout(modules=[], ranks=self._optimizer.process_set.size(), device=device)

    def install(self, attachment: Attachment) -> None:
        self._optimizer.decent_attachment = attachment  # There is no model to keep it alive.
        replace_exchange(self._optimizer, attachment.config, attachment.monitor, attachment.replacements)

    def max_over_ranks(self, values: list[float]) -> list[float]:
        own = torch.tensor([values], dtype=torch.float64, device="cpu")
        everyone = hvd.allgather(own, name="decent_opt.maximum", process_set=self._optimizer.process_set)
        return list(everyone.amax(dim=0).tolist())

    def follow_steps(self, callback: Callable[[object], None], hooks: Replacements) -> None:
        # torch's hooks run twice, because Horovod extends `step`.
        hooks.after(self._optimizer, "step", partial(callback, self._optimizer))

    def why_steps_may_differ(self) -> str | None:
        return "workers may join an elastic run at any step" if os.environ.get("HOROVOD_ELASTIC") == "1" else None
