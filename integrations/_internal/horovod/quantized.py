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
from weakref import WeakSet

import torch
from torch import Tensor

from decent_opt._private_api import HOROVOD, HOROVOD_OPTIMIZER, check_instance
from decent_opt.config import DecentConfig
from decent_opt.config.merge import warn_of_unused_command
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.horovod.reducer import TIMEOUT, Reducer
from decent_opt.integrations._internal.horovod.transport import hvd
from decent_opt.monitoring import Monitor, RoundRecord, engine_info
from decent_opt.monitoring.usage import Usage

optimizers: WeakSet[Any] = WeakSet()  # Those whose exchange is replaced, or will be with their first gradient.


def quantize_gradients(
    optimizer: torch.optim.Optimizer,
    bits: int = 4,
    *,
    host_size: int | Literal["auto"] | None = "auto",
    timeout: float = TIMEOUT,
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
    bucket_mb = (bucket_bytes + 0.5) / 1e6  # The conversion back to bytes rounds down.
    config = DecentConfig(bits=bits, host_size=host_size, timeout=timeout, report=report, bucket_mb=bucket_mb)
    warn_of_unused_command("quantize_gradients", config.given())
    horovod: Any = optimizer
    check_optimizer(horovod, "quantize_gradients")
    if horovod._compression is not hvd.Compression.none:
        name = compression_name(horovod)
        raise ConfigError(f"compression must be hvd.Compression.none with quantize_gradients, got {name}. Remove it.")
    monitor = Monitor(sinks)
    monitor.report.usage = Usage.HOROVOD
    monitor.report.info = engine_info.HOROVOD
    return replace_exchange(horovod, config, monitor, Replacements())


def check_optimizer(optimizer: Any, caller: str) -> None:
    """Raise `ConfigError` unless this is a Horovod optimizer that averages or sums its gradients."""
    HOROVOD.check()
    if not hasattr(optimizer, "_allreduce_grad_async"):
        raise ConfigError(f"optimizer must come from hvd.DistributedOptimizer, got {type(optimizer).__name__}.")
    op = getattr(optimizer, "op", hvd.Adasum)  # Adasum's optimizer class has no such attribute.
    if op not in (hvd.Average, hvd.Sum):
        names = {hvd.Adasum: "Adasum", hvd.Min: "Min", hvd.Max: "Max", hvd.Product: "Product"}
        raise Unsupported(f"op must be hvd.Average or hvd.Sum with {caller}, got hvd.{names[op]}.")
    check_instance("horovod", "DistributedOptimizer", optimizer, HOROVOD_OPTIMIZER)


def compression_name(optimizer: Any) -> str:
    """Return the name of a Horovod optimizer's `compression`, which is a class or an instance."""
    return str(getattr(optimizer._compression, "__name__", type(optimizer._compression).__name__))


def replace_exchange(
    optimizer: Any, config: DecentConfig, monitor: Monitor, replacements: Replacements, counts_steps: bool = True
) -> QuantizedCompression:
    """Replace the gradient exchange of an optimizer that has passed `check_optimizer`."""
    stepped = (p for group in optimizer.param_groups for p in group["params"] if p in optimizer._requires_update)
    parameters = {optimizer._parameter_names[p]: p for p in (*stepped, *optimizer._requires_update)}
    reducer = Reducer(parameters, optimizer.process_set, config, monitor)
    reducer.counts_steps = counts_steps
    compression = QuantizedCompression(optimizer, reducer)
    optimizers.add(optimizer)
    # Horovod would all-reduce a group without calling `_allreduce_grad_async`.
    replacements.set(optimizer, _compression=compression, _allreduce_grad_async=compression.start, _groups=None)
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
        self.sparse = reducer.sparse
        self._optimizer = optimizer
        self._reducer = reducer
        self._replaces_fp16 = optimizer._compression is hvd.Compression.fp16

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
        if self._needs_copy(parameter):
            gradient = gradient.clone()
        self._reducer.add(name, gradient)
        return partial(self._wait_for_dense, gradient), None

    def decompress(self, gradient: Tensor, context: None) -> Tensor:
        """Return the gradient, which is already decoded. Horovod calls this with every result."""
        return gradient

    def _needs_copy(self, parameter: Tensor) -> bool:
        """Return whether others may access the gradient during its exchange, without a race in plain Horovod.

        With fp16, Horovod exchanges a copy. And it serves all optimizers on one thread, while each has its own here.
        """
        return self._replaces_fp16 or sum(parameter in optimizer._requires_update for optimizer in optimizers) > 1

    def _wait_for_dense(self, gradient: Tensor) -> Tensor:
        self._reducer.finish_step()
        if self._optimizer.op == hvd.Sum:
            gradient.mul_(self._optimizer.process_set.size())
        return gradient

    def _wait_for_sparse(self, gather: Callable[[], Tensor]) -> Tensor:
        self._reducer.finish_step()
        return gather()
