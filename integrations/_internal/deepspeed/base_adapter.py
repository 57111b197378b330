"""What the adapters of all ZeRO stages share."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch.distributed as dist

from decent_opt.integrations._internal.attachment import EngineAdapter, distinct_groups
from decent_opt.integrations._internal.replacements import Replacements


class DeepSpeedAdapter(EngineAdapter):
    """An engine spans all ranks, and its step goes on after that of the base optimizer."""

    _engine: Any

    def peer_groups(self) -> list[dist.ProcessGroup]:
        return distinct_groups(filter(None, [dist.group.WORLD]))

    def follow_steps(self, callback: Callable[[object], None], hooks: Replacements) -> None:
        hooks.after(self._engine, "_take_model_step", partial(callback, self._engine))
