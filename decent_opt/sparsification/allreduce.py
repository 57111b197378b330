"""`algorithm="blocks"`: estimate the mean gradient from a random fraction tau of each worker's (arXiv 1901.09437).

    1. the ranks of a host average exactly, and each takes one slice of every gradient      reduce-scatter
    2. v_i = g_i + e_i, or as another estimator defines it
    3. every worker sends the sampled blocks q_i of v_i to all others;  S = sum_i q_i        all-gather
    4. gradient = S / n;  e_i <- v_i - q_i
    5. the ranks of a host share their slices                                                all-gather

Blocks are sampled and residuals are kept per parameter. The result therefore does not depend on the buckets, which DDP
changes after the first step, and a resumed run is bit-exact. The exchange and the estimators are in `sparsification/`.

`block_sparse_hook`, `ShardedBlocks` and DeepSpeed's `decent_opt_blocks` run the same steps with `BufferBlocks`.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, cast

import torch
from torch import Tensor

from decent_opt.collectives.intra_node import all_gather_, reduce_scatter_
from decent_opt.collectives.scratch import Scratch
from decent_opt.communication import Traffic, Transport, global_rank
from decent_opt.compression.base import nan_unless_finite, wide
from decent_opt.config import DecentConfig
from decent_opt.config.method import options_to_save
from decent_opt.errors import ConfigError
from decent_opt.monitoring import RoundRecord
from decent_opt.replica.transports import ask_everyone
from decent_opt.sparsification.concatenated import ConcatenatedSampler
from decent_opt.sparsification.estimators import EstimatorName, Memory, Piece, make_estimator
from decent_opt.sparsification.exchange import Aggregation, BlockExchange, check_aggregation
from decent_opt.sparsification.sampler import BlockSampler, Masks, check_masks

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class BufferBlocks:
    """Options for sampling blocks from a whole buffer of gradients, which takes fewer launches than per parameter.

    Attributes:
        masks, block: As in `BlockSampler.over`.
        aggregation: "gather" or "server"; see `sparsification.exchange`.
        step_offset: Added to the step from which blocks are sampled. Each interface has its own, on which its saved
            runs depend.

    Raises:
        ConfigError: If an option is invalid.
    """

    masks: Masks = "independent"
    block: int = 1024
    aggregation: Aggregation = "gather"
    step_offset: int = 0

    def __post_init__(self) -> None:
        check_masks(self.masks)
        check_aggregation(self.aggregation)
        if isinstance(self.block, bool) or not isinstance(self.block, int) or self.block < 1:
            raise ConfigError(f"block must be a positive integer, got {self.block!r}")


def blocks_config(estimator: EstimatorName, **options: Any) -> DecentConfig:
    """Return the config of random blocks with these options, or raise `ConfigError`."""
    make_estimator(estimator)  # A config would also accept "cyclic".
    return DecentConfig(algorithm="blocks", estimator=estimator, **options)


class BlockAllReduce:
    """Averages gradients with m/n blocks. `QuantizedAllReduce` creates it, and passes its buffers to it.

    Attributes:
        tau: The fraction of each gradient that a worker sends.
        steps: The number of completed steps, from which the blocks are sampled.
        memory: This rank's estimator state, by the index of the parameter.
    """

    def __init__(
        self,
        config: DecentConfig,
        transport: Transport,
        intra_node: Transport | None,
        scratch: Scratch,
        buffers: BufferBlocks | None = None,
    ) -> None:
        self.config = config
        self.tau = float(config.tau or 1 / transport.size)
        self._transport = transport
        self._intra_node = intra_node
        self._scratch = scratch
        self._buffers = buffers
        self._exchange = BlockExchange(transport, "gather" if buffers is None else buffers.aggregation)
        # A server's traffic is not representative of the workers' uplinks.
        self._logs = global_rank(transport, transport.rank) == int(self._exchange.aggregation == "server")
        assert config.estimator != "cyclic"
        self._estimator = make_estimator(config.estimator or "error_feedback")
        self.steps = 0
        self.memory: dict[int, Memory] = {}
        self._memory_steps = 0  # the step that the memory belongs to; differs if this rank has not loaded its own
        self._is_verified = False

    @torch.no_grad()
    def average_(self, gradients: Mapping[int, Tensor], buffer: Tensor | None = None) -> Traffic:
        """Replace flat gradients, given by the indices of their parameters, with their estimated means. Collective.

        Args:
            buffer: A tensor that consists of just these gradients, in order. It saves copying them.
        """
        self._verify_state()
        host = self._intra_node
        local_rank, host_size = (0, 1) if host is None else (host.rank, host.size)
        parts = (gradient.tensor_split(host_size) if host_size > 1 else [gradient] for gradient in gradients.values())
        by_rank = list(zip(*parts, strict=True))
        slices = [part for of_rank in by_rank for part in of_rank]
        flat = (torch.cat(slices) if buffer is None or host is not None else buffer).to(wide(slices[0].dtype))
        spans = _spans([sum(part.numel() for part in of_rank) for of_rank in by_rank])
        sizes = {index: n for index, part in zip(gradients, by_rank[local_rank], strict=True) if (n := part.numel())}
        own = flat[spans[local_rank]]

        # 1.
        if host is not None:
            reduce_scatter_(host, flat, spans, self._scratch)
        # 2. to 4.
        if self._transport.size == 1 or not sizes:
            traffic = Traffic()
        elif self.steps < self.config.warmup_steps:
            traffic = self._average_exactly_(own)
        else:
            traffic = self._estimate_(own, sizes, next(iter(gradients)))
        # 5.
        if host is not None:
            all_gather_(host, flat, spans)
        if flat is not buffer:
            torch._foreach_copy_(slices, flat.split([len(part) for part in slices]))
        return traffic

    def _estimate_(self, v: Tensor, sizes: dict[int, int], first: int) -> Traffic:
        """Replace the concatenated gradients in `v`, whose sizes are given by parameter, with their estimated means."""
        lengths = list(sizes.values())
        sent = torch.empty_like(v)
        parts = zip(sizes, v.split(lengths), sent.split(lengths), strict=True)
        pieces = [Piece(part, self._memory_of(index, part), q) for index, part, q in parts]
        # Blocks are sampled from each group of pieces, which has this many elements.
        over = partial(BlockSampler.over, tau=self.tau, seed=self.config.seed)
        if self._buffers is None:
            groups = [[piece] for piece in pieces]
            spans = lengths
            samplers = [over(numel, tensor=index) for index, numel in sizes.items()]
            step = self.steps
        else:
            groups = [pieces]
            spans = [len(v)]
            samplers = [over(len(v), tensor=first, block=self._buffers.block, masks=self._buffers.masks)]
            step = self.steps + self._buffers.step_offset
        # 2.
        self._estimator.prepare(pieces)
        for part in v.split(spans):
            # Spread a non-finite value over its group, so that all workers see it even if its block is not sent.
            part.add_(nan_unless_finite(part))
        # 3.
        total = self._exchange.sum(ConcatenatedSampler.of(samplers, spans), v, step, sent if self.memories else None)
        # 4.
        for piece, part in zip(pieces, total.split(lengths), strict=True):
            piece.total = part
        for group, sampler, part in zip(groups, samplers, total.split(spans), strict=True):
            bad = nan_unless_finite(part).isnan() if self.memories else torch.tensor(False, device="cpu")
            self._estimator.finish(group, sampler.scale, self._transport.size, bad)
        v.copy_(total)
        return self._exchange.traffic

    def _average_exactly_(self, v: Tensor) -> Traffic:
        """All-reduce in rank order, because the rounding of the backend's all-reduce depends on the buckets."""
        spans = _spans([len(part) for part in v.tensor_split(self._transport.size)])
        traffic = reduce_scatter_(self._transport, v, spans, self._scratch)
        traffic.include(all_gather_(self._transport, v, spans))
        return traffic

    def warn_of_traffic(self, record: RoundRecord) -> None:
        """Warn if the first step after the warm-up has sent as much as an all-reduce. Call it after `end_step`."""
        sent = sum(record.bytes_sent.values())
        if self.steps == self.config.warmup_steps + 1 and sent >= record.allreduce_bytes > 0 and self._logs:
            logger.warning(
                "m/n blocks with tau=%g save no traffic on %d workers: they send %d bytes per step, and an all-reduce "
                "%d. Lower tau, or use plain DDP.",
                *(self.tau, self._transport.size, sent, record.allreduce_bytes),
            )

    def end_step(self) -> None:
        """Count a step, after the exchanges of all its gradients."""
        self.steps += 1
        self._memory_steps += 1

    def _memory_of(self, index: int, like: Tensor) -> Memory:
        memory = self.memory.setdefault(index, {})
        for name in self._estimator.memories:
            fits = name in memory and memory[name].shape == like.shape
            memory[name] = memory[name].to(like) if fits else torch.zeros_like(like)
        return memory

    # -- saving and loading --------------------------------------------------------------------------------------

    @property
    def memories(self) -> tuple[str, ...]:
        """The names of the tensors that the estimator keeps between steps, such as "residuals"."""
        return self._estimator.memories

    def state_dict(self) -> dict[str, Any]:
        """Return the options, the step count and this rank's estimator state."""
        return {
            "options": options_to_save(self.config),
            "steps": self.steps,
            "owner": self._owner() if self._memory_steps == self.steps else None,
            "memory": {index: dict(memory) for index, memory in sorted(self.memory.items())},
        }

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Load a checkpoint's state, if it has one. Of another rank's, only the step count is used. Not collective."""
        self._is_verified = False
        if state is None:
            self.steps = 0
            self._memory_steps = -1
            return
        self.steps = state["steps"]
        if state["owner"] == self._owner():
            saved = state["memory"].items()
            self.restore(self.steps, {index: {name: t.clone() for name, t in kept.items()} for index, kept in saved})

    def restore(self, steps: int, memory: dict[int, Memory]) -> None:
        """Continue after this many steps, with this rank's own estimator state. Not collective."""
        self.steps = steps
        self.memory = memory
        self._memory_steps = steps
        self._is_verified = False

    def _owner(self) -> str:
        """Describe whose state this is: the estimator, this rank, and the ranks that it averages with."""
        levels = [level for level in (self._transport, self._intra_node) if level is not None]
        ranks = [(level.rank, [global_rank(level, rank) for rank in range(level.size)]) for level in levels]
        return f"{self._estimator.memories} of {ranks}"

    def _verify_state(self) -> None:
        """Restart the estimator on all ranks unless each has its own state of one step. Collective after a load."""
        if self._is_verified:
            return
        self._is_verified = True
        answers = ask_everyone([self.steps, self._memory_steps], self._transport, self._intra_node)
        counts = cast("list[list[int]]", answers)
        self.steps = max(steps for steps, _ in counts)
        self._memory_steps = self.steps
        if all(memory_steps == self.steps for _, memory_steps in counts):
            return
        self.memory.clear()
        if self.memories and self._logs:
            logger.warning(
                "The %s of m/n blocks restart from zero, because not every rank has loaded its own. A bit-exact resume "
                "needs each rank's state, the same estimator and the same number of ranks.",
                self._estimator.memories[0].replace("_", " "),
            )


def _spans(lengths: Sequence[int]) -> list[slice]:
    return [slice(start, stop) for start, stop in pairwise(accumulate(lengths, initial=0))]
