"""Stop a run whose sharded replicas have diverged. Averaged gradients would never bring them together again.

This is for replicas that we have created. Where the script has its own, `replica/comparison.py` only warns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.communication.gather import gather_in_group
from decent_opt.errors import Disagreement
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.replica.bucket import flatten
from decent_opt.replica.checksums import checksums
from decent_opt.replica.comparison import is_due
from decent_opt.replica.initial_sync import differing


class DivergenceCheck:
    """Compares checksums of the replicas after gradient exchanges 1, 2, 4, 8 and so on, and then periodically.

    Args:
        allreduce: The exchange between the ranks that hold the same shards.
        shards: Returns this rank's shards of the parameters that must be identical, by name.
        groups: Process groups that, one after the other, reach the other ranks of this replica.
    """

    def __init__(
        self,
        allreduce: QuantizedAllReduce,
        shards: Callable[[], dict[str, Tensor]],
        groups: Sequence[dist.ProcessGroup],
    ) -> None:
        self._transports = [one for one in (allreduce.intra_node, allreduce.transport) if one is not None]
        self._shards = shards
        self._groups = groups
        self._exchanges = 0  # not the run's step, so that a resumed run is checked early too

    def after_exchange(self) -> None:
        """Count an exchange, and raise `Disagreement` on every rank if a check is due and fails. Collective."""
        self._exchanges += 1
        if is_due(self._exchanges) and (names := self._diverged()):
            others = f" and {len(names) - 1} more" if len(names) > 1 else ""
            raise Disagreement(
                f"Parameters must be identical in all replicas, got different values of {min(names)}{others} after "
                f"gradient exchange {self._exchanges}. The script has probably loaded or changed weights, gradients or "
                "learning rates on only some ranks, or the hosts' hardware rounds differently. Make the same change in "
                'every replica, or shard one replica over all ranks (algorithm="allreduce" without shard_group_size '
                "under decent-opt run)."
            )

    @torch.no_grad()
    def _diverged(self) -> set[str]:
        """Return the names of the parameters of which any shard differs. All ranks get the same result."""
        # Tensor subclasses that wrap others, such as torchao's quantized weights, have no memory of their own.
        plain = {name: shard for name, shard in self._shards().items() if not hasattr(shard, "__tensor_flatten__")}
        # As bytes, because `checksums` would make float32 copies of floating-point tensors.
        shards = {name: flatten(shard)[0].view(torch.uint8) for name, shard in plain.items() if shard.numel()}
        digest = hash(tuple(checksums(shards).values()))
        names: set[str] = set()
        for transport in self._transports:
            answers = transport.gather((digest, names))
            names = names.union(*(found for _, found in answers))
            if any(other != digest for other, _ in answers):
                names.update(differing(transport, shards))
        for group in self._groups:
            names = names.union(*gather_in_group(names, group))
        return names
