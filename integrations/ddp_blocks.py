"""A DDP communication hook for m/n blocks: each worker sends a random fraction tau of its gradient's blocks.

    ddp_model.register_comm_hook(BlockSparseState(), block_sparse_hook)

In every step and for each gradient bucket, worker i samples a set U_i of k out of m blocks, where k / m = tau:

    q_i = (v_i)_{U_i} is sent        S = sum_i q_i reaches all workers        gradient = f(S)

The estimator defines v_i and f (`decent_opt.sparsification.estimators`). By default, v_i = g_i and gradient = (m / k n)
S, which is an unbiased estimate of the mean gradient. This is ISGD from "99% of Distributed Optimization is a Waste of
Time" (arXiv 1901.09437), applied to any optimizer. No indices are sent, because each worker recomputes the others'
selections from the seed.

With `aggregation="gather"`, the selected values are all-gathered, so each worker sends (n - 1) tau d elements per step.
With `"server"`, as in the paper, each worker sends tau d elements to rank 0, which returns the d elements of S.
"""

# No `from __future__ import annotations` here: register_comm_hook compares the hook's annotations with the classes.
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal, get_args

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt.communication import ring_all_reduce_bytes
from decent_opt.compression.base import wide
from decent_opt.errors import ConfigError, Disagreement
from decent_opt.integrations._internal.ddp.block_routes import (
    HEADER,
    OUT_OF_STEP,
    Exchange,
    Route,
    ThroughAll,
    ThroughServer,
    use_stream,
)
from decent_opt.integrations._internal.ddp.bucket_layout import Bucket, BucketLayout
from decent_opt.integrations._internal.ddp.hook_state import GradientHookState, all_reduced, check_bucket, flat
from decent_opt.monitoring import RoundRecord
from decent_opt.monitoring.ranges import phase
from decent_opt.sparsification import Aggregation, BlockSampler, EstimatorName, Masks, Piece, make_estimator
from decent_opt.sparsification.sampler import check_block, check_masks, check_tau

__all__ = ["BlockSparseState", "block_sparse_hook"]

Partition = Callable[[Sequence[Tensor]], Sequence[int]]


class BlockSparseState(GradientHookState):
    """The state of `block_sparse_hook`.

    Construction is collective. If the ranks are configured differently, all of them raise an error.

    A non-finite gradient never enters the estimator's state. If the step is then skipped, what the other buckets sent
    in that step is lost.

    A bucket in flight holds the messages of all workers. With `aggregation="server"`, only rank 0 holds them, and the
    other ranks hold their own message and the sum.

    All ranks must load states of the same step. On CPUs, the first backward pass checks this; on accelerators, nothing
    does.

    Args:
        tau: The fraction of blocks that a worker sends, in (0, 1]. Defaults to 1 / n.
        estimator: "unbiased", "error_feedback" (which keeps one float32 copy of the parameters) or "control_variate"
            (which keeps two).
        masks: "independent", "permutation" (disjoint) or "shared"; see `BlockSampler`.
        block: The number of elements per block, which is reduced until a bucket has 4 / tau blocks. Alternatively,
            "tensor" for one block per parameter, or a function that maps a bucket's parameters to its block lengths.
        aggregation: "gather" or "server"; see the module docstring.
        value_dtype: `torch.bfloat16` to send values in 16 bits, or None for the gradient's dtype, at least float32.
        model: The DDP model that the hook is registered on. It provides the process group and the parameter names,
            which `state_dict` needs if the estimator has state.
        seed: The seed for sampling blocks.
        warmup_steps: The number of initial backward passes that all-reduce full gradients. Adaptive optimizers need
            a warm-up.
        sinks: Callables that receive one record of kind "gradient" per backward pass.
        process_group: The DDP model's process group. Needed only if `model` is not given and the group is not the
            default one.

    Attributes:
        step: The number of backward passes whose gradients were exchanged.
        monitor: The `Monitor` that receives the records.

    Raises:
        ConfigError, Disagreement: On every rank, if the configuration is invalid or differs between ranks.
    """

    hook = "block_sparse_hook"

    def __init__(
        self,
        tau: float | None = None,
        estimator: EstimatorName = "unbiased",
        *,
        masks: Masks = "independent",
        block: int | Literal["tensor"] | Partition = 1024,
        aggregation: Aggregation = "gather",
        value_dtype: torch.dtype | None = None,
        model: nn.Module | None = None,
        seed: int = 0,
        warmup_steps: int = 0,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | None = None,
    ) -> None:
        super().__init__(model, sinks, process_group)
        self.layout = BucketLayout()
        self.masks, self.block, self.aggregation = masks, block, aggregation
        self.value_dtype, self.seed, self.warmup_steps = value_dtype, seed, warmup_steps
        with self._agreed() as fingerprint:
            self.tau = 1.0 / self.size if tau is None else tau
            self.estimator = make_estimator(estimator)
            self.estimator_name, self.memories = estimator, self.estimator.memories
            self._check()
            fingerprint.update({field: repr(value) for field, value in self.identity().items()})
        self._connect()

    def _check(self) -> None:
        check_tau(self.tau)
        check_masks(self.masks)
        if self.aggregation not in get_args(Aggregation):
            allowed = ", ".join(get_args(Aggregation))
            raise ConfigError(f"aggregation must be one of {allowed}, got {self.aggregation!r}.")
        if self.value_dtype not in (None, torch.bfloat16):
            raise ConfigError(f"value_dtype must be None or torch.bfloat16, got {self.value_dtype!r}.")
        steps = self.warmup_steps
        if isinstance(steps, bool) or not isinstance(steps, int) or steps < 0:
            raise ConfigError(f"warmup_steps must be a non-negative integer, got {steps!r}.")
        if isinstance(self.block, str) and self.block != "tensor":
            raise ConfigError(f'block must be an integer, "tensor" or a function, got {self.block!r}.')
        if isinstance(self.block, int):
            check_block(self.block)

    def _connect(self) -> None:
        served = self.aggregation == "server" and self.size > 1
        self._route: Route = (ThroughServer if served else ThroughAll)(self.group)
        self._judge = int(served)  # The server's traffic is not representative of the workers' uplinks.

    _UNPICKLED = (*GradientHookState._UNPICKLED, "_route")

    def bind(self, model: nn.Module, sinks: Iterable[Callable[[RoundRecord], object]] = ()) -> None:
        """Attach a pickled or deep-copied state to the DDP model that its hook is registered on. Collective."""
        super().bind(model, sinks)
        self._connect()

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's state, including DDP's bucket layout, over which blocks are sampled."""
        return {**super().state_dict(), "buckets": [list(numbers) for numbers in self.layout.now]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load this rank's saved state; see `GradientHookState.load_state_dict`."""
        super().load_state_dict(state_dict)
        self.layout = BucketLayout(saved=[list(numbers) for numbers in state_dict["buckets"]] or None)

    def describe(self) -> str:
        """Return a description of what the hook sends, for log messages."""
        return f"tau = {self.tau:g} with aggregation {self.aggregation!r}"

    def identity(self) -> dict[str, Any]:
        """Return the settings that a saved state must share with this one."""
        block = self.block if isinstance(self.block, (int, str)) else getattr(self.block, "__qualname__", "a function")
        own = {"tau": self.tau, "estimator": self.estimator_name, "masks": self.masks, "block": block}
        dtype = None if self.value_dtype is None else str(self.value_dtype)
        return {
            **own,
            "aggregation": self.aggregation,
            "value_dtype": dtype,
            "seed": self.seed,
            "warmup_steps": self.warmup_steps,
        }

    def sampler(self, parameters: Sequence[Tensor]) -> BlockSampler:
        """Return the block sampler for a bucket, keyed by its first parameter rather than by the bucket's index."""
        numel = sum(parameter.numel() for parameter in parameters)
        if isinstance(self.block, int):
            block: int | Sequence[int] = self.block
        elif callable(self.block):
            block = list(self.block(parameters))
        else:
            block = [parameter.numel() for parameter in parameters if parameter.numel()]
        tensor = self.index_of(parameters[0])
        return BlockSampler.over(numel, self.tau, block=block, masks=self.masks, seed=self.seed, tensor=tensor)


def block_sparse_hook(state: BlockSparseState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Estimate a bucket's mean gradient from m/n blocks of each worker, as a DDP communication hook."""
    if state.size == 1:
        nothing: torch.futures.Future[Tensor] = torch.futures.Future()
        nothing.set_result(bucket.buffer())
        return nothing
    state.check_bound()
    if bucket.index() == 0:
        state.step += 1
    start = _all_reduce if state.step <= state.warmup_steps else _start
    numbers = [state.index_of(parameter) for parameter in bucket.parameters()]
    return state.layout.start(bucket, numbers, lambda held: start(state, held))


def _all_reduce(state: BlockSparseState, bucket: Bucket) -> torch.futures.Future[Tensor]:
    """Average a bucket with a plain all-reduce, during the warm-up."""
    moved = ring_all_reduce_bytes(bucket.buffer().nbytes, state.size)
    state.account(bucket, moved, moved, 0.0)
    return all_reduced(bucket.buffer(), state.group, state.size)


def _start(state: BlockSparseState, bucket: Bucket) -> torch.futures.Future[Tensor]:
    """Encode a bucket and start its exchange."""
    began = time.perf_counter()
    exchange = _Exchange(state, bucket)
    with phase("encode"), torch.no_grad():
        message = exchange.encode()
    future, sent, received = state._route.start(exchange, message)
    state.account(bucket, sent, received, time.perf_counter() - began)
    return future


class _Exchange(Exchange):
    """The exchange of one DDP bucket."""

    def __init__(self, state: BlockSparseState, bucket: Bucket) -> None:
        self.state, self.step, self.buffer = state, state.step, bucket.buffer()
        self.rank, self.size = state.rank, state.size
        check_bucket(state.hook, self.buffer)
        parameters = bucket.parameters()
        self.sampler = state.sampler(parameters)
        # v is the bucket itself, unless the bucket's dtype is narrower than float32.
        self.v = self.buffer.to(wide(self.buffer.dtype))
        self.sizes = [parameter.numel() for parameter in parameters]
        memories = [{name: flat(m) for name, m in state.memory_of(p).items()} for p in parameters]
        self.pieces = [Piece(v, memory) for v, memory in zip(self.v.split(self.sizes), memories, strict=True)]
        self._draws: dict[int, Tensor] = {}

    def encode(self) -> Tensor:
        """Return the message, which holds the step number followed by the selected values (v)_U."""
        state, blocks = self.state, self.sampler.blocks
        state.estimator.prepare(self.pieces)
        dtype = state.value_dtype or self.v.dtype
        room = self.sampler.max_message_numel(self.step, state.size)  # the longest message of any worker
        message = self.v.new_zeros(HEADER + -(-room * dtype.itemsize // 8) * 8, dtype=torch.uint8)
        message[:HEADER].view(torch.int64).fill_(self.step)
        self.sent = self._values(message, state.rank)
        blocks.pack(self.v, self._chosen(state.rank), self.sent)
        if len(self.v):
            # All workers must learn of a non-finite value even if its block is not sent, so that a GradScaler skips the
            # step and no estimator state absorbs it. In that case, every value in the message becomes NaN.
            least, most = torch.aminmax(self.v)
            self.sent.add_(least * 0 + most * 0)
        return message

    def sum(self, messages: Tensor) -> Tensor:
        """Return the sum S, of shape (numel,), of all workers' messages, of shape (n, length)."""
        use_stream(messages)
        self.check_steps(messages[:, :HEADER].view(torch.int64))
        total = torch.zeros_like(self.v)
        for rank, message in enumerate(messages):
            self.sampler.blocks.add_(total, self._chosen(rank), self._values(message, rank))
        return total

    def gradient(self, total: Tensor) -> Tensor:
        """Update the estimator's state and return the bucket, filled with the estimated gradient."""
        state = self.state
        use_stream(self.v, self.sent)
        if state.memories:
            q = torch.zeros_like(self.v)
            self.sampler.blocks.add_(q, self._chosen(state.rank), self.sent)
            for piece, part in zip(self.pieces, q.split(self.sizes), strict=True):
                piece.q = part
        for piece, part in zip(self.pieces, total.split(self.sizes), strict=True):
            piece.total = part
        bad = total.isfinite().all().logical_not() if state.memories else total.new_zeros((), dtype=torch.bool)
        state.estimator.finish(self.pieces, self.sampler.scale, state.size, bad)
        if state.memories:
            total.add_(torch.where(bad, torch.nan, 0.0))  # the whole bucket, so that a scaler skips the step
        return self.buffer.copy_(total)

    def check_steps(self, steps: Tensor) -> None:
        """Raise `Disagreement` unless all messages belong to this step. Skipped on accelerators to avoid a sync."""
        if steps.device.type == "cpu" and (wrong := {s for s in steps.view(-1).tolist() if s != self.step}):
            others = "the server found other steps" if OUT_OF_STEP in wrong else f"others are at {sorted(wrong)}"
            raise Disagreement(
                f"All ranks must be at the same step, but rank {self.state.rank} is at {self.step} and {others}. "
                "Every rank must load its own saved state, from the same step."
            )

    def _chosen(self, rank: int) -> Tensor:
        if rank not in self._draws:
            self._draws[rank] = self.sampler.chosen(self.step, rank)
        return self._draws[rank]

    def _values(self, message: Tensor, rank: int) -> Tensor:
        """Return a view of a message's values, without the header and the padding."""
        values = message[HEADER:].view(self.state.value_dtype or self.v.dtype)
        return values[: self.sampler.blocks.room(self._chosen(rank))]
