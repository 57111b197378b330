"""`optimizer.join()`: let workers that have run out of batches take empty steps until all have."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from decent_opt.errors import ConfigError
from decent_opt.local_steps.algorithm import Algorithm


class UnevenData:
    """Tracks whether any worker still has batches; this implements `optimizer.join()`.

    Attributes:
        has_batches: whether this worker has batches left; None outside `until_all_are_done`.
        over: whether all workers have run out of batches.
        may_be_uneven: False for the ranks of one island, which must take all steps together.
    """

    def __init__(self, algorithm: Algorithm) -> None:
        self.algorithm = algorithm
        self.has_batches: bool | None = None
        self.over = False
        self.may_be_uneven = True

    @contextmanager
    def until_all_are_done(self, empty_step: Callable[[], object]) -> Iterator[None]:
        """After the block, call `empty_step` until no worker has a batch left. All workers leave at the same step.

        Raises:
            ConfigError: this worker's data may not be uneven.
        """
        if not self.may_be_uneven:
            raise ConfigError(
                "Islands must have one rank to use join() with meet, got several. Give all ranks the same number of "
                "batches."
            )
        self.has_batches = True
        self.over = self.algorithm.transport.size == 1
        try:
            yield
            self.has_batches = False
            while not self.over:
                empty_step()
        finally:
            self.has_batches = None
            self.over = False

    def anyone_goes_on(self) -> bool:
        """Return whether any worker has batches. Call it before each exchange; collective in `until_all_are_done`."""
        if self.has_batches is None or self.over:
            return not self.over
        active = torch.tensor([float(self.has_batches)]).to(self.algorithm.replica.device)
        self.algorithm.transport.average_([active])
        self.over = not bool(active)
        return not self.over

    def share_rates(self, base: torch.optim.Optimizer) -> None:
        """Give a worker without batches, whose scheduler stands still, the others' learning rates. Collective."""
        if self.has_batches is None:
            return
        own = [float(group["lr"]) for group in base.param_groups] if self.has_batches else None
        rates = next(filter(None, self.algorithm.transport.gather(own)))
        if own is None:
            for group, rate in zip(base.param_groups, rates, strict=True):
                group["lr"] = group["lr"].fill_(rate) if isinstance(group["lr"], torch.Tensor) else rate
