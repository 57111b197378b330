"""The adapter of Horovod's optimizer, through which the launcher can pause it.

Horovod has a transport of its own, and its ranks connect in their first step, so `reducer.py` owns the all-reduce.
"""

from __future__ import annotations

import os
from typing import Any

import torch

from decent_opt.exchange.attachment import Attachment, EngineAdapter
from decent_opt.exchange.layout import Layout
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.horovod.quantized import replace_exchange
from decent_opt.integrations._internal.horovod.transport import hvd
from decent_opt.monitoring.engine_info import EngineInfo


class HorovodAdapter(EngineAdapter):
    """Replaces the gradient exchange of an optimizer that has passed `check_optimizer`. It does not communicate."""

    info = EngineInfo("Horovod", supports_local_steps=False)
    exchanges_once_per_step = True

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._attachment: Attachment | None = None
        # Wrapped now, because a rank without gradients attaches inside this method. It keeps the attachment alive.
        Replacements().after(optimizer, "synchronize", self._count_exchange)
        self._is_in_step = False
        self._was_explicit = False  # whether the script has made the latest call of `synchronize`
        optimizer.register_step_pre_hook(lambda *_: setattr(self, "_is_in_step", True))
        optimizer.register_step_post_hook(lambda *_: setattr(self, "_is_in_step", False))

    def layout(self) -> Layout:
        device = next(iter(self._optimizer._requires_update)).device
        return Layout(modules=[], ranks=self._optimizer.process_set.size(), device=device)

    def install(self, attachment: Attachment) -> None:
        compression = replace_exchange(
            self._optimizer, attachment.config, attachment.monitor, attachment.replacements, counts_steps=False
        )
        attachment.state.sparse = compression.sparse

    def max_over_peers(self, values: list[float]) -> list[float]:
        own = torch.tensor([values], dtype=torch.float64, device="cpu")
        everyone = hvd.allgather(own, name="decent_opt.maximum", process_set=self._optimizer.process_set)
        return list(everyone.amax(dim=0).tolist())

    def follow_exchanges(self, attachment: Attachment) -> None:
        attachment.step_hooks.set(self, _attachment=attachment)

    def why_cannot_pause(self, other_models: int) -> str | None:
        if os.environ.get("HOROVOD_ELASTIC") == "1":
            return "workers may join an elastic run at any step"
        if self._optimizer.process_set.size() < hvd.size():
            return "its optimizer's process set has only some of the ranks"
        # One optimizer's gradients are still in flight when the other has stepped.
        return "it has several Horovod optimizers" if other_models else None

    def _count_exchange(self) -> None:
        is_repeated = self._was_explicit and self._is_in_step  # The script omits `skip_synchronize`.
        self._was_explicit = not self._is_in_step
        if self._attachment is not None and not is_repeated:
            self._attachment.begin_exchange()
            self._attachment.end_exchange()
