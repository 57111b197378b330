"""A DDP communication hook that replaces the all-reduce of gradients with a quantized one.

    model.register_comm_hook(QuantizedState(bits=4), quantized_hook)
    model.register_comm_hook(QuantizedState(model=model, algorithm="sparse"), quantized_hook)

Replicas stay bit-identical. By default the optimizer is untouched, and there is no state to save. The algorithm is in
`allreduce/quantized.py`.
"""

# No `from __future__ import annotations` here: register_comm_hook compares the hook's annotations with the classes.
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from typing import Any, cast
from weakref import ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt._private_api import END_OF_BACKWARD
from decent_opt.collectives.buckets import Bucket, Sums
from decent_opt.communication import DistributedTransport, agreement, connect
from decent_opt.compression.tiles import Matrix, matrix_of
from decent_opt.config import DecentConfig, drop_none
from decent_opt.config.merge import warn_of_unused_command
from decent_opt.config.method import SavedMethod, options_to_save, resolve_method
from decent_opt.config.method_rules import is_active
from decent_opt.errors import ConfigError
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.engine_info import DDP
from decent_opt.monitoring.usage import Usage
from decent_opt.replica.comparison import ReplicaComparison
from decent_opt.replica.ddp_ignored import trained_parameters

__all__ = ["QuantizedState", "quantized_hook"]


class QuantizedState:
    """The state of `quantized_hook`. Construction is collective over the ranks of the process group.

    Args:
        bits: The bits per gradient element: 2, 3 or 4. By default 4, and 2 with `sparse`.
        model: The DDP model. It supplies the process group, and the order of the parameters for m/n blocks. With it,
            the hook compares the replicas, and buckets share their transfers on a long link and with `sparse`.
        process_group: The group that the DDP model was built on, if that is not the default group.
        host_size: The number of consecutive ranks that average their gradients exactly before they are quantized.
            "auto" detects the hosts. With 1, or on a single host, all traffic is quantized.
        timeout: Seconds to wait for a peer. Defaults to the timeout of the process group.
        sinks: Callables that receive one `RoundRecord` per synchronized backward pass.
        report: Whether rank 0 prints the method, its costs and advice to stderr.
        options: `algorithm="sparse"` or `"blocks"`, and that method's options, such as `tau`.

    Attributes:
        monitor: The records and their totals.

    Raises:
        ConfigError, Disagreement: On every rank, if an argument is invalid or differs between ranks.
    """

    _last_bucket = -1  # the index of the latest bucket of the step in progress
    _ddp: ref[DistributedDataParallel] | None = None
    _comparison: ReplicaComparison | None = None
    config: DecentConfig | None = None  # the options of a state that has more than `bits`

    def __init__(
        self,
        bits: int | None = None,
        *,
        model: nn.Module | None = None,
        process_group: dist.ProcessGroup | None = None,
        host_size: int | str | None = "auto",
        timeout: float | None = None,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        report: bool = True,
        **options: Any,
    ) -> None:
        ddp = getattr(model, "_orig_mod", model)
        if process_group is None and isinstance(ddp, DistributedDataParallel):
            process_group = ddp.process_group
        self.bits = 4 if bits is None else bits
        if options:
            given = drop_none(bits=bits, host_size=host_size, timeout=timeout, report=report)
            self.config = _checked_config(given | options, process_group)
            self.bits = self.config.bits
        self.monitor = Monitor(sinks)
        self.monitor.report.enabled = report
        self.monitor.report.usage = Usage.HOOK
        self._options: dict[str, Any] = {"host_size": host_size, "timeout": timeout}
        warn_of_unused_command(
            "QuantizedState", {"algorithm": "allreduce", "bits": self.bits, **self._options, **options}
        )
        self._allreduce: QuantizedAllReduce | None = self._connect(process_group)
        if model is not None:
            self._allreduce.index(model.parameters())
        if isinstance(ddp, DistributedDataParallel):
            self._allreduce.use_device(ddp.device)
            self._ddp = ref(ddp)
            levels = [one for one in self.allreduce.levels if isinstance(one, DistributedTransport) and one.size > 1]
            if levels:
                self._comparison = ReplicaComparison(partial(parameters_to_compare, self._ddp), levels, levels)
        self._is_subgroup = dist.is_initialized() and self._allreduce.size < dist.get_world_size()

    @classmethod
    def around(cls, allreduce: QuantizedAllReduce, config: DecentConfig | None = None) -> "QuantizedState":
        """Return a state for an existing all-reduce. A copy of it can connect again only if it has the options."""
        state = cls.__new__(cls)
        state.config = config
        state._is_subgroup = config is None or allreduce.size < dist.get_world_size()
        state.use(allreduce)
        return state

    def use(self, allreduce: QuantizedAllReduce) -> None:
        """Average the gradients with another all-reduce from now on."""
        self._allreduce = allreduce
        self.bits = allreduce.bits
        self.monitor = allreduce.monitor
        self.monitor.report.info = DDP

    @property
    def allreduce(self) -> QuantizedAllReduce:
        """The object that averages the gradients. A copy of the state connects again at first use."""
        if self._allreduce is None:
            if self._is_subgroup:
                raise ConfigError("A copied QuantizedState loses its process_group. Create a new state for the copy.")
            self._allreduce = self._connect(None)
        return self._allreduce

    def state_dict(self) -> dict[str, Any]:
        """Return the method, and this rank's error feedback if it is m/n blocks. Save one file per rank."""
        if self.allreduce.blocks is not None:
            return self.allreduce.blocks.state_dict()
        config = self.config or DecentConfig(bits=self.bits)
        return {"options": options_to_save(config), "steps": self.allreduce.step}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. Every rank must load its own.

        Raises:
            ConfigError: If it was saved with other options. Nothing is modified in that case.
        """
        config = self.config or DecentConfig(bits=self.bits)
        saved = SavedMethod(state_dict["options"]) if "options" in state_dict else None
        if saved is not None and saved.name == "sparse" and config.tau == "auto":  # A saved share stays fixed.
            method = resolve_method(config, saved)
            if saved.matches(method.config):
                self.allreduce.resume_with(method)
                self.config = config = method.config
                self.bits = config.bits
        if saved is None or not saved.matches(config):
            raise ConfigError(
                f"options must be {options_to_save(config)} in the saved state, got "
                f"{state_dict.get('options')}. Pass the same options, or load no state."
            )
        self.allreduce.step = state_dict["steps"]
        if self.allreduce.blocks is not None:
            self.allreduce.blocks.load_state_dict(state_dict)
        if (sparse := self.allreduce.state.sparse) is not None:
            sparse.resume_at(state_dict["steps"])

    def close(self) -> None:
        """Release the process groups after the last step. This is an optional collective operation."""
        if self._allreduce is not None:
            self._allreduce.close()

    def __getstate__(self) -> dict[str, Any]:
        # DDP keeps the states of its hooks, so copying or pickling the model must work.
        kept = {name: value for name, value in vars(self).items() if name not in ("monitor", "_ddp", "_comparison")}
        return kept | {"_allreduce": None, "report": self.monitor.report.enabled}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({name: value for name, value in state.items() if name != "report"}, monitor=Monitor())
        # Earlier releases stored a monitor.
        self.monitor.report.enabled = state["report"] if "report" in state else state["monitor"].report.enabled
        self.monitor.report.usage = Usage.HOOK

    def _connect(self, process_group: dist.ProcessGroup | None) -> QuantizedAllReduce:
        self.monitor.report.info = DDP
        if self.config is not None:
            return QuantizedAllReduce.from_config(self.config, process_group, self.monitor)
        return QuantizedAllReduce.connect(process_group, self.bits, monitor=self.monitor, **self._options)


def quantized_hook(state: QuantizedState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Average a bucket of gradients with the quantized all-reduce, overlapped with the rest of the backward pass."""
    ddp = None if state._ddp is None else state._ddp()
    # A script's wrapper may wait for each future, and DDP may skip its last bucket.
    is_direct = ddp is not None and (quantized_hook, state) in getattr(ddp, "_comm_hooks", ())
    return average_bucket(state, bucket, is_direct and not getattr(ddp, "skip_all_reduce_unused_params", False))


def average_bucket(state: QuantizedState, bucket: dist.GradBucket, may_defer: bool) -> torch.futures.Future[Tensor]:
    """Run `quantized_hook`. With `may_defer`, the future may complete only in the call for the last bucket."""
    if isinstance(cast(object, bucket), tuple):  # a gradient and its parameter
        raise ConfigError('optimize_ddp must not be "python_reducer" with quantized_hook, which needs DDP\'s buckets.')
    allreduce = state.allreduce
    if bucket.index() <= state._last_bucket:  # `skip_all_reduce_unused_params` skipped the previous step's last bucket.
        allreduce.end_step()
    state._last_bucket = -1 if bucket.is_last() else bucket.index()
    buffer = bucket.buffer()
    if buffer.is_sparse or allreduce.size == 1:
        allreduce.average_([buffer])
        result: torch.futures.Future[Tensor] = torch.futures.Future(devices=[] if buffer.is_cpu else [buffer.device])
        result.set_result(buffer)
    else:
        parameters = bucket.parameters()
        matrices = _matrices(parameters)
        result = allreduce.start(Bucket(buffer, matrices, parameters, Sums(parameters, matrices), overlaps=may_defer))
    if bucket.is_last():
        # DDP would wait next anyway. Waiting here raises `PeerLost` as itself, and calls sinks on the training thread.
        allreduce.end_step()
        if state._comparison is not None:
            state._comparison.after_exchange()
    return result


def parameters_to_compare(model: Callable[[], DistributedDataParallel | None]) -> dict[str, Tensor]:
    """Return the parameters that must be identical on all replicas now, by name."""
    # A rank that has run out of data in `join` answers the others outside a backward pass, and lags behind them.
    if (ddp := model()) is None or not END_OF_BACKWARD.is_available() or torch._C._current_graph_task_id() < 0:
        return {}
    return trained_parameters(ddp.module)


def _checked_config(options: dict[str, Any], process_group: dist.ProcessGroup | None) -> DecentConfig:
    """Validate the options, and raise on all ranks if those of one are invalid."""
    with closing(connect(process_group, cpu_only=True)) as transport, agreement(transport):
        config = DecentConfig(**options)
        if config.has_rounds:
            raise ConfigError(
                f'algorithm must be "allreduce", "sparse" or "blocks" with QuantizedState, got {config.algorithm!r}. '
                "Use GossipState and gossip_hook for the methods with local steps."
            )
        names = ("buffers", "exact_checkpoints", "recovery", "shard_group_size", "sync_init")
        for name in (name for name in names if is_active(name, getattr(config, name))):
            raise ConfigError(
                f"{name} must be unset with QuantizedState, which sees only gradients, got {options[name]!r}."
            )
    return config


def _matrices(parameters: list[Tensor]) -> list[Matrix]:
    """Return the matrices of a bucket. DDP concatenates the gradients, each in the memory order of its parameter."""
    matrices = []
    offset = 0
    for parameter in parameters:
        matrices.append(matrix_of(parameter, offset))
        offset += matrices[-1].numel
    return matrices
