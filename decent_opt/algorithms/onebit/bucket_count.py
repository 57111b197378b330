"""Choose between buckets of a fixed size and a fixed number of buckets in 1-bit sync.

On an accelerator, a round costs the host the same kernel launches for every bucket, whatever its size. Unless the user
sets `bucket_mb`, a new run there splits the model into about `ON_ACCELERATORS` buckets. That is enough to overlap the
copies, the messages and the reducers' work, and it keeps the scratch memory of one bucket a small share of the model.

The reducers' state is stored by bucket, so a saved run keeps its choice, on any device. The choice is stored under
`MAX_BUCKETS` in the parameter groups. Runs with buckets of `bucket_mb` have no such entry. A loaded state with
neither this entry nor any per-bucket state chooses like a new run: plain torch.distributed.checkpoint drops both.
"""

from __future__ import annotations

from typing import Any, cast

from decent_opt.communication import Transport
from decent_opt.config import DecentConfig
from decent_opt.state.optimizer_state import OF_BUCKETS
from decent_opt.state.param_groups import MAX_BUCKETS
from decent_opt.state.replica import Replica

ON_ACCELERATORS = 16


class BucketCount:
    """The number of buckets that a run aims for. Create a new one after every start, load and change of workers.

    Attributes:
        value: the number, or 0 for buckets of `bucket_mb`.
    """

    def __init__(self, replica: Replica, config: DecentConfig) -> None:
        optimizer = replica.optimizer
        self._replica = replica
        self._has_size = config.bucket_mb is not None
        self._has_bucket_state = any(entries.keys() & OF_BUCKETS for entries in optimizer.state.values())
        self._agreed = False
        self.value: int = 0 if self._has_size else optimizer.param_groups[0].get(MAX_BUCKETS, 0)

    def agree(self, transport: Transport) -> None:
        """Settle on one number for all workers, and store it. Collective in the first call.

        The entry is not written before the first round, so that older checkpoints fit a new optimizer's template.
        """
        if self._agreed:
            return
        on_accelerator = any(p.device.type != "cpu" for p in self._replica.trainable().values())
        answers = transport.gather((self._has_size, self.value, on_accelerator, self._has_bucket_state))
        has_size, saved, on_accelerator, has_bucket_state = map(max, zip(*cast("list[Any]", answers), strict=True))
        if has_size:
            self.value = 0
        elif saved or has_bucket_state:
            self.value = saved
        elif on_accelerator:  # Workers on CPUs follow.
            self.value = ON_ACCELERATORS
        self._agreed = True
        self._store()

    def _store(self) -> None:
        optimizer = self._replica.optimizer
        if optimizer.param_groups[0].get(MAX_BUCKETS, 0) != self.value:
            for entries in optimizer.state.values():
                for key in OF_BUCKETS:  # They describe other buckets, possibly of the same total size.
                    entries.pop(key, None)
        for group in optimizer.param_groups:
            if self.value:
                group[MAX_BUCKETS] = self.value
            else:
                group.pop(MAX_BUCKETS, None)
