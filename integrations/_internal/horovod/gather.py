"""Compressed gradients for Horovod's optimizer, exchanged by all-gather when an all-reduce cannot sum the messages.

    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    gather_compressed(optimizer, "sign")                                                       # packed signs
    gather_compressed(optimizer, "random-blocks:unbiased=yes", error_feedback=False)           # independent m/n blocks

The algorithm is in `allreduce/compressed.py`.

The optimizer keeps its hooks and its `synchronize`. Horovod starts the exchange of each gradient through one method,
which is overridden on the optimizer instance. No Horovod code is copied, and no Horovod class is patched.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from decent_opt.compression import CompressorSpec
from decent_opt.compression.base import wide
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.horovod.compression import GradientCompression, Sent
from decent_opt.integrations._internal.horovod.quantized import check_optimizer
from decent_opt.integrations._internal.horovod.transport import hvd


def gather_compressed(
    optimizer: torch.optim.Optimizer, compressor: CompressorSpec, *, error_feedback: bool = True, seed: int = 0
) -> GatheredCompression:
    """Make a Horovod optimizer exchange compressed gradients by all-gather. This is a collective.

    It supports `op=hvd.Average` and `op=hvd.Sum`, `backward_passes_per_step` and process sets. Sparse gradients take
    Horovod's own path, uncompressed.

    Args:
        optimizer: The result of `hvd.DistributedOptimizer`. It is modified in place.
        compressor: A compressor name with options, or a `Compressor`.
        error_feedback: Whether to add the compression error to the next gradient. This costs one float32 copy of the
            parameters.
        seed: The seed for random compressors.

    Returns:
        The compression state. Save it in one file per rank.

    Raises:
        ConfigError, Disagreement: On every rank, if the configuration is invalid or differs between ranks.
    """
    check_optimizer(optimizer, "gather_compressed")
    horovod: Any = optimizer
    requirements = {
        "groups": (not getattr(horovod, "_groups", None), "None (Horovod groups only all-reduces)"),
        "sparse_as_dense": (not getattr(horovod, "sparse_as_dense", False), "False"),
        "gradient_predivide_factor": (getattr(horovod, "gradient_predivide_factor", 1.0) == 1.0, "1 (no sum is sent)"),
    }
    for field, (is_met, allowed) in requirements.items():
        if not is_met:
            raise ConfigError(f"{field} must be {allowed} with gather_compressed.")
    state = GatheredCompression(horovod, compressor, error_feedback=error_feedback, seed=seed)
    horovod._compression = state
    horovod._allreduce_grad_async = state.start
    return state


class GatheredCompression(GradientCompression):
    """State of `gather_compressed`.

    Args:
        optimizer: The result of `hvd.DistributedOptimizer`.
        compressor: A compressor name with options, or a `Compressor`.
        options: Further arguments of `GradientCompression`.
    """

    def __init__(self, optimizer: Any, compressor: CompressorSpec, **options: Any) -> None:
        # Use the order of the parameter groups, because Horovod sorts its own list by name.
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        ordered = [(optimizer._parameter_names[p], p) for p in parameters]
        super().__init__(ordered, compressor, process_set=optimizer.process_set, **options)
        self._process_set = optimizer.process_set
        self._start_sparse = optimizer._sparse_allreduce_grad_async
        self._weight = 1 / self._transport.size if optimizer.op == hvd.Average else 1.0

    def start(self, parameter: Tensor) -> tuple[Any, Sent | None]:
        """Start the exchange of a parameter's gradient. Horovod calls this once per step, in any parameter order."""
        if parameter.grad is None:  # Other workers may have a gradient for this parameter.
            parameter.grad = torch.zeros_like(parameter)
        name = self._names[parameter]
        if parameter.grad.is_sparse:
            handle, _ = self._start_sparse(parameter, name)
            return handle, None
        sent = self._begin(parameter)
        with torch.no_grad():
            message = sent.exchange.encode_(parameter.grad.reshape(-1).to(wide(parameter.dtype), copy=True))
        self.bytes_sent += message.nbytes
        return hvd.allgather_async(message, name=f"decent_opt.gather.{name}", process_set=self._process_set), sent

    @torch.no_grad()
    def decompress(self, gathered: Tensor, sent: Sent | None) -> Tensor:
        """Decode all workers' messages into the gradient. Sparse gradients are returned unchanged."""
        if sent is None:
            return gathered
        messages = gathered.view(self._transport.size, -1)
        return sent.shaped(sent.exchange.decode_(messages, sent.new_gradient(), self._weight))
