"""What the adapters of all ZeRO stages share."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

from decent_opt.integrations._internal.attachment import EngineAdapter, distinct_groups


class DeepSpeedAdapter(EngineAdapter):
    """An engine spans all ranks."""

    _engine: Any

    def peer_groups(self) -> list[dist.ProcessGroup]:
        return distinct_groups(filter(None, [dist.group.WORLD]))
