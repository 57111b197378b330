"""Gradient all-reduce: replace each worker's gradients with their mean over all workers, as DDP does.

1. Check that all gradients are dense, unless the quantized all-reduce averages them.
2. Let the base optimizer observe the local gradients, if it learns from them.
3. Give the gradients the same memory layout on all workers.
4. Flag which parameters have a gradient and whether the gradients overflowed. Fill missing gradients with zeros.
5. All-reduce the gradients, g <- mean_k g_k, and then the flags. In each bucket, the mean is taken over the workers
   whose gradients are finite. In a quantized mean, entries that are not finite count as zero.
6. Reset the gradient to None for parameters that had no gradient on any worker.
7. Let the base optimizer observe the mean gradients, and return whether any worker overflowed.

The mean is exact in every step of the warm-up, and whenever a base optimizer requests it (`LearnsFromAverages`). It is
quantized while the rate is high (`high_rate.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Protocol

import torch
from torch import Tensor

from decent_opt.communication import Transport, global_rank
from decent_opt.errors import ConfigError
from decent_opt.local_steps.adam.detect import LearnsFromAverages
from decent_opt.replica.collectives import average_
from decent_opt.replica.transports import Transports

logger = logging.getLogger(__name__)


class GradientMean(Protocol):
    """A compressed mean over a worker's transports. `exchange/quantized_mean.py` implements it."""

    transports: Transports

    def average_(self, parameters: Sequence[Tensor], report: Callable[[list[int]], object] | None = None) -> int: ...


ConnectMean = Callable[[Transports, int, int], GradientMean]
"""Creates one from the transports, the bits per element and the bytes of a bucket. Collective."""


def average_gradients_(
    transport: Transport,
    parameters: dict[str, Tensor],
    bucket_bytes: int,
    found_inf: Tensor | None = None,
    learner: LearnsFromAverages | None = None,
    quantized: GradientMean | None = None,
) -> tuple[Tensor, int]:
    """Replace the gradients of `parameters` with their mean over all workers. This is a collective operation.

    A missing gradient counts as zero if another worker has one, and stays None if no worker has one. The mean is taken
    over the workers whose gradients are finite.

    Args:
        parameters: The parameters by name, which must be the same on all ranks.
        found_inf: Nonzero if this worker's gradients overflowed. None without a `GradScaler`.
        learner: A base optimizer that observes the gradients before and after averaging, unless they overflowed.
        quantized: Takes the place of the exact mean.

    Returns:
        A float32 scalar that is 1 if any worker's gradients overflowed and 0 otherwise, and the number of bytes sent.

    Raises:
        ConfigError: If a gradient is not dense.
    """
    if not parameters:
        return torch.zeros(()), 0

    # 1. Check that all gradients are dense.
    for name, p in parameters.items():
        if p.grad is not None and p.grad.layout != torch.strided and quantized is None:
            raise ConfigError(f"Gradients must be dense with warmup_steps, got a {p.grad.layout} gradient for {name}")

    # 2. Let the base optimizer observe the local gradients.
    if learner is not None and not (found_inf is not None and bool(found_inf)):
        learner.observe_own_gradients()

    # 3. Give the gradients the same memory layout on all workers.
    for p in parameters.values():
        if p.grad is not None and not p.grad.is_sparse and p.grad.stride() != p.stride():
            p.grad = torch.empty_like(p).copy_(p.grad)

    # 4. All-reduce flags: 1 for each dense gradient, -1 for each sparse one, and in the last entry 1 for an overflow.
    device = next(iter(parameters.values())).device
    signs = [0.0 if p.grad is None else -1.0 if p.grad.is_sparse else 1.0 for p in parameters.values()]
    flags = torch.tensor([*signs, 0.0]).to(device, non_blocking=True)
    if found_inf is not None:
        flags[-1] = found_inf
    sent = transport.average_([flags])

    # 5. Fill missing gradients with zeros in the other workers' layout, and all-reduce the gradients.
    missing = []
    if not all(signs):  # Reading the flags synchronizes with an accelerator.
        missing = [(p, flag) for p, flag in zip(parameters.values(), flags.tolist(), strict=False) if p.grad is None]
    for parameter, flag in missing:
        zeros = torch.zeros_like(parameter)
        parameter.grad = zeros.to_sparse(1) if flag < 0 else zeros
    gradients = [p.grad for p in parameters.values() if p.grad is not None]

    def warn_non_finite(indices: list[int]) -> None:
        if indices and found_inf is None:
            logger.warning(
                "rank %d: the gradients of %d parameters are not finite (the first is %s) and are excluded from the "
                "mean",
                global_rank(transport, transport.rank),
                len(indices),
                list(parameters)[indices[0]],
            )

    # On an accelerator, the report would force a host-device synchronization in every step.
    report = warn_non_finite if device.type == "cpu" else None
    if quantized is None:
        sent += average_(transport, gradients, bucket_bytes, report=report).sent
    else:
        sent += quantized.average_(list(parameters.values()), report)

    # 6. Reset the gradients that no worker had to None.
    for parameter, flag in missing:
        if not flag:
            parameter.grad = None

    # 7. Let the base optimizer observe the mean gradients, and return whether any worker overflowed.
    overflow = flags[-1] > 0
    if learner is not None and not (found_inf is not None and bool(overflow)):
        learner.observe_mean_gradients()
    return overflow.float(), sent  # Fused optimizers skip the step only if the flag is exactly 1.
