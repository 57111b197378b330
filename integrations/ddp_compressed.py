"""Compressed gradients for DistributedDataParallel, with error feedback: a communication hook.

    state = CompressedState("sign", model=ddp_model)
    ddp_model.register_comm_hook(state, compressed_hook)

Of worker i, for each parameter, with gradient g_i, residual e_i (zero at first) and operator Q:

    p_i = g_i + e_i        q_i = Q(p_i)        e_i <- p_i - q_i        gradient <- (1/n) sum_j q_j

An unbiased Q is scaled by 1 / (1 + omega) first, so that it contracts. With `error_feedback=False` it is
q_i = Q(g_i), unscaled. Sources: Seide et al. 2014 (1-bit SGD), Karimireddy et al. 2019 (EF-SGD). Unlike there, the
residual is one of gradients, not of updates: what is held back is applied with a later learning rate.

The messages of all workers go to all: an all-gather, n - 1 messages each. It sends less than DDP's all-reduce only
while n times the bits per element stays below about 64. To send less at any n, mix parameters (`decentralize`).
"""

# No `from __future__ import annotations` here: register_comm_hook compares the hook's annotations with the classes.
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt.algorithms.gradient_allreduce.all_gather import ErrorFeedbackCodec, Piece
from decent_opt.compression import MT19937, PHILOX, Compressor, CompressorSpec, Layout, make_compressor
from decent_opt.compression.base import wide
from decent_opt.integrations._internal.ddp.block_routes import use_stream
from decent_opt.integrations._internal.ddp.hook_state import GradientHookState, all_gather, check_bucket, flat
from decent_opt.monitoring import RoundRecord
from decent_opt.monitoring.ranges import phase

__all__ = ["CompressedState", "compressed_hook"]

logger = logging.getLogger(__name__)
_TYPICAL = Layout(((1 << 16, 1),))


class CompressedState(GradientHookState):
    """State of `compressed_hook`. Construction is collective: ranks that differ in it raise, all of them.

    Args:
        compressor: a name with options, or a `Compressor`.
        error_feedback: add what a message lacked to the next one. Costs one float32 copy of the parameters.
        model: the DDP model that the hook is registered on. It names the residuals in `state_dict`, which needs it,
            and says which process group to use.
        seed: of random compressors.
        sinks: called with a record per backward pass, of the kind "gradient".
        process_group: the DDP model's, where `model` is not given and it is not the default one.

    Attributes:
        step: backward passes that were exchanged.
        monitor: the records.
        draws: how random compressors draw, see `compression.Key`. A saved state keeps its own.

    Raises:
        ConfigError, Disagreement: on every rank.
    """

    hook = "compressed_hook"
    draws = MT19937  # of copies that were pickled when all drew so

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
        self.error_feedback, self.seed, self.draws = error_feedback, seed, PHILOX
        self.memories = ("residuals",) if error_feedback else ()
        with self._agreed() as fingerprint:
            self._given = make_compressor(compressor)
            self.compressor: Compressor = self._given if error_feedback else self._given.unbiased_form()
            fingerprint.update({field: repr(value) for field, value in self.identity().items()})
        if error_feedback and model is None and self.size > 1 and self.rank == 0:
            logger.warning(
                "model: got None, so the residuals have no names, and state_dict() will refuse to save them; use "
                "CompressedState(..., model=ddp_model) if this run is to be saved"
            )
        delta = self.compressor.delta(_TYPICAL)
        if not error_feedback and delta is not None and delta < 0.5 and self.rank == 0:
            logger.warning(
                "error_feedback: got False with %r, so what it leaves out of each gradient is lost for good and the "
                "training may stall away from the optimum; use error_feedback=True or an unbiased compressor",
                self.compressor,
            )

    def describe(self) -> str:
        """The compressor, as text."""
        return repr(self.compressor)

    def identity(self) -> dict[str, Any]:
        """What a saved state has to have in common with this one."""
        return {"compressor": repr(self._given), "error_feedback": self.error_feedback, "seed": self.seed}

    def state_dict(self) -> dict[str, Any]:
        """This worker's residuals, counters and way to draw. Workers differ: save one file per rank."""
        return {**super().state_dict(), "draws": self.draws}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """As `GradientHookState.load_state_dict`."""
        super().load_state_dict(state_dict)
        self.draws = state_dict.get("draws", MT19937)

    def pieces(self, parameters: Sequence[Tensor]) -> list[Piece]:
        """A bucket's. DDP makes new buckets after the first step, so no result may depend on them."""
        indices = tuple(self.index_of(parameter) for parameter in parameters)
        if indices not in self._pieces:
            layouts = [Layout.of(parameter.shape) for parameter in parameters]
            if self.compressor.by_run:  # a few kernels for a bucket, where each parameter would need as many
                layouts = [Layout(tuple(run for layout in layouts for run in layout.runs))]
            dtype = wide(parameters[0].dtype)
            self._pieces[indices] = [
                Piece(layout, index, self.compressor.nbytes(layout, dtype), self._scale(layout))
                for index, layout in zip(indices, layouts, strict=False)
            ]
        return self._pieces[indices]

    def _scale(self, layout: Layout) -> float:
        return self.compressor.damping(layout) if self.error_feedback else 1.0

    _OF_THE_PROCESS = (*GradientHookState._OF_THE_PROCESS, "_pieces")

    def _adopt(self, model: nn.Module | None, process_group: dist.ProcessGroup | None) -> None:
        super()._adopt(model, process_group)
        self._pieces: dict[tuple[int, ...], list[Piece]] = {}


def compressed_hook(state: CompressedState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """DDP communication hook: the mean of the workers' compressed gradients."""
    if state.size == 1:
        nothing: torch.futures.Future[Tensor] = torch.futures.Future()
        nothing.set_result(bucket.buffer())
        return nothing
    state.check_bound()
    if bucket.index() == 0:
        state.step += 1
    began = time.perf_counter()
    exchange = _Exchange(state, bucket)
    with phase("encode"):
        message = exchange.encode()
    gathered = message.new_empty(state.size * message.numel())
    total = message.nbytes * (state.size - 1)
    state.account(bucket, total, total, time.perf_counter() - began)
    work = all_gather(gathered, message, group=state.group, async_op=True)

    def finish(future: torch.futures.Future[Any]) -> Tensor:
        future.wait()  # it is done; this raises what went wrong. Its value is laid out differently by each backend.
        with phase("decode"), torch.no_grad():
            return exchange.decode(gathered.view(state.size, -1))

    # `finish` waits for no other collective: gloo has two threads for such callbacks, and they would wait for ever.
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
