"""Compressed gradients for `hvd.DistributedOptimizer(compression=...)`, where all workers send the same elements.

    compression = SharedCompression(model.named_parameters(), "random-blocks:share=0.125,unbiased=yes")
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression=compression)

For each parameter, worker i has a gradient g_i with d elements. In every step, a subset U of the elements is sampled
from the seed, the parameter index and the step number:

    q_i = (g_i)_U is all-reduced as a smaller dense tensor        gradient = (d / |U|) mean of the q_i

With error feedback, p_i = g_i + e_i replaces g_i, gradient = mean of the q_i, and e_i <- p_i - q_i (Seide et al. 2014,
Karimireddy et al. 2019). No indices are sent, because every worker knows U. However, a shared subset adds noise that
independent subsets would average out (arXiv 1901.09437). An all-reduce cannot sum different subsets, so independent
subsets and all other compressors use the all-gather in `gather.py`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decent_opt.communication import Transport, agreement
from decent_opt.compression import Compressor, CompressorSpec, Key, Layout, RandK, RandomBlocks, make_compressor
from decent_opt.compression.base import wide
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.horovod.transport import REDUCIBLE, HorovodTransport, ProcessSet
from decent_opt.state.replica import describe

logger = logging.getLogger(__name__)
_SHARED_RANK = -1  # The rank in the key of random draws that all workers share.


class Slot:
    """The compression state of one parameter.

    Attributes:
        name: The parameter's name in the model.
        parameter: The parameter.
        index: Its position in the model, which is the same on all workers.
        layout: The layout of its gradient.
        scale: The factor that is applied to a decoded message.
        residual: The error-feedback residual e, of shape (numel,) and at least float32, or None without error feedback.
        step: The number of exchanges of its gradient so far. Horovod compresses each gradient once per step, even a
            missing one, so this is the same on all workers regardless of the order in which gradients become ready.
    """

    def __init__(self, index: int, name: str, parameter: Tensor, compressor: Compressor, error_feedback: bool) -> None:
        self.index = index
        self.name = name
        self.parameter = parameter
        self.step = 0
        self.layout = Layout.of(parameter.shape)
        self.scale = compressor.damping(self.layout) if error_feedback else 1.0
        self.residual: Tensor | None = None
        if error_feedback:
            self.residual = torch.zeros(parameter.numel(), dtype=wide(parameter.dtype), device=parameter.device)


@dataclass
class Sent:
    """The context that `compress` passes to `decompress` for a gradient in flight.

    Attributes:
        slot: The state of the gradient's parameter.
        key: The random key of this worker's message.
        vector: p, or p - q once q is subtracted, of shape (numel,). None without error feedback.
        whole: Whether the gradient was sent uncompressed.
    """

    slot: Slot
    key: Key
    vector: Tensor | None = None
    whole: bool = False


class GradientCompression:
    """Base class of the all-reduce and all-gather compressions.

    It maps gradients to their parameters, holds the residuals, and saves and loads them. Construction is collective.

    Args:
        named_parameters: The named parameters, as passed to `hvd.DistributedOptimizer`.
        compressor: A compressor name with options, or a `Compressor`. None selects m/n blocks with a share of 1 / n.
        error_feedback: Whether to add the compression error to the next gradient. This costs one float32 copy of the
            parameters.
        seed: The seed for random compressors.
        process_set: The optimizer's process set.

    Attributes:
        bytes_sent: The number of bytes passed to Horovod so far.

    Raises:
        ConfigError, Disagreement: On every rank, if the configuration is invalid or differs between ranks.
    """

    def __init__(
        self,
        named_parameters: Iterable[tuple[str, Tensor]],
        compressor: CompressorSpec | None = None,
        *,
        error_feedback: bool = False,
        seed: int = 0,
        process_set: ProcessSet | None = None,
    ) -> None:
        named = {name: p for name, p in named_parameters if p.requires_grad}
        transport: Transport = HorovodTransport(process_set)
        self._transport = transport
        self.rank = transport.rank
        self.size = transport.size
        self.error_feedback = error_feedback
        self.seed = seed
        self.bytes_sent = 0
        self._last = -1
        with agreement(transport) as fingerprint:
            blocks = RandomBlocks(share=1 / self.size, unbiased="yes")
            self._given = blocks if compressor is None else make_compressor(compressor)
            self.compressor = self._given if error_feedback else self._given.unbiased_form()
            self._check()
            fingerprint.update({field: repr(value) for field, value in self._identity().items()})
            fingerprint.update(describe(named))
        self.slots = [Slot(i, *item, self.compressor, error_feedback) for i, item in enumerate(named.items())]
        deltas = [self.compressor.delta(slot.layout) for slot in self.slots]
        if self.rank == 0 and not error_feedback and any(delta is not None and delta < 1 for delta in deltas):
            logger.warning(
                "With error_feedback=False, the compression error of %r is discarded. Use error_feedback=True or an "
                "unbiased compressor.",
                self.compressor,
            )

    def _check(self) -> None:
        """Raise a `ConfigError` if the compressor is not supported."""

    def _identity(self) -> dict[str, Any]:
        """Return the settings that all workers and saved states must share."""
        return {"compressor": repr(self._given), "error_feedback": self.error_feedback, "seed": self.seed}

    def _slot_of(self, gradient: Tensor | None) -> Slot:
        """Find a gradient's slot by identity. Horovod passes `p.grad` itself but does not name the parameter."""
        # Gradients become ready in roughly reverse model order, so search backward from the previous match.
        for i in range(len(self.slots)):
            slot = self.slots[(self._last - i) % len(self.slots)]
            if gradient is not None and slot.parameter.grad is gradient:
                if gradient.is_sparse:
                    raise ConfigError(
                        f"groups must not contain {slot.name}, because Horovod cannot group sparse gradients."
                    )
                self._last = slot.index - 1
                return slot
        if any(slot.parameter is gradient for slot in self.slots):
            raise ConfigError(
                "op must be hvd.Average or hvd.Sum, got Adasum, which combines updates instead of gradients."
            )
        raise ConfigError(
            "compression must be applied only to the gradients of named_parameters, got another tensor of shape "
            f"{None if gradient is None else tuple(gradient.shape)}. For sparse gradients, use sparse_as_dense=False, "
            "which leaves them uncompressed."
        )

    # -- saving --------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's residuals and counters. Residuals differ between workers, so save one file per rank."""
        residuals = {slot.name: slot.residual.clone() for slot in self.slots if slot.residual is not None}
        steps = {slot.name: slot.step for slot in self.slots}
        return {**self._identity(), "rank": self.rank, "workers": self.size, "steps": steps, "residuals": residuals}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank.

        This is a collective, and all ranks must load states of the same step.

        Raises:
            ConfigError, Disagreement: On every rank, if a state has a different configuration, rank, world size, model
                or step. Nothing is modified in that case.
        """
        with agreement(self._transport) as fingerprint:
            for field, value in {**self._identity(), "rank": self.rank, "workers": self.size}.items():
                if state_dict.get(field) != value:
                    raise ConfigError(f"{field} must be {value!r} in the saved state, got {state_dict.get(field)!r}.")
            names = [slot.name for slot in self.slots]
            if list(state_dict["steps"]) != names:
                raise ConfigError(f"The saved state must have the parameters {names}, got {list(state_dict['steps'])}.")
            fingerprint.update({f"step of {name}": str(step) for name, step in state_dict["steps"].items()})
        for slot in self.slots:
            slot.step = state_dict["steps"][slot.name]
            if slot.residual is not None:
                slot.residual.copy_(state_dict["residuals"][slot.name])


class SharedCompression(GradientCompression):
    """A Horovod `compression` object that all-reduces the same random subset of each gradient on all workers.

    It supports `op=hvd.Average` and `op=hvd.Sum`, `backward_passes_per_step`, `gradient_predivide_factor`, `groups` and
    process sets. Sparse gradients take Horovod's own path, uncompressed. A gradient that is sent uncompressed is
    bit-identical to that of `hvd.Compression.none`. Horovod cannot sum bfloat16, so such gradients are sent in float32.

    Do not use `op=hvd.Min`, `hvd.Max` or `hvd.Product`, because rescaling and error feedback assume a sum. They raise
    no error, since Horovod does not pass `op` to its compression object.

    The compressor must be "random-blocks" or "randk". See `GradientCompression` for the other arguments.

    Args:
        value_dtype: `torch.float16` to send values in 16 bits, or None to use the gradient's dtype.
    """

    def __init__(
        self,
        named_parameters: Iterable[tuple[str, Tensor]],
        compressor: CompressorSpec | None = None,
        *,
        error_feedback: bool = False,
        value_dtype: torch.dtype | None = None,
        seed: int = 0,
        process_set: ProcessSet | None = None,
    ) -> None:
        self.value_dtype = value_dtype
        options: dict[str, Any] = {"error_feedback": error_feedback, "seed": seed, "process_set": process_set}
        super().__init__(named_parameters, compressor, **options)

    def _check(self) -> None:
        if not isinstance(self.compressor, (RandomBlocks, RandK)):
            raise ConfigError(
                "compressor must be random-blocks or randk, whose messages an all-reduce can sum, got "
                f"{self.compressor.spec!r}. Use gather_compressed() for other compressors."
            )
        if self.value_dtype not in (None, torch.float16):
            raise ConfigError(f"value_dtype must be None or torch.float16, got {self.value_dtype!r}.")

    def _identity(self) -> dict[str, Any]:
        return {**super()._identity(), "value_dtype": None if self.value_dtype is None else str(self.value_dtype)}

    @torch.no_grad()
    def compress(self, tensor: Tensor) -> tuple[Tensor, Sent]:
        """Return the values to all-reduce, of shape (|U|,), or the gradient itself if U covers all of it."""
        slot = self._slot_of(tensor)
        slot.step += 1
        sent = Sent(slot, Key(self.seed, slot.step, _SHARED_RANK, slot.index))
        dtype = self.value_dtype or (tensor.dtype if tensor.dtype in REDUCIBLE else torch.float32)
        if dtype == tensor.dtype and self._keeps_all(slot):
            values = tensor.contiguous()
            sent.whole = True
        else:
            vector = tensor.reshape(-1).to(wide(tensor.dtype), copy=self.error_feedback)
            message = vector.new_empty(self.compressor.nbytes(slot.layout, vector.dtype), dtype=torch.uint8)
            if slot.residual is not None:
                vector.add_(slot.residual)
            self.compressor.encode(vector, slot.layout, message, sent.key)
            values = message.view(vector.dtype).to(dtype)
            if slot.residual is not None:
                sent.vector = vector
                if len(vector):
                    # No worker's residual may absorb non-finite values. If p has any, send only NaN to tell all.
                    minimum, maximum = torch.aminmax(vector)
                    self._add(vector, slot, values, -slot.scale, sent.key)
                    values.add_(minimum * 0 + maximum * 0)
        self.bytes_sent += values.nbytes
        return values, sent

    @torch.no_grad()
    def decompress(self, tensor: Tensor, sent: Sent | None) -> Tensor:
        """Rebuild the gradient from the all-reduced values. Sparse gradients are returned unchanged."""
        if sent is None or sent.whole:
            return tensor
        slot = sent.slot
        gradient = torch.zeros(slot.layout.numel, dtype=wide(slot.parameter.dtype), device=tensor.device)
        self._add(gradient, slot, tensor, slot.scale, sent.key)
        if slot.residual is not None and sent.vector is not None:
            non_finite = tensor.isfinite().all().logical_not()
            torch.where(non_finite, slot.residual, sent.vector, out=slot.residual)
            # Make the whole gradient NaN if any value is not finite, so that a GradScaler skips the step.
            gradient.add_(torch.where(non_finite, torch.nan, 0.0))
        return gradient.view(slot.parameter.shape).to(slot.parameter.dtype)

    def _keeps_all(self, slot: Slot) -> bool:
        return self.compressor.delta(slot.layout) == 1 or self.compressor.omega(slot.layout) == 0

    def _add(self, vector: Tensor, slot: Slot, values: Tensor, weight: float, key: Key) -> None:
        """Add weight * q to `vector` in place, where q is decoded from `values`."""
        message = values.to(vector.dtype).view(torch.uint8)
        self.compressor.decode_add_(vector, slot.layout, message, weight, key)
