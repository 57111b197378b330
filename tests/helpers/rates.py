"""An optimizer that records the hyperparameters with which it updates."""

from __future__ import annotations

from typing import Any

import pytest
import torch


class RecordingAdamW(torch.optim.AdamW):
    """Records the rate and the weight decay of each group's update in `used`, which its shallow copies share."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.used: list[tuple[float, float]] = []

    def _init_group(self, group: dict[str, Any], *args: Any) -> Any:
        self.used.append((float(group["lr"]), group["weight_decay"]))
        return super()._init_group(group, *args)

    def factors(self) -> list[float]:
        """Return the factors on a constant rate, after checking that the decay and the script's values are intact."""
        rate, decay = float(self.defaults["lr"]), self.defaults["weight_decay"]
        assert all((group["lr"], group["weight_decay"]) == (rate, decay) for group in self.param_groups)
        assert all(lr * weight_decay == pytest.approx(rate * decay) for lr, weight_decay in self.used)
        return [lr / rate for lr, _ in self.used]
