"""The quantized all-reduce. It is not simulated: the package averages the gradients, on one thread per worker."""

from __future__ import annotations

import statistics
from typing import Any

from torch import Tensor

from benchmarks.simulator.local import Workers
from benchmarks.simulator.task import tensors
from decent_opt.collectives.allreduce.quantized import QuantizedAllReduce
from decent_opt.communication import connect
from decent_opt.testing import run_ranks


class Quantized(Workers):
    """Every worker steps on the result of `QuantizedAllReduce`."""

    def __init__(self, *args: Any, bits: int = 4) -> None:
        super().__init__(*args)
        self.code_bits = bits

    def step(self, G: Tensor, lr: float) -> None:
        sent = run_ranks(self._average_, self.n, "loopback", (tensors(G),))
        self.bits += 8 * statistics.mean(sent) / G.shape[1]
        super().step(G, lr)

    def _average_(self, rank: int, gradients: list[Tensor]) -> int:
        """Average this worker's gradients in place, and return the bytes that it sent."""
        allreduce = QuantizedAllReduce(connect(), self.code_bits)  # stateless, so a new one per step does the same
        allreduce.average_([gradient[rank] for gradient in gradients])
        allreduce.end_step()
        return allreduce.monitor.totals["gradient"].bytes_sent
