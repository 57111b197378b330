"""The quantized all-reduce for a worker with local steps, which averages gradients while its learning rate is high."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from decent_opt.communication.transport import world_of
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.state import ExchangeState
from decent_opt.replica.bucket import not_finite
from decent_opt.replica.transports import Transports


class QuantizedMean:
    """Runs the quantized all-reduce over a worker's transports, on the calling thread. Construction is collective."""

    def __init__(self, transports: Transports, bits: int, bucket_bytes: int) -> None:
        self.transports = transports
        # The ranks of a host divide the messages. The mean of all ranks weights unequal hosts by their ranks.
        world = world_of(transports.inter_node)
        host = transports.intra_node if transports.each_holds_all and world is None else None
        self._allreduce = QuantizedAllReduce(
            world or transports.inter_node, bits, intra_node=host, bucket_bytes=bucket_bytes, state=ExchangeState(bits)
        )

    def average_(self, parameters: Sequence[Tensor], report: Callable[[list[int]], object] | None = None) -> int:
        """Replace the parameters' gradients with their mean, and return the bytes sent. Collective.

        Args:
            report: Receives the indices of the gradients that are not finite. This requires a host sync.
        """
        gradients = [p.grad for p in parameters if p.grad is not None]
        if report is not None and gradients:
            values = [one.coalesce().values() if one.is_sparse else one for one in gradients]
            report(not_finite(values).nonzero().flatten().tolist())
        for gradient in gradients:
            if not gradient.is_sparse:
                gradient.nan_to_num_(0.0, 0.0, 0.0)
        filled = {p: p.grad for p in parameters if p.grad is not None and p.numel()}
        self._allreduce.average_(list(filled.values()), list(filled))
        self._allreduce.running_sums.end_exchange()
        return sum(self._allreduce.meter.end_step().traffic.sent.values())
