"""Choose between buckets of a fixed size and a fixed number of buckets in 1-bit sync.

On an accelerator, a round costs the host the same kernel launches for every bucket, whatever its size. Unless the user
sets `bucket_mb`, a new run there splits the model into about `ON_ACCELERATORS` buckets. That is enough to overlap the
copies, the messages and the reducers' work, and it keeps the scratch memory of one bucket a small share of the model.

The reducers' state is stored by bucket, so a saved run keeps its choice, on any device. The choice is stored under
`MAX_BUCKETS` in the parameter groups. Runs with buckets of `bucket_mb` have no such entry.
"""

from __future__ import annotations

from typing import cast

from decent_opt.communication import Transport
from decent_opt.config import DecentConfig
from decent_opt.state.param_groups import MAX_BUCKETS, ROUND
from decent_opt.state.replica import Replica

ON_ACCELERATORS = 16


class BucketCount:
    """The number of buckets that a run aims for. Create a new one after every start, load and change of workers.

    Attributes:
        value: the number, or 0 for buckets of `bucket_mb`.
    """

    def __init__(self, replica: Replica, config: DecentConfig) -> None:
        group = replica.optimizer.param_groups[0]
        self._replica = replica
        self._has_size = "bucket_mb" in config.model_fields_set
        self._is_new_run = not group.get(ROUND)
        self._agreed = False
        self.value: int = 0 if self._has_size else group.get(MAX_BUCKETS, 0)

    def agree(self, transport: Transport) -> None:
        """Settle on one number for all workers, and store it. Collective in the first call.

        The entry is not written before the first round, so that older checkpoints fit a new optimizer's template.
        """
        if self._agreed:
            return
        wanted = self.value
        on_accelerator = any(p.device.type != "cpu" for p in self._replica.trainable().values())
        if self._is_new_run and on_accelerator and not self._has_size:
            wanted = ON_ACCELERATORS
        # An explicit size wins. Otherwise workers on CPUs follow those on accelerators.
        _, self.value = max(cast("list[tuple[bool, int]]", transport.gather((self._has_size, wanted))))
        self._agreed = True
        for group in self._replica.optimizer.param_groups:
            if self.value:
                group[MAX_BUCKETS] = self.value
            else:
                group.pop(MAX_BUCKETS, None)
