"""The quantized all-reduce for Horovod's optimizer.

    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    quantize_gradients(optimizer, bits=4)

An object passed as `compression=` cannot do this: Horovod sums whatever `compress` returns, one tensor at a time, and
quantized messages cannot be summed. So, as in `gather.py`, the one method through which Horovod starts the exchange of
a gradient is overridden on the optimizer instance. Horovod's hooks still decide when a gradient is complete, and its
`synchronize` still waits for the result. The exchange itself is in `reducer.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor

from decent_opt._private_api import HOROVOD, HOROVOD_OPTIMIZER, check_instance
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.horovod.reducer import Reducer
from decent_opt.integrations._internal.horovod.transport import hvd
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.estimate import Usage


def quantize_gradients(
    optimizer: torch.optim.Optimizer,
    bits: int = 4,
    *,
    host_size: int | Literal["auto"] | None = "auto",
    timeout: float = 1800.0,
    sinks: Iterable[Callable[[RoundRecord], object]] = (),
    bucket_bytes: int = 25_000_000,
    report: bool = True,
) -> QuantizedCompression:
    """Make a Horovod optimizer average its gradients with the quantized all-reduce.

    Replicas stay bit-identical, and there is no state to save. This call does not communicate, so that a worker can
    join an elastic run. The ranks compare their settings in the first step, and raise `Disagreement` if they differ.

    Args:
        optimizer: The result of `hvd.DistributedOptimizer`, with `op=hvd.Average` or `op=hvd.Sum`. It is modified in
            place. Buckets take the place of its `groups`.
        bits: The bits per gradient element: 2, 3 or 4.
        host_size: The number of consecutive ranks per host, or "auto" or None to group ranks by host name. Gradients
            are reduced exactly within a host. With 1, or on a single host, all traffic is quantized.
        timeout: Seconds after which waiting for another rank raises `PeerLost`.
        sinks: Callables that receive one record of kind "gradient" per step.
        bucket_bytes: The size of the gradients that are exchanged together.
        report: Whether rank 0 prints the method, its costs and advice to stderr.

    Returns:
        The compression that the optimizer now uses. Its `monitor` counts the bytes.

    Raises:
        ConfigError: If an argument or an option of the optimizer is not supported.
    """
    DecentConfig(bits=bits, host_size=host_size, timeout=timeout, report=report)  # Raises if a value is invalid.
    HOROVOD.check()
    if not hasattr(optimizer, "_allreduce_grad_async"):
        raise ConfigError(f"optimizer must come from hvd.DistributedOptimizer, got {type(optimizer).__name__}.")
    horovod: Any = optimizer
    op = getattr(horovod, "op", hvd.Adasum)  # Adasum's optimizer class has no such attribute.
    if op not in (hvd.Average, hvd.Sum):
        names = {hvd.Adasum: "Adasum", hvd.Min: "Min", hvd.Max: "Max", hvd.Product: "Product"}
        raise ConfigError(f"op must be hvd.Average or hvd.Sum with quantize_gradients, got hvd.{names[op]}.")
    check_instance("horovod", "DistributedOptimizer", optimizer, HOROVOD_OPTIMIZER)
    if horovod._compression is not hvd.Compression.none:
        name = getattr(horovod._compression, "__name__", type(horovod._compression).__name__)
        raise ConfigError(f"compression must be hvd.Compression.none with quantize_gradients, got {name}. Remove it.")

    parameters = {horovod._parameter_names[p]: p for p in horovod._requires_update}
    reducer = Reducer(parameters, horovod.process_set, bits, host_size or "auto", timeout, Monitor(sinks), bucket_bytes)
    reducer.monitor.report.enabled = report
    reducer.monitor.report.usage = Usage.HOROVOD
    reducer.monitor.report.engine = "Horovod"
    compression = QuantizedCompression(horovod, reducer)
    horovod._compression = compression
    horovod._allreduce_grad_async = compression.start
    horovod._groups = None  # Horovod would all-reduce a group without calling the method above.
    # Horovod forgets the step in progress when a state is loaded, as elastic training does after a failure.
    optimizer.register_load_state_dict_pre_hook(lambda *_: reducer.discard_step())
    return compression


class QuantizedCompression:
    """The result of `quantize_gradients`, which passes gradients between Horovod's optimizer and the reducer.

    Attributes:
        monitor: The `Monitor` that receives one record per step.
    """

    def __init__(self, optimizer: Any, reducer: Reducer) -> None:
        self.monitor = reducer.monitor
        self._optimizer = optimizer
        self._reducer = reducer

    def start(self, parameter: Tensor) -> tuple[Callable[[], Tensor], None]:
        """Start the exchange of a parameter's gradient, and return a function that waits for the result.

        Horovod calls this once per parameter and step, in any order, and for all parameters before it waits for one.
        """
        name = self._optimizer._parameter_names[parameter]
        if parameter.grad is None:  # Other workers may have a gradient for this parameter.
            parameter.grad = torch.zeros_like(parameter)
        if parameter.grad.is_sparse and not self._optimizer.sparse_as_dense:
            self._reducer.add(name, None)
            gather, _ = self._optimizer._sparse_allreduce_grad_async(parameter, name)
            return partial(self._wait_for_sparse, gather), None
        gradient = parameter.grad.to_dense()
        self._reducer.add(name, gradient)
        return partial(self._wait_for_dense, gradient), None

    def decompress(self, gradient: Tensor, context: None) -> Tensor:
        """Return the gradient, which is already decoded. Horovod calls this with every result."""
        return gradient

    def _wait_for_dense(self, gradient: Tensor) -> Tensor:
        self._reducer.finish_step()
        if self._optimizer.op == hvd.Sum:
            gradient.mul_(self._optimizer.process_set.size())
        return gradient

    def _wait_for_sparse(self, gather: Callable[[], Tensor]) -> Tensor:
        self._reducer.finish_step()
        return gather()
