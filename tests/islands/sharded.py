"""The options and the flattened parameters of an island that FSDP2 shards."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.tensor import DTensor


def flat(tensors: Any) -> list[float]:
    whole = [tensor.full_tensor() if isinstance(tensor, DTensor) else tensor for tensor in tensors]
    return torch.cat([tensor.detach().flatten() for tensor in whole]).tolist()


OPTIONS = {
    "parameters": {"algorithm": "pd", "period": 2},
    "signs": {"algorithm": "onebit"},
    "overlap": {"algorithm": "pd", "period": 4, "overlap_steps": 1},
}
