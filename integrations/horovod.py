"""Horovod: compressed gradients inside its optimizer, or an exchange of parameters in place of it.

A compression class selects PD-SGDM, CPD-SGDM or `sparse`:

    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression=SparseCompression())

The quantized all-reduce keeps `hvd.DistributedOptimizer` and bit-identical replicas:

    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    quantize_gradients(optimizer, bits=4)

`decentralize` replaces `hvd.DistributedOptimizer` and `hvd.broadcast_parameters`, and offers all algorithms. Its
default is the quantized all-reduce, at the end of each backward pass:

    optimizer = decentralize(model, optimizer, algorithm="pd", period=8, topology="ring")

`SharedCompression` and `gather_compressed` apply the other compressors to gradients:

    optimizer = hvd.DistributedOptimizer(optimizer, named, compression=SharedCompression(named, "random-blocks"))
    gather_compressed(hvd.DistributedOptimizer(optimizer, named), "sign")

Building Horovod 0.28.1 for current versions of torch needs a workaround: run `make horovod`, or see docs/horovod.md.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from decent_opt._private_api import HOROVOD
from decent_opt.checkpoint.mixture import WatchingIntegration
from decent_opt.communication.transport import DEFAULT_TIMEOUT
from decent_opt.config import Source, resolve
from decent_opt.config.switches import check_not_elastic
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.horovod.compression import SharedCompression
from decent_opt.integrations._internal.horovod.gather import GatheredCompression, gather_compressed
from decent_opt.integrations._internal.horovod.methods import (
    CPDSGDMCompression,
    PDSGDMCompression,
    SparseCompression,
    patch_horovod_optimizer,
)
from decent_opt.integrations._internal.horovod.quantized import QuantizedCompression, quantize_gradients
from decent_opt.integrations._internal.horovod.transport import HorovodTransport, ProcessSet, hvd
from decent_opt.monitoring import engine_info
from decent_opt.optim import Decentralized

__all__ = [
    "CPDSGDMCompression",
    "GatheredCompression",
    "HorovodTransport",
    "PDSGDMCompression",
    "QuantizedCompression",
    "SharedCompression",
    "SparseCompression",
    "decentralize",
    "gather_compressed",
    "hvd",
    "quantize_gradients",
]

if HOROVOD.is_available():  # A script may pass one of the classes without calling it.
    patch_horovod_optimizer()


def decentralize(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    process_set: ProcessSet | None = None,
    config: Source = None,
    **options: Any,
) -> Decentralized:
    """Synchronize Horovod's processes with one of decent-opt's methods, and return the optimizer to step.

    Args:
        model: The model. Its parameters and buffers are initialized from rank 0.
        optimizer: A plain torch optimizer for the model's parameters, not wrapped in `hvd.DistributedOptimizer`. For a
            decent-opt optimizer such as `LocalAdamW`, pass `transport=HorovodTransport()` to its constructor instead.
        process_set: The processes that train together. Defaults to all processes.
        config, options: As in `Decentralized`.

    Returns:
        The optimizer to step.

    Raises:
        ConfigError, Disagreement: As in `Decentralized`, or if Horovod is not initialized.
    """
    check_not_elastic("Horovod")
    if hasattr(optimizer, "_allreduce_grad_async"):
        raise ConfigError(
            "optimizer must be a plain torch optimizer, got an hvd.DistributedOptimizer, which averages gradients at "
            "every step. Pass the optimizer that it was created from."
        )
    settings = resolve(config, {name: value for name, value in options.items() if name != "sinks"})
    timeout = getattr(settings, "timeout", None) or DEFAULT_TIMEOUT  # `Decentralized` reports an invalid option.
    integration = WatchingIntegration(model, transport=HorovodTransport(process_set, timeout))
    wrapper = Decentralized(optimizer, config=config, integration=integration, default_algorithm="allreduce", **options)
    wrapper.monitor.report.info = engine_info.HOROVOD
    return wrapper
