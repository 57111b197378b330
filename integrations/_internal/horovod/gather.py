"""Compressed gradients for Horovod's optimizer by all-gather: for messages that an all-reduce cannot add up.

    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    gather_compressed(optimizer, "sign")                                                       # packed signs
    gather_compressed(optimizer, "random-blocks:unbiased=yes", error_feedback=False)           # independent m/n blocks

Of worker i, for each parameter, with gradient g_i, residual e_i (zero at first) and operator Q:

    p_i = g_i + e_i        q_i = Q(p_i)        e_i <- p_i - q_i        gradient <- (1/n) sum_j q_j

with the sums in the order of the ranks, so that all have the same bits; without error feedback p_i = g_i. The messages
of all workers go to all, n - 1 of them each: more than an all-reduce of whole gradients from about n times the bits per
element = 64 on. To send less at any n, mix parameters (`decentralize`).

The optimizer keeps its hooks and its `synchronize`. Horovod has one method that starts the exchange of one gradient,
and looks it up on the object, so a method of ours takes its place there; nothing of Horovod is copied or patched.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from decent_opt.algorithms.gradient_allreduce.all_gather import ErrorFeedbackCodec, Piece
from decent_opt.compression import CompressorSpec, Key
from decent_opt.compression.base import wide
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.horovod.compression import GradientCompression, Sent, Slot
from decent_opt.integrations._internal.horovod.transport import hvd


def gather_compressed(
    optimizer: torch.optim.Optimizer, compressor: CompressorSpec, *, error_feedback: bool = True, seed: int = 0
) -> GatheredCompression:
    """Have an optimizer of `hvd.DistributedOptimizer` exchange compressed gradients by all-gather; collective.

    It works with `op` Average and Sum, with `backward_passes_per_step` and process sets. Sparse gradients go as Horovod
    sends them, whole.

    Args:
        optimizer: what `hvd.DistributedOptimizer` returned. It is changed in place.
        compressor: a name with options, or a `Compressor`.
        error_feedback: add what a message lacked to the next one. Costs one float32 copy of the parameters.
        seed: of random compressors.

    Returns:
        The state: to be saved, one file per rank.

    Raises:
        ConfigError, Disagreement: on every rank.
    """
    if not hasattr(optimizer, "_allreduce_grad_async"):
        raise ConfigError(f"optimizer: has to come from hvd.DistributedOptimizer, got {type(optimizer).__name__}")
    horovod: Any = optimizer
    refused = {
        "op": (getattr(horovod, "op", hvd.Adasum) in (hvd.Average, hvd.Sum), "hvd.Average and hvd.Sum"),
        "groups": (not getattr(horovod, "_groups", None), "None, since Horovod groups all-reduces only"),
        "sparse_as_dense": (not getattr(horovod, "sparse_as_dense", False), "False"),
        "gradient_predivide_factor": (getattr(horovod, "gradient_predivide_factor", 1.0) == 1.0, "1, without a sum"),
    }
    for field, (fits, allowed) in refused.items():
        if not fits:
            raise ConfigError(f"{field}: allowed with gather_compressed is {allowed}")
    state = GatheredCompression(horovod, compressor, error_feedback=error_feedback, seed=seed)
    horovod._compression, horovod._allreduce_grad_async = state, state.start
    return state


class GatheredCompression(GradientCompression):
    """State of `gather_compressed`.

    Args:
        optimizer: of Horovod.
        options: as for `GradientCompression`.
    """

    def __init__(self, optimizer: Any, compressor: CompressorSpec, **options: Any) -> None:
        # In the order of the groups: Horovod sorts its own by name.
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        ordered = [(optimizer._parameter_names[p], p) for p in parameters]
        super().__init__(ordered, compressor, process_set=optimizer.process_set, **options)
        self._process_set, self._start_sparse = optimizer.process_set, optimizer._sparse_allreduce_grad_async
        self._weight = 1 / self.size if optimizer.op == hvd.Average else 1.0

    def start(self, parameter: Tensor) -> tuple[Any, Sent | None]:
        """Begin the exchange of a parameter's gradient; called by Horovod, once per step, in any order."""
        if parameter.grad is None:  # others may have one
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
        """The message about a gradient: header and Q(p), uint8, filled up to a multiple of 8 bytes."""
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
        """The gradient, from all workers' messages; NaN, and no residual moves, where one of them was not finite."""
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
