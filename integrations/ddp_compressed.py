"""A DistributedDataParallel communication hook that compresses gradients, with error feedback.

    state = CompressedState("sign", model=ddp_model)
    ddp_model.register_comm_hook(state, compressed_hook)

The algorithm is in `allreduce/compressed.py`. Messages are exchanged by all-gather, so each worker sends
n - 1 of them. To reduce traffic at any n, use the quantized all-reduce (`quantized_hook`).
"""

# Do not add `from __future__ import annotations`: register_comm_hook compares the hook's annotations with classes.
import logging
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt.allreduce.compressed import CompressedGradients
from decent_opt.communication import DistributedTransport, ring_all_reduce_bytes
from decent_opt.compression import PHILOX, CompressorSpec
from decent_opt.compression.base import wide
from decent_opt.integrations._internal.ddp.hook_state import GradientHookState, use_stream
from decent_opt.monitoring import RoundRecord
from decent_opt.monitoring.ranges import phase

__all__ = ["CompressedState", "compressed_hook"]

logger = logging.getLogger(__name__)
# Prefer the newer name of this collective, because the older one warns in versions that have both.
_all_gather = dist.all_gather_single if hasattr(dist, "all_gather_single") else dist.all_gather_into_tensor


class CompressedState(GradientHookState):
    """State of `compressed_hook`.

    Construction is collective. If the ranks are configured differently, all of them raise an error.

    A non-finite gradient on any worker makes its bucket NaN on all workers, and never enters the residuals. If the
    step is then skipped, what the other buckets sent in that step is lost.

    All ranks must load states of the same step. Otherwise the first backward pass raises an error on CPUs, and gives
    NaN gradients on accelerators.

    Args:
        compressor: A compressor name with options, or a `Compressor`.
        error_feedback: Whether to add the compression error to the next gradient. This costs one float32 copy of the
            parameters.
        model: The DDP model that the hook is registered on. It provides the process group and the parameter names,
            which `state_dict` needs to save the residuals.
        seed: The seed for random compressors.
        sinks: Callables that receive one record of kind "gradient" per backward pass.
        process_group: The DDP model's process group. Needed only if `model` is not given and the group is not the
            default one.

    Attributes:
        step: The number of backward passes whose gradients were exchanged.
        monitor: The `Monitor` that receives the records.

    Raises:
        ConfigError, Disagreement: On every rank, if the configuration is invalid or differs between ranks.
    """

    hook = "compressed_hook"

    def __init__(
        self,
        compressor: CompressorSpec,
        *,
        error_feedback: bool = True,
        model: nn.Module | None = None,
        seed: int = 0,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | None = None,
    ) -> None:
        super().__init__(model, sinks, process_group)
        with closing(DistributedTransport(self.group, cpu_only=True)) as transport:
            self._gradients = CompressedGradients(
                transport,
                self._named if transport.size > 1 else {},  # A single worker compresses nothing.
                compressor,
                error_feedback=error_feedback,
                seed=seed,
                draws=PHILOX,
                is_row_major=False,
            )
        self._given = self._gradients.given
        self.compressor = self._gradients.compressor
        self.step = 0
        self._sent = 0
        self._allreduce_bytes = 0
        self._seconds = 0.0
        if error_feedback and model is None and transport.size > 1 and transport.rank == 0:
            logger.warning(
                "CompressedState has no model, so state_dict() cannot name the residuals and will raise an error. To "
                "save this run, use CompressedState(..., model=ddp_model).",
            )

    def identity(self) -> dict[str, Any]:
        """Return the settings that a saved state must share with this one."""
        return self._gradients.identity()

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's residuals and step count. They differ between workers, so save one file per rank."""
        if self._gradients.error_feedback:
            self._check_names("residuals")
        return {**self._gradients.state_dict(), "step": self.step}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. Every rank must load its own.

        Raises:
            ConfigError: If the state has a different configuration, rank, world size or model. Nothing is modified in
                that case.
        """
        if self._gradients.error_feedback:
            self._check_names("residuals")
        self._gradients.check_state_dict(state_dict)
        self._gradients.load_state_dict(state_dict)
        self.step = state_dict["step"]

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_given": self._given}

    def _saved_arguments(self, saved: dict[str, Any]) -> dict[str, Any]:
        return {"compressor": self._given, "error_feedback": saved["error_feedback"], "seed": saved["seed"]}

    def _count(self, bucket: dist.GradBucket, message: Tensor, seconds: float) -> None:
        """Count a bucket's traffic, and emit a record after the last bucket of a backward pass."""
        size = self._gradients.size
        self._sent += message.nbytes * (size - 1)
        self._allreduce_bytes += ring_all_reduce_bytes(bucket.buffer().nbytes, size)
        self._seconds += seconds
        if not bucket.is_last():
            return
        sent = self._sent
        record = RoundRecord("gradient", self.step, -1, {-1: sent}, {-1: sent}, self._allreduce_bytes, self._seconds)
        if sent >= self._allreduce_bytes and self._gradients.rank == 0 and self.step == 1:
            logger.warning(
                "compressed_hook sends %d bytes per backward pass, while an all-reduce would send %d: %r does not "
                "reduce traffic with %d workers.",
                *(sent, self._allreduce_bytes, self.compressor, size),
            )
        self._sent = 0
        self._allreduce_bytes = 0
        self._seconds = 0.0
        self.monitor.emit(record)


def compressed_hook(state: CompressedState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Average the workers' compressed gradients of one bucket, as a DDP communication hook."""
    state._check_bucket(bucket)
    buffer = bucket.buffer()
    size = state._gradients.size
    if size == 1:
        unchanged: torch.futures.Future[Tensor] = torch.futures.Future()
        unchanged.set_result(buffer)
        return unchanged
    if bucket.index() == 0:
        state.step += 1
    start_time = time.perf_counter()
    exchange = state._gradients.exchange(bucket.parameters(), state.step)
    gradient = buffer.to(wide(buffer.dtype))  # the bucket itself, unless its dtype is narrower than float32
    with phase("encode"):
        message = exchange.encode_(gradient)
    gathered = message.new_empty(size * message.numel())
    state._count(bucket, message, time.perf_counter() - start_time)
    work: Any = _all_gather(gathered, message, group=state.group, async_op=True)

    def finish(future: torch.futures.Future[Any]) -> Tensor:
        future.wait()  # Already complete; this only raises errors. The value's layout depends on the backend.
        use_stream(gradient, gathered)
        with phase("decode"), torch.no_grad():
            exchange.decode_(gathered.view(size, -1), gradient, 1 / size)
            return buffer if gradient is buffer else buffer.copy_(gradient)

    # `finish` must not wait for another collective: gloo runs callbacks on two threads, which would deadlock.
    return work.get_future().then(finish)
