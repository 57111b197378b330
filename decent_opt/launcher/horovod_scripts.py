"""Give every `hvd.DistributedOptimizer` of an unmodified script the quantized all-reduce.

The method is attached with the first gradient. Only then is it known whether the script calls `quantize_gradients` or
`gather_compressed` itself, which override the same method of the optimizer and so keep their own settings.
"""

from __future__ import annotations

import os
from functools import partial, wraps
from typing import Any

from torch import Tensor

from decent_opt._marker import MARKER
from decent_opt._patching import patch
from decent_opt._private_api import ALLREDUCE
from decent_opt.config import DecentConfig
from decent_opt.config.merge import merge
from decent_opt.errors import ConfigError, Unsupported
from decent_opt.exchange.attachment import EngineAdapter, attach
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.fallback import fall_back
from decent_opt.launcher.messages import print_rank0, tell_replaced, tell_state_is_unsaved
from decent_opt.launcher.own_loops import needs_identical_replicas
from decent_opt.launcher.process_group import leave_children_alone
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.activity import record_active, report_as_first_rank
from decent_opt.monitoring.announcements import launcher_usage
from decent_opt.monitoring.engine_info import share_in_16_bits
from decent_opt.monitoring.process import is_decentralized


def patch_horovod(hvd: Any) -> None:
    """Patch `hvd.init` and `hvd.DistributedOptimizer`."""
    if not hasattr(hvd, "init"):  # Horovod was built without torch, and has said so.
        return
    original_init = hvd.init
    original_wrap = hvd.DistributedOptimizer

    @wraps(original_init)
    def init(*args: Any, **kwargs: Any) -> None:
        original_init(*args, **kwargs)
        _become_rank(hvd)

    @wraps(original_wrap)  # `broadcast_optimizer_state` recognizes Horovod's optimizers by this function's module.
    def wrap(*args: Any, **kwargs: Any) -> Any:
        optimizer = original_wrap(*args, **kwargs)
        try:
            _take_over(hvd, optimizer)
        except Unsupported as error:
            fall_back(_describe(optimizer), error)
        return optimizer

    patch("horovod.torch", init=init, DistributedOptimizer=wrap)
    patch("horovod.torch.optimizer", DistributedOptimizer=wrap)
    if hvd.is_initialized():  # `decent_opt.enable` may follow `hvd.init`.
        _become_rank(hvd)


def _become_rank(hvd: Any) -> None:
    if MARKER in os.environ and hvd.rank() == 0:
        report_as_first_rank()
    if hvd.size() > 1:
        leave_children_alone()


def _take_over(hvd: Any, optimizer: Any) -> None:
    """Validate a new optimizer, and intercept its first gradient. This does not communicate.

    Raises:
        Unsupported: If its result is not the mean or the sum of the gradients.
    """
    from decent_opt.integrations._internal.horovod.adapter import HorovodAdapter
    from decent_opt.integrations._internal.horovod.compression import GradientCompression
    from decent_opt.integrations._internal.horovod.quantized import check_optimizer, compression_name, optimizers

    record_active()  # Ranks outside the process set step on their own gradients.
    if hvd.size() == 1 and os.environ.get("HOROVOD_ELASTIC") != "1":
        tell_replaced(_describe(optimizer), 1, [], merge())
        return
    compression = getattr(optimizer, "_compression", None)
    if is_decentralized(optimizer) or optimizer in optimizers or isinstance(compression, GradientCompression):
        return  # The script has chosen one of our compression classes.
    check_optimizer(optimizer, "decent-opt")
    ALLREDUCE.check()
    if optimizer._compression not in (hvd.Compression.none, hvd.Compression.fp16):
        raise Unsupported(
            "compression must be hvd.Compression.none or hvd.Compression.fp16, because decent-opt replaces it, got "
            f"{compression_name(optimizer)}. Remove it."
        )
    optimizers.add(optimizer)
    interception = Replacements()
    start = partial(_start_first_gradient, hvd, optimizer, HorovodAdapter(optimizer), interception)
    interception.set(optimizer, _allreduce_grad_async=start, _groups=None)  # A group would bypass that method.


def _start_first_gradient(
    hvd: Any, optimizer: Any, adapter: EngineAdapter, interception: Replacements, parameter: Tensor
) -> Any:
    config = _options()
    monitor = Monitor()
    is_fp16 = optimizer._compression is hvd.Compression.fp16
    if is_fp16:
        monitor.report.plain_scale = share_in_16_bits(optimizer._requires_update)
    ranks = optimizer.process_set.size()
    if hvd.rank() == 0 and ranks > 1:  # Otherwise the report names the method, once there is traffic.
        tell_replaced(_describe(optimizer), ranks, [], config, monitor=monitor)
        if is_fp16:
            print_rank0("ignoring hvd.Compression.fp16, because decent-opt exchanges the gradients")
        if config.has_random_blocks:
            tell_state_is_unsaved()
    monitor.report.usage = launcher_usage()
    interception.undo()
    attach(adapter, config, monitor)
    return optimizer._allreduce_grad_async(parameter)


def _options() -> DecentConfig:
    """Return the launcher's options, or raise `ConfigError` if Horovod's optimizer cannot run them."""
    config = merge()
    if config.has_rounds:
        raise needs_identical_replicas(config, "horovod")
    if config.has_random_blocks and config.host_size not in (None, 1):
        raise ConfigError(f"host_size must be 1 or unset for m/n blocks with Horovod, got {config.host_size!r}.")
    return config


def _describe(optimizer: Any) -> str:
    return f"{type(optimizer).__name__} with Horovod"
