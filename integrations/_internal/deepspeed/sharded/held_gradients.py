"""When the gradient adapters of all ZeRO stages complete their held gradients, outside a backward pass."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from decent_opt.algorithms.sharded.collectives import ShardedCollectives
from decent_opt.integrations._internal.hooks import call_before


class HeldGradients(ABC):
    """Completes one optimizer's gradients before its step. Subclasses call `_on_access` before the script sees them."""

    def __init__(self, engine: Any, sharded: ShardedCollectives) -> None:
        self._engine = engine
        self._zero = engine.optimizer
        self._sharded = sharded
        # A script that manages accumulation itself can step without a backward pass at the boundary.
        call_before(self._zero, "step", self._complete)
        if hasattr(self._zero, "finalize_gradient_accumulation_boundary"):
            call_before(self._zero, "finalize_gradient_accumulation_boundary", self._complete)

    def _on_access(self) -> None:
        self._sharded.check_collective_access()
        self._complete()

    @abstractmethod
    def _complete(self) -> None:
        """Add all held parts to DeepSpeed's gradients. Collective."""
