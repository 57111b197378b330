"""A DDP communication hook that replaces the all-reduce of gradients with a quantized one.

    model.register_comm_hook(QuantizedState(bits=4), quantized_hook)

Replicas stay bit-identical, the optimizer is untouched, and there is no state to save. The algorithm is in
`collectives/allreduce/quantized.py`.
"""

# No `from __future__ import annotations` here: register_comm_hook compares the hook's annotations with the classes.
from collections.abc import Callable, Iterable
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt.collectives.allreduce.quantized import QuantizedAllReduce
from decent_opt.compression.tiles import Matrix, matrix_of
from decent_opt.config import DecentConfig
from decent_opt.config.merge import warn_of_unused_command
from decent_opt.errors import ConfigError
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.engine_info import DDP
from decent_opt.monitoring.estimate import Usage

__all__ = ["QuantizedState", "quantized_hook"]


class QuantizedState:
    """The state of `quantized_hook`. Construction is collective over the ranks of the process group.

    Args:
        bits: The bits per gradient element: 2, 3 or 4.
        model: The DDP model. It only supplies the process group.
        process_group: The group that the DDP model was built on, if that is not the default group.
        host_size: The number of consecutive ranks that average their gradients exactly before they are quantized.
            "auto" detects the hosts. With 1, or on a single host, all traffic is quantized.
        timeout: Seconds to wait for a peer. Defaults to the timeout of the process group.
        sinks: Callables that receive one `RoundRecord` per synchronized backward pass.
        report: Whether rank 0 prints the method, its costs and advice to stderr.

    Attributes:
        monitor: The records and their totals.

    Raises:
        ConfigError, Disagreement: On every rank, if an argument is invalid or differs between ranks.
    """

    _last_bucket = -1  # the index of the latest bucket of the step in progress
    config: DecentConfig | None = None  # the options of a state that `around` has created

    def __init__(
        self,
        bits: int = 4,
        *,
        model: nn.Module | None = None,
        process_group: dist.ProcessGroup | None = None,
        host_size: int | str | None = "auto",
        timeout: float | None = None,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        report: bool = True,
    ) -> None:
        ddp = getattr(model, "_orig_mod", model)
        if process_group is None and isinstance(ddp, DistributedDataParallel):
            process_group = ddp.process_group
        self.bits = bits
        self.monitor = Monitor(sinks)
        self.monitor.report.enabled = report
        self.monitor.report.usage = Usage.HOOK
        self._options: dict[str, Any] = {"host_size": host_size, "timeout": timeout}
        warn_of_unused_command("QuantizedState", {"algorithm": "allreduce", "bits": bits, **self._options})
        self._allreduce: QuantizedAllReduce | None = self._connect(process_group)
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

    def close(self) -> None:
        """Release the process groups after the last step. This is an optional collective operation."""
        if self._allreduce is not None:
            self._allreduce.close()

    def __getstate__(self) -> dict[str, Any]:
        # DDP keeps the states of its hooks, so copying or pickling the model must work.
        monitor = Monitor()
        monitor.report.enabled = self.monitor.report.enabled
        monitor.report.usage = self.monitor.report.usage
        return {**self.__dict__, "monitor": monitor, "_allreduce": None}

    def _connect(self, process_group: dist.ProcessGroup | None) -> QuantizedAllReduce:
        self.monitor.report.info = DDP
        if self.config is not None:
            return QuantizedAllReduce.from_config(self.config, process_group, self.monitor)
        return QuantizedAllReduce.connect(process_group, self.bits, monitor=self.monitor, **self._options)


def quantized_hook(state: QuantizedState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Average a bucket of gradients with the quantized all-reduce, overlapped with the rest of the backward pass."""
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
        result = allreduce.start(buffer, _matrices(parameters), parameters)
    if bucket.is_last():
        # DDP would wait next anyway. Waiting here raises `PeerLost` as itself, and calls sinks on the training thread.
        allreduce.end_step()
    return result


def _matrices(parameters: list[Tensor]) -> list[Matrix]:
    """Return the matrices of a bucket. DDP concatenates the gradients, each in the memory order of its parameter."""
    matrices = []
    offset = 0
    for parameter in parameters:
        matrices.append(matrix_of(parameter, offset))
        offset += matrices[-1].numel
    return matrices
