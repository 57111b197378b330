"""Compressed gradients for Horovod's optimizer, exchanged by all-gather when an all-reduce cannot sum the messages.

    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    gather_compressed(optimizer, "sign")                                                       # packed signs
    gather_compressed(optimizer, "random-blocks:unbiased=yes", error_feedback=False)           # independent m/n blocks

For each parameter, worker i has a gradient g_i, an error-feedback residual e_i (initially zero) and a compressor Q:

    p_i = g_i + e_i        q_i = Q(p_i)        e_i <- p_i - q_i        gradient <- (1/n) sum_j q_j

Without error feedback, p_i = g_i. The sum runs in rank order, so the result is bit-identical on all workers. The codec
is in `decent_opt/collectives/allreduce/all_gather.py`.

Each worker sends n - 1 messages. This is more traffic than an uncompressed all-reduce once n times the bits per element
exceeds about 64. To reduce traffic at any n, exchange parameters instead (`decentralize`).

The optimizer keeps its hooks and its `synchronize`. Horovod starts the exchange of each gradient through one method,
which is overridden on the optimizer instance. No Horovod code is copied, and no Horovod class is patched.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from decent_opt._private_api import COMPRESSED_GRADIENTS, HOROVOD, HOROVOD_OPTIMIZER, check_instance
from decent_opt.collectives.allreduce.all_gather import ErrorFeedbackCodec, Piece
from decent_opt.compression import CompressorSpec, Key
from decent_opt.compression.base import wide
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.horovod.compression import GradientCompression, Sent, Slot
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
    HOROVOD.check()
    COMPRESSED_GRADIENTS.check()
    if not hasattr(optimizer, "_allreduce_grad_async"):
        raise ConfigError(f"optimizer must come from hvd.DistributedOptimizer, got {type(optimizer).__name__}.")
    horovod: Any = optimizer
    requirements = {
        "op": (getattr(horovod, "op", hvd.Adasum) in (hvd.Average, hvd.Sum), "hvd.Average or hvd.Sum"),
        "groups": (not getattr(horovod, "_groups", None), "None (Horovod groups only all-reduces)"),
        "sparse_as_dense": (not getattr(horovod, "sparse_as_dense", False), "False"),
        "gradient_predivide_factor": (getattr(horovod, "gradient_predivide_factor", 1.0) == 1.0, "1 (no sum is sent)"),
    }
    for field, (is_met, allowed) in requirements.items():
        if not is_met:
            raise ConfigError(f"{field} must be {allowed} with gather_compressed.")
    check_instance("horovod", "DistributedOptimizer", optimizer, HOROVOD_OPTIMIZER)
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
        self._weight = 1 / self.size if optimizer.op == hvd.Average else 1.0

    def start(self, parameter: Tensor) -> tuple[Any, Sent | None]:
        """Start the exchange of a parameter's gradient. Horovod calls this once per step, in any parameter order."""
        if parameter.grad is None:  # Other workers may have a gradient for this parameter.
            parameter.grad = torch.zeros_like(parameter)
        if parameter.grad.is_sparse:
            name = next(slot.name for slot in self.slots if slot.parameter is parameter)
            handle, _ = self._start_sparse(parameter, name)
            return handle, None
        message, sent = self.compress(parameter.grad)
        name = f"decent_opt.gather.{sent.slot.name}"
        return hvd.allgather_async(message, name=name, process_set=self._process_set), sent

    @torch.no_grad()
    def compress(self, gradient: Tensor) -> tuple[Tensor, Sent]:
        """Encode a gradient as a uint8 message: the header and Q(p), padded to a multiple of 8 bytes."""
        slot = self._slot_of(gradient)
        slot.step += 1
        sent = Sent(slot, Key(self.seed, slot.step, self.rank, slot.index))
        vector = gradient.reshape(-1).to(wide(gradient.dtype), copy=True)
        codec = self._codec(slot, vector.dtype)
        if slot.residual is not None:
            codec.add_residual_(vector, slot.residual)
            sent.vector = vector
        message = codec.encode_(vector, allow_empty=True)
        self.bytes_sent += message.nbytes
        return message, sent

    @torch.no_grad()
    def decompress(self, gathered: Tensor, sent: Sent | None) -> Tensor:
        """Decode all workers' messages into the gradient, and update the residual.

        If any worker's gradient was not finite, the result is NaN and the residual is unchanged.
        """
        if sent is None:
            return gathered
        slot = sent.slot
        messages = gathered.view(self.size, -1)
        dtype = wide(slot.parameter.dtype)
        codec = self._codec(slot, dtype)
        flag = codec.check_headers(messages, check_on_device=False, name=slot.name)
        if slot.residual is not None and sent.vector is not None:
            codec.update_residual_(slot.residual, sent.vector, messages, flag)
        gradient = torch.zeros(slot.layout.numel, dtype=dtype, device=gathered.device)
        codec.accumulate_(gradient, messages, self._weight)
        return gradient.add_(flag).view(slot.parameter.shape).to(slot.parameter.dtype)

    def _codec(self, slot: Slot, dtype: torch.dtype) -> ErrorFeedbackCodec:
        """Return the codec for a parameter's current step. The whole gradient is one piece."""
        piece = Piece(slot.layout, slot.index, self.compressor.nbytes(slot.layout, dtype), slot.scale)
        return ErrorFeedbackCodec(self.compressor, [piece], self.seed, slot.step, self.rank)
