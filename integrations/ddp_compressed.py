"""A DistributedDataParallel communication hook that compresses gradients, with error feedback.

    state = CompressedState("sign", model=ddp_model)
    ddp_model.register_comm_hook(state, compressed_hook)

For each parameter, worker i has a gradient g_i, an error-feedback residual e_i (initially zero) and a compressor Q:

    p_i = g_i + e_i        q_i = Q(p_i)        e_i <- p_i - q_i        gradient <- (1/n) sum_j q_j

An unbiased Q is first scaled by 1 / (1 + omega) to make it contractive. With `error_feedback=False`, q_i = Q(g_i)
without scaling. See Seide et al. 2014 (1-bit SGD) and Karimireddy et al. 2019 (EF-SGD). Unlike in those papers, the
residual holds gradients rather than updates, so the part that is held back is applied with a later learning rate.
The codec is in `decent_opt/collectives/allreduce/all_gather.py`.

Messages are exchanged by all-gather, so each worker sends n - 1 of them. This is less traffic than DDP's all-reduce
only while n times the bits per element is below about 64. To reduce traffic at any n, use the quantized all-reduce
(`quantized_hook`) or the 1-bit sync (`decentralize`).
"""

# Do not add `from __future__ import annotations`: register_comm_hook compares the hook's annotations with classes.
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt._private_api import COMPRESSED_GRADIENTS
from decent_opt.collectives.allreduce.all_gather import ErrorFeedbackCodec, Piece
from decent_opt.compression import MT19937, PHILOX, Compressor, CompressorSpec, Layout, make_compressor
from decent_opt.compression.base import wide
from decent_opt.integrations._internal.ddp.block_routes import use_stream
from decent_opt.integrations._internal.ddp.hook_state import GradientHookState, all_gather, check_bucket, flat
from decent_opt.monitoring import RoundRecord
from decent_opt.monitoring.ranges import phase

__all__ = ["CompressedState", "compressed_hook"]

logger = logging.getLogger(__name__)
_TYPICAL_LAYOUT = Layout(((1 << 16, 1),))  # A representative gradient, to estimate how much a compressor drops.
_MIN_DELTA = 0.5  # Without error feedback, warn if a compressor may lose more than half of a gradient's squared norm.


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
        draws: The random number generator of random compressors; see `compression.Key`. Loading a state restores the
            generator that it was saved with.

    Raises:
        ConfigError, Disagreement: On every rank, if the configuration is invalid or differs between ranks.
    """

    hook = "compressed_hook"
    draws = MT19937  # The default for old pickles, which lack this attribute and always used MT19937.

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
        COMPRESSED_GRADIENTS.check()
        super().__init__(model, sinks, process_group)
        self.error_feedback = error_feedback
        self.seed = seed
        self.draws = PHILOX
        self.memories = ("residuals",) if error_feedback else ()
        with self._agreed() as fingerprint:
            self._given = make_compressor(compressor)
            self.compressor: Compressor = self._given if error_feedback else self._given.unbiased_form()
            fingerprint.update({field: repr(value) for field, value in self.identity().items()})
        if error_feedback and model is None and self.size > 1 and self.rank == 0:
            logger.warning(
                "CompressedState has no model, so state_dict() cannot name the residuals and will raise an error. To "
                "save this run, use CompressedState(..., model=ddp_model).",
            )
        delta = self.compressor.delta(_TYPICAL_LAYOUT)
        if not error_feedback and delta is not None and delta < _MIN_DELTA and self.rank == 0:
            logger.warning(
                "With error_feedback=False, the compression error of %r is discarded, so training may stall before it "
                "reaches the optimum. Use error_feedback=True or an unbiased compressor.",
                self.compressor,
            )

    def describe(self) -> str:
        """Return a description of the compressor for log messages."""
        return repr(self.compressor)

    def identity(self) -> dict[str, Any]:
        """Return the settings that a saved state must share with this one."""
        return {"compressor": repr(self._given), "error_feedback": self.error_feedback, "seed": self.seed}

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's residuals, step count and generator name. Save one file per rank."""
        return {**super().state_dict(), "draws": self.draws}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load this rank's saved state; see `GradientHookState.load_state_dict`."""
        super().load_state_dict(state_dict)
        self.draws = state_dict.get("draws", MT19937)

    def pieces(self, parameters: Sequence[Tensor]) -> list[Piece]:
        """Return the slices of a bucket that are each compressed in one call.

        A piece is one parameter, or the whole bucket if that gives the same result. DDP rebuilds its buckets after the
        first step, so results must not depend on how parameters are grouped.
        """
        indices = tuple(self.index_of(parameter) for parameter in parameters)
        if indices not in self._pieces:
            layouts = [Layout.of(parameter.shape) for parameter in parameters]
            if self.compressor.by_run:  # Launch a few kernels per bucket instead of a few per parameter.
                layouts = [Layout(tuple(run for layout in layouts for run in layout.runs))]
            dtype = wide(parameters[0].dtype)
            self._pieces[indices] = [
                Piece(layout, index, self.compressor.nbytes(layout, dtype), self._scale(layout))
                for index, layout in zip(indices, layouts, strict=False)
            ]
        return self._pieces[indices]

    def _scale(self, layout: Layout) -> float:
        return self.compressor.damping(layout) if self.error_feedback else 1.0

    _UNPICKLED = (*GradientHookState._UNPICKLED, "_pieces")

    def _adopt(self, model: nn.Module | None, process_group: dist.ProcessGroup | None) -> None:
        super()._adopt(model, process_group)
        self._pieces: dict[tuple[int, ...], list[Piece]] = {}


def compressed_hook(state: CompressedState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Average the workers' compressed gradients of one bucket, as a DDP communication hook."""
    if state.size == 1:
        unchanged: torch.futures.Future[Tensor] = torch.futures.Future()
        unchanged.set_result(bucket.buffer())
        return unchanged
    state.check_bound()
    if bucket.index() == 0:
        state.step += 1
    start_time = time.perf_counter()
    exchange = _Exchange(state, bucket)
    with phase("encode"):
        message = exchange.encode()
    gathered = message.new_empty(state.size * message.numel())
    total = message.nbytes * (state.size - 1)
    state.account(bucket, total, total, time.perf_counter() - start_time)
    work = all_gather(gathered, message, group=state.group, async_op=True)

    def finish(future: torch.futures.Future[Any]) -> Tensor:
        future.wait()  # Already complete; this only raises errors. The value's layout depends on the backend.
        with phase("decode"), torch.no_grad():
            return exchange.decode(gathered.view(state.size, -1))

    # `finish` must not wait for another collective: gloo runs callbacks on two threads, which would deadlock.
    return work.get_future().then(finish)


class _Exchange:
    """The exchange of one DDP bucket, which applies `ErrorFeedbackCodec` in the bucket's own memory."""

    def __init__(self, state: CompressedState, bucket: dist.GradBucket) -> None:
        self.buffer = bucket.buffer()
        check_bucket(state.hook, self.buffer)
        parameters = bucket.parameters()
        pieces = state.pieces(parameters)
        self.codec = ErrorFeedbackCodec(state.compressor, pieces, state.seed, state.step, state.rank, state.draws)
        # p is the bucket itself, unless the bucket's dtype is narrower than float32.
        self.p = self.buffer.to(wide(self.buffer.dtype))
        self.residuals = [flat(e) for parameter in parameters for e in state.memory_of(parameter).values()]

    def encode(self) -> Tensor:
        """Add the residuals to the gradients and return the compressed message."""
        if self.residuals:
            self.codec.add_residual_(self.p, self.residuals)
        return self.codec.encode_(self.p)

    def decode(self, messages: Tensor) -> Tensor:
        """Update the residuals and return the bucket, filled with the mean of the decoded messages.

        If any worker's gradient was not finite, the residuals are unchanged and the mean is NaN.
        """
        use_stream(self.p, messages)
        flag = self.codec.check_headers(messages, check_on_device=True)
        if self.residuals:
            self.codec.update_residual_(self.residuals, self.p, messages, flag)
        self.p.copy_(flag)  # The sum starts from 0, or from NaN.
        self.codec.accumulate_(self.p, messages, 1.0 / len(messages))
        return self.p if self.p is self.buffer else self.buffer.copy_(self.p)
