"""The all-gather with which ZeRO-1 and ZeRO-2 end a step.

Every rank has the whole model, so differences are decoded against the live weights. Only this rank's own partition is
copied, just before the step. A rank on which the script has edited other partitions receives them raw.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from decent_opt._patching import replaced
from decent_opt._private_api import ZERO2_WEIGHTS
from decent_opt.exchange.sharded import Collectives, ShardedCollectives


class Stage2Weights:
    """Replaces the all-gather of one ZeRO optimizer or `BF16_Optimizer`."""

    def __init__(self, zero: Any, sharded: ShardedCollectives) -> None:
        ZERO2_WEIGHTS.check(zero)
        from deepspeed.runtime import utils

        self._zero = zero
        self._sharded = sharded
        self._utils = utils
        self._plain = utils.all_gather_into_tensor_dp_groups
        self._remember()  # now, so that the copy gets its memory before the held gradients do

    @contextmanager
    def compressed_step(self) -> Iterator[None]:
        """Replace the all-gather of the optimizer step inside the context."""
        self._remember()
        with replaced(self._utils, all_gather_into_tensor_dp_groups=self._all_gather):
            yield

    def _remember(self) -> None:
        zero = self._zero
        flats = zero.bit16_groups_flat if hasattr(zero, "bit16_groups_flat") else zero.bf16_groups_flat
        for index, flat in enumerate(flats):
            if (collectives := self._sharded.over(zero.real_dp_process_group[index])) is not None:
                collectives.weights.remember(index, flat.detach())

    def _all_gather(self, flats: Sequence[Tensor], partitions: Sequence[Any], groups: Sequence[Any]) -> None:
        together: dict[Collectives, dict[int, Tensor]] = {}  # Parameter groups share their round trips.
        for index, flat in enumerate(flats):
            if (collectives := self._sharded.over(groups[index])) is None:
                self._plain([flat], [partitions[index]], [groups[index]])
            else:
                together.setdefault(collectives, {})[index] = flat.data
        for collectives, buffers in together.items():
            collectives.weights.refresh_(buffers)
