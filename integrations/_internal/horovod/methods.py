"""Select a method with `hvd.DistributedOptimizer(compression=...)`.

Horovod shows a compression only single gradients, and sums what it returns. These methods need the optimizer, so a
patch of its constructor recognizes them. `sparse` then replaces its exchange (`quantized.py`), and the methods with
local steps take its place with a `Decentralized` optimizer that has Horovod's methods.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from decent_opt._patching import once, patch, patch_everywhere
from decent_opt._private_api import HOROVOD
from decent_opt._signatures import signature
from decent_opt.checkpoint.mixture import WatchingIntegration
from decent_opt.communication.objects import sendable
from decent_opt.config import DecentConfig, resolve
from decent_opt.config.merge import warn_of_unused_command
from decent_opt.errors import ConfigError
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.horovod.quantized import check_optimizer, replace_exchange
from decent_opt.integrations._internal.horovod.reducer import TIMEOUT
from decent_opt.integrations._internal.horovod.transport import HorovodTransport, hvd
from decent_opt.local_steps.state.param_groups import without_ours
from decent_opt.monitoring import Monitor, RoundRecord, engine_info
from decent_opt.monitoring.usage import Usage
from decent_opt.optim import Decentralized


class MethodCompression:
    """The base class. Like Horovod's own compressions, a subclass also works without being instantiated."""

    algorithm: str
    variants: tuple[str, ...] = ()  # other names that the option `algorithm` may have

    def __init__(
        self, model: nn.Module | None = None, *, sinks: Iterable[Callable[[RoundRecord], object]] = (), **options: Any
    ) -> None:
        name = type(self).__name__
        if model is not None and not isinstance(model, nn.Module):
            raise ConfigError(f"model must be None or a torch module in {name}, got {type(model).__name__}.")
        if str(options.setdefault("algorithm", self.algorithm)).lower() not in (self.algorithm, *self.variants):
            raise ConfigError(f'algorithm must be "{self.algorithm}" or unset in {name}, got {options["algorithm"]!r}.')
        self.model = model
        self.sinks = sinks
        self.options = options
        patch_horovod_optimizer()

    @classmethod
    def compress(cls, tensor: Tensor) -> NoReturn:
        """Raise `ConfigError`. Horovod calls this only where the method has not taken over."""
        raise ConfigError(
            f"{cls.__name__} must be passed to hvd.DistributedOptimizer with op=hvd.Average, got Adasum or a single "
            "collective."
        )


class SparseCompression(MethodCompression):
    """Send a low-rank part of each gradient now, and the rest in later slices. Replicas stay bit-identical.

    Args:
        model: Not needed.
        sinks: Callables that receive one record per step.
        options: Those of `sparse`, such as `tau`, `bits` and `warmup_steps`. See docs/sparse.md.

    Attributes:
        monitor: Counts the bytes, once the optimizer exists.
    """

    algorithm = "sparse"
    monitor: Monitor


class PDSGDMCompression(MethodCompression):
    """Take local steps, and mix parameters with the neighbors every `period` steps (PD-SGDM).

    `hvd.DistributedOptimizer` then is collective and returns a `Decentralized` optimizer. Replicas differ, so call its
    `consensus_()` or `averaged()` on all ranks before you evaluate or save.

    Args:
        model: The model. Its buffers are mixed too, and its `state_dict()` warns once if the replicas differ. Without
            it, buffers stay local, as in plain Horovod.
        sinks, options: As in `Decentralized`.
    """

    algorithm = "pd"


class CPDSGDMCompression(MethodCompression):
    """Like `PDSGDMCompression`, but send compressed differences (CPD-SGDM). The default `compressor` is "sign"."""

    algorithm = "cpd"
    variants = ("cpd-paper", "onebit")


class LocalStepsOptimizer(Decentralized):
    """Stands in for Horovod's optimizer. Gradients stay local, so its own methods have nothing to do."""

    backward_passes_per_step = 1

    def synchronize(self) -> None:
        """Do nothing."""

    def skip_synchronize(self) -> AbstractContextManager[None]:
        """Return a context that does nothing."""
        return nullcontext()

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Store the number. Any number of passes works."""
        self.backward_passes_per_step = passes

    def broadcast_state(self, root_rank: int) -> None:
        """Take the root's hyperparameters, and also its state unless each rank has its own of that step. Collective."""
        transport = self.rounds.transport
        if transport.size < hvd.size():
            raise ConfigError("process_set must have all ranks for hvd.broadcast_optimizer_state, got only some.")
        if len(set(transport.gather((self.decent_step, bool(self.state))))) > 1:
            state = self.state_dict()
            groups = state.pop("param_groups")
            sent = (state, [sendable(group) for group in groups]) if transport.rank == root_rank else ({}, [])
            state, of_root = transport.gather(sent)[root_rank]
            merged = [own | root for own, root in zip(groups, of_root, strict=True)]
            self.load_state_dict(state | {"param_groups": merged})
        own = [sendable(without_ours(group) | {"params": None}) for group in self.param_groups]
        for group, options in zip(self.param_groups, transport.gather(own)[root_rank], strict=True):
            group.update(options, params=group["params"])


@once
def patch_horovod_optimizer() -> None:
    """Patch the template from which every call of `hvd.DistributedOptimizer` builds a class."""
    HOROVOD.check()
    original_init = hvd.optimizer._DistributedOptimizer.__init__
    original_broadcast = hvd.broadcast_optimizer_state

    def new(cls: Any, *args: Any, **kwargs: Any) -> Any:
        given = signature(original_init).bind_partial(None, *args, **kwargs).arguments
        method = _method_of(given.get("compression"))
        if method is None or isinstance(method, SparseCompression) or not given["process_set"].included():
            return object.__new__(cls)
        for group in given["params"]:  # Horovod drops a state that was loaded earlier, so its counters must go too.
            for key in group.keys() - without_ours(group).keys():
                del group[key]
        return _with_local_steps(cls.__base__(given["params"]), method, given)

    @wraps(original_init)
    def init(optimizer: Any, *args: Any, **kwargs: Any) -> None:
        original_init(optimizer, *args, **kwargs)
        if isinstance(method := _method_of(optimizer._compression), SparseCompression):
            _make_sparse(optimizer, method)

    @wraps(original_broadcast)
    def broadcast_optimizer_state(optimizer: Any, root_rank: int, *args: Any, **kwargs: Any) -> None:
        if isinstance(optimizer, LocalStepsOptimizer):  # Horovod would take a step on the ranks without a state.
            optimizer.broadcast_state(root_rank)
        else:
            original_broadcast(optimizer, root_rank, *args, **kwargs)

    patch("horovod.torch.optimizer._DistributedOptimizer", __new__=new, __init__=init)
    patch_everywhere("horovod.torch", "broadcast_optimizer_state", broadcast_optimizer_state)


def _method_of(compression: object) -> MethodCompression | None:
    if isinstance(compression, type) and issubclass(compression, MethodCompression):
        return compression()
    return compression if isinstance(compression, MethodCompression) else None


def _make_sparse(optimizer: Any, method: SparseCompression) -> None:
    config = DecentConfig(**method.options)
    warn_of_unused_command("SparseCompression", config.to_dict(with_preset=True))
    check_optimizer(optimizer, "SparseCompression")
    method.monitor = Monitor(method.sinks)
    method.monitor.report.usage = Usage.HOROVOD
    method.monitor.report.info = engine_info.HOROVOD
    replace_exchange(optimizer, config, method.monitor, Replacements())


def _with_local_steps(base: torch.optim.Optimizer, method: MethodCompression, given: dict[str, Any]) -> Decentralized:
    name = type(method).__name__
    if given["op"] != hvd.Average:
        raise ConfigError(f"op must be hvd.Average with {name}, which reduces no gradients, got another one.")
    if os.environ.get("HOROVOD_ELASTIC") == "1":
        raise ConfigError(f"The workers must be fixed with {name}, got an elastic run. Use SparseCompression.")
    timeout = getattr(resolve(None, method.options), "timeout", None) or TIMEOUT
    integration = WatchingIntegration(method.model, transport=HorovodTransport(given["process_set"], timeout))
    optimizer = LocalStepsOptimizer(base, integration=integration, sinks=method.sinks, **method.options)
    optimizer.backward_passes_per_step = given["backward_passes_per_step"]
    optimizer.monitor.report.info = engine_info.HOROVOD
    return optimizer
