"""Compressed gradients for `hvd.DistributedOptimizer(compression=...)`, where all workers send the same elements.

    compression = SharedCompression(model.named_parameters(), "random-blocks:share=0.125,unbiased=yes")
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression=compression)

In every step, a subset of each gradient is sampled from the seed, the parameter index and the step number, and
all-reduced as a smaller dense tensor. The algorithm is in `allreduce/compressed.py`. An all-reduce cannot
sum different subsets, so independent subsets and all other compressors use the all-gather in `gather.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor

from decent_opt._patching import once
from decent_opt.allreduce.compressed import CompressedGradients, Exchange
from decent_opt.communication import agreement
from decent_opt.compression import MT19937, CompressorSpec, Layout, RandK, RandomBlocks
from decent_opt.compression.base import wide
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.horovod.transport import REDUCIBLE, HorovodTransport, ProcessSet
from decent_opt.monitoring.optimizer_events import Order, subscribe

_with_residuals: WeakSet[SharedCompression] = WeakSet()


class Sent(NamedTuple):
    """The context that `compress` passes to `decompress` for a gradient in flight."""

    parameter: Tensor
    exchange: Exchange

    def new_gradient(self) -> Tensor:
        """Return uninitialized flat memory to decode into."""
        return self.parameter.new_empty(self.parameter.numel(), dtype=wide(self.parameter.dtype))

    def shaped(self, gradient: Tensor) -> Tensor:
        """Return a flat gradient in the parameter's shape and dtype."""
        return gradient.view(self.parameter.shape).to(self.parameter.dtype)


class GradientCompression:
    """Base class of the all-reduce and all-gather compressions.

    It maps gradients to their parameters, and counts the exchanges of each. Construction is collective.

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
        self._transport = HorovodTransport(process_set)
        if compressor is None:
            compressor = RandomBlocks(share=1 / self._transport.size, unbiased="yes")
        self._gradients = CompressedGradients(
            self._transport,
            named,
            compressor,
            error_feedback=error_feedback,
            seed=seed,
            draws=MT19937,
            is_row_major=True,
        )
        self.compressor = self._gradients.compressor
        self.bytes_sent = 0
        self._names = {parameter: name for name, parameter in named.items()}
        self._parameters = list(named.values())
        # Horovod compresses each gradient once per step, even a missing one, so these counts are the same on all
        # workers regardless of the order in which gradients become ready.
        self._steps = dict.fromkeys(named, 0)
        self._last = -1

    def _begin(self, parameter: Tensor) -> Sent:
        """Count an exchange of the parameter's gradient, and return it."""
        name = self._names[parameter]
        self._steps[name] += 1
        return Sent(parameter, self._gradients.exchange([parameter], self._steps[name]))

    def _parameter_of(self, gradient: Tensor | None) -> Tensor:
        """Find a gradient's parameter by identity. Horovod passes `p.grad` itself but does not name the parameter."""
        # Gradients become ready in roughly reverse model order, so search backward from the previous match.
        for distance in range(len(self._parameters)):
            index = (self._last - distance) % len(self._parameters)
            parameter = self._parameters[index]
            if gradient is not None and parameter.grad is gradient:
                if gradient.is_sparse:
                    name = self._names[parameter]
                    raise ConfigError(f"groups must not contain {name}, because Horovod cannot group sparse gradients.")
                self._last = index - 1
                return parameter
        if gradient in self._names:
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
        return {**self._gradients.state_dict(), "steps": dict(self._steps)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank.

        This is a collective, and all ranks must load states of the same step.

        Raises:
            ConfigError, Disagreement: On every rank, if a state has a different configuration, rank, world size, model
                or step. Nothing is modified in that case.
        """
        with agreement(self._transport) as fingerprint:
            self._gradients.check_state_dict(state_dict)
            names = list(self._steps)
            if list(state_dict["steps"]) != names:
                raise ConfigError(f"The saved state must have the parameters {names}, got {list(state_dict['steps'])}.")
            fingerprint.update({f"step of {name}": str(step) for name, step in state_dict["steps"].items()})
        self._gradients.load_state_dict(state_dict)
        self._steps = dict(state_dict["steps"])


class SharedCompression(GradientCompression):
    """A Horovod `compression` object that all-reduces the same random subset of each gradient on all workers.

    It supports `op=hvd.Average` and `op=hvd.Sum`, `backward_passes_per_step`, `gradient_predivide_factor`, `groups` and
    process sets. Sparse gradients take Horovod's own path, uncompressed. A gradient that is sent uncompressed is
    bit-identical to that of `hvd.Compression.none`. Horovod cannot sum bfloat16, so such gradients are sent in float32.

    Do not use `op=hvd.Min`, `hvd.Max` or `hvd.Product`, because rescaling and error feedback assume a sum. They raise
    no error, since Horovod does not pass `op` to its compression object.

    With error feedback, an optimizer with a `momentum` raises `ConfigError` before its step.

    The compressor must be "random-blocks" or "randk". See `GradientCompression` for the other arguments.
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
        super().__init__(
            named_parameters, compressor, error_feedback=error_feedback, seed=seed, process_set=process_set
        )
        if not isinstance(self.compressor, (RandomBlocks, RandK)):
            raise ConfigError(
                "compressor must be random-blocks or randk, whose messages an all-reduce can sum, got "
                f"{self.compressor.spec!r}. Use gather_compressed() for other compressors."
            )
        if error_feedback:
            _watch_optimizers()

    @torch.no_grad()
    def compress(self, tensor: Tensor) -> tuple[Tensor, Sent | None]:
        """Return the values to all-reduce, or the gradient itself if all of it is selected."""
        sent = self._begin(self._parameter_of(tensor))
        is_reducible = tensor.dtype in REDUCIBLE
        layout = Layout.of(tensor.shape)
        if is_reducible and (self.compressor.delta(layout) == 1 or self.compressor.omega(layout) == 0):
            self.bytes_sent += tensor.nbytes
            return tensor.contiguous(), None
        gradient = tensor.reshape(-1).to(wide(tensor.dtype), copy=self._gradients.error_feedback)
        values = sent.exchange.select_(gradient, tensor.dtype if is_reducible else torch.float32)
        if self._gradients.error_feedback and values.numel() < tensor.numel():
            _with_residuals.add(self)
        self.bytes_sent += values.nbytes
        return values, sent

    @torch.no_grad()
    def decompress(self, tensor: Tensor, sent: Sent | None) -> Tensor:
        """Rebuild the gradient from the all-reduced values. Whole and sparse gradients are returned unchanged."""
        return tensor if sent is None else sent.shaped(sent.exchange.expand_(tensor, sent.new_gradient()))


@once
def _watch_optimizers() -> None:
    """Horovod does not tell a compression object its optimizer."""
    subscribe("before_step", Order.METHOD, _check_momentum)


def _check_momentum(optimizer: torch.optim.Optimizer, _: bool) -> None:
    """Raise `ConfigError` if momentum would amplify the late gradients that error feedback sends."""
    for compression in _with_residuals:
        for group in optimizer.param_groups:
            if group.get("momentum") and any(parameter in compression._names for parameter in group["params"]):
                raise ConfigError(
                    f"momentum must be 0 with SharedCompression(error_feedback=True), got {group['momentum']}, with "
                    "which training can diverge. Use gather_compressed(), or an unbiased compressor without error "
                    "feedback."
                )
