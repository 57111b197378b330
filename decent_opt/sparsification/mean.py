"""Estimation of the workers' mean gradient from m/n blocks, for training loops and optimizers that do not use DDP.

    mean = BlockMean(numel)
    mean.mean_(gradient)                  # replaces the flat local gradient by the estimated mean

Call t, counted from 0, samples the blocks of step t. The estimator defines v_i and the resulting gradient:

    v_i from g_i;    S = sum_i (v_i)_{U_i};    gradient from S          (see `sparsification.estimators`)
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from decent_opt.communication import Traffic, Transport, agreement, connect
from decent_opt.compression.base import nan_unless_finite, wide
from decent_opt.errors import ConfigError
from decent_opt.sparsification.estimators import EstimatorName, Piece, make_estimator
from decent_opt.sparsification.exchange import Aggregation, BlockExchange
from decent_opt.sparsification.sampler import BlockSampler, Masks


class BlockMean:
    """Estimates the mean of a flat vector over the workers, each of which sends a fraction of its blocks.

    Construction is collective. With a single worker and tau = 1, the vector is unchanged.

    Args:
        numel: The number of elements d of the vector.
        tau: The fraction of the blocks that a worker sends, in (0, 1]. Defaults to 1 / n.
        estimator: "unbiased", "error_feedback" or "control_variate".
        masks: "independent", "permutation" (disjoint) or "shared"; see `BlockSampler`.
        block: The number of elements per block, which is reduced until there are 4 / tau blocks, or the lengths of all
            blocks.
        seed: The seed for sampling blocks.
        aggregation: "gather" or "server"; see `sparsification.exchange`.
        transport: The connection to the other workers. Defaults to the result of `connect`.

    Attributes:
        steps: The number of steps taken.
        sampler: The sampler of the blocks.

    Raises:
        ConfigError, Disagreement: On every rank, if an option is invalid or differs across ranks.
    """

    def __init__(
        self,
        numel: int,
        tau: float | None = None,
        estimator: EstimatorName = "unbiased",
        *,
        masks: Masks = "independent",
        block: int | Sequence[int] = 1024,
        seed: int = 0,
        aggregation: Aggregation = "gather",
        transport: Transport | None = None,
    ) -> None:
        self._transport = connect() if transport is None else transport
        size = self._transport.size
        with agreement(self._transport) as fingerprint:
            self._exchange = BlockExchange(self._transport, aggregation)
            self._estimator = make_estimator(estimator)
            if isinstance(numel, bool) or not isinstance(numel, int) or numel < 1:
                raise ConfigError(f"numel must be a positive integer, got {numel!r}")
            share = 1 / size if tau is None else tau
            self.sampler = BlockSampler.over(numel, share, block=block, masks=masks, seed=seed)
            own: dict[str, object] = {"numel": numel, "tau": share, "estimator": estimator, "masks": masks}
            own["block"] = block if isinstance(block, int) else tuple(block)
            fingerprint.update({name: repr(v) for name, v in {**own, "seed": seed, "aggregation": aggregation}.items()})
        self.numel, self.steps = numel, 0
        self._memory: dict[str, Tensor] = {}
        self._compared = False

    @property
    def traffic(self) -> Traffic:
        """The traffic of the last step."""
        return self._exchange.traffic

    @torch.no_grad()
    def mean_(self, gradient: Tensor) -> Tensor:
        """Overwrite this worker's gradient, of shape (d,), with the estimated mean. This is a collective operation.

        The result is bit-identical on all workers. 16-bit gradients are processed and sent in float32. If any worker
        has a non-finite value, the estimate is not finite either, and the estimator's state is unchanged.

        Raises:
            ConfigError: If the gradient has the wrong shape or is not floating-point, or if the workers are at
                different steps, which is checked at the first step and after loading.
            PeerLost: If a worker does not take part in time.
        """
        self._compare(gradient)
        v = gradient.to(wide(gradient.dtype), copy=True).contiguous()
        for name in self._estimator.memories:
            memory = self._memory.get(name)
            self._memory[name] = torch.zeros_like(v) if memory is None else memory.to(v)
        piece = Piece(v, self._memory)
        self._estimator.prepare([piece])
        # Spread any non-finite value to all elements, so that every worker sees it even if its block is not sent.
        v.add_(nan_unless_finite(v))
        if self._memory:
            piece.q = torch.empty_like(v)
        total = piece.total = self._exchange.sum(self.sampler, v, self.steps, piece.q)
        bad = total.isfinite().all().logical_not() if self._memory else total.new_zeros((), dtype=torch.bool)
        self._estimator.finish([piece], self.sampler.scale, self._transport.size, bad)
        self.steps += 1
        return gradient.copy_(total)

    def _compare(self, gradient: Tensor) -> None:
        """Validate the gradient, and check once that all workers have the same step and dtype.

        Messages carry neither, so a wrong sum would otherwise go unnoticed.
        """
        if self._compared:
            self._check(gradient)
            return
        with agreement(self._transport) as fingerprint:
            self._check(gradient)
            fingerprint.update(step=str(self.steps), dtype=str(gradient.dtype))
        self._compared = True

    def _check(self, gradient: Tensor) -> None:
        if gradient.shape != (self.numel,):
            raise ConfigError(f"gradient must be flat with {self.numel} elements, got {tuple(gradient.shape)}")
        if not gradient.is_floating_point():
            raise ConfigError(f"gradient must have a floating-point dtype, got {gradient.dtype}")

    # -- saving ------------------------------------------------------------------------------------------------------

    def _identity(self) -> dict[str, int]:
        sampler, transport = self.sampler, self._transport
        own = {
            "numel": self.numel,
            "blocks": sampler.blocks.count,
            "kept": sampler.kept,
            "seed": sampler.seed,
        }
        return {"rank": transport.rank, "workers": transport.size, **own}

    def state_dict(self) -> dict[str, Any]:
        """Return the state as numbers and tensors of shape (d,). It differs by worker, so save one per rank."""
        return {**self._identity(), "steps": self.steps, **{name: m.clone() for name, m in self._memory.items()}}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. All ranks must load states from the same step.

        Raises:
            ConfigError: If the state is from a different configuration, rank or number of workers. Nothing is loaded in
                that case.
        """
        for name, value in self._identity().items():
            if state_dict.get(name) != value:
                raise ConfigError(f"state_dict must have {name}={value}, got {state_dict.get(name)}")
        memory = {name: m.clone() for name, m in state_dict.items() if isinstance(m, Tensor)}
        if state_dict["steps"] and set(memory) != set(self._estimator.memories):
            found, needed = ", ".join(memory) or "nothing", ", ".join(self._estimator.memories) or "nothing"
            raise ConfigError(f"state_dict must hold the estimator's state ({needed}), got {found}")
        self.steps, self._memory, self._compared = state_dict["steps"], memory, False
