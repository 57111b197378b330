"""A DDP communication hook for m/n blocks: each worker sends a random fraction tau of its gradient's blocks.

    ddp_model.register_comm_hook(BlockSparseState(), block_sparse_hook)

This is `algorithm="blocks"` (`sparsification/allreduce.py`), in which every rank is a worker, and blocks are
sampled per bucket. With the default estimator, it is ISGD from "99% of Distributed Optimization is a Waste of Time"
(arXiv 1901.09437), applied to any optimizer.
"""

# No `from __future__ import annotations` here: register_comm_hook compares the hook's annotations with the classes.
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt._upgrades import with_block_length
from decent_opt.allreduce.saved_state import check_saved
from decent_opt.collectives.buckets import in_memory_order
from decent_opt.communication import DistributedTransport, agreement
from decent_opt.compression.base import wide
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.integrations._internal.ddp.bucket_layout import BucketLayout
from decent_opt.integrations._internal.ddp.hook_state import GradientHookState
from decent_opt.integrations.ddp_quantized import QuantizedState, quantized_hook
from decent_opt.monitoring import RoundRecord
from decent_opt.replica.fingerprint import describe
from decent_opt.sparsification.allreduce import BlockAllReduce, BufferBlocks, blocks_config
from decent_opt.sparsification.estimators import EstimatorName, Memory
from decent_opt.sparsification.exchange import Aggregation
from decent_opt.sparsification.sampler import Masks

__all__ = ["BlockSparseState", "block_sparse_hook"]


class BlockSparseState(GradientHookState):
    """The state of `block_sparse_hook`.

    Construction is collective. If the ranks are configured differently, all of them raise an error.

    A non-finite gradient never enters the estimator's state. If the step is then skipped, what the other buckets sent
    in that step is lost. If the ranks load states of different steps, the estimator restarts, with a warning.

    Args:
        tau: The fraction of blocks that a worker sends, in (0, 1]. Defaults to 1 / n.
        estimator: "unbiased", "error_feedback" (which keeps one float32 copy of the parameters) or "control_variate"
            (which keeps two).
        masks: "independent", "permutation" (disjoint) or "shared"; see `BlockSampler`.
        block: The number of elements per block, which is reduced until a bucket has 4 / tau blocks.
        aggregation: With "gather", each worker sends its blocks to all others. With "server", as in the paper, it sends
            them to rank 0, which returns the dense sum.
        model: The DDP model that the hook is registered on. It provides the process group and the parameter names,
            which `state_dict` needs if the estimator has state.
        seed: The seed for sampling blocks.
        warmup_steps: The number of initial backward passes that all-reduce full gradients. Adaptive optimizers need
            a warm-up.
        sinks: Callables that receive one record of kind "gradient" per backward pass.
        process_group: The DDP model's process group. Needed only if `model` is not given and the group is not the
            default one.

    Attributes:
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
        block: int = 1024,
        aggregation: Aggregation = "gather",
        model: nn.Module | None = None,
        seed: int = 0,
        warmup_steps: int = 0,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | None = None,
    ) -> None:
        super().__init__(model, sinks, process_group)
        with closing(DistributedTransport(self.group, cpu_only=True)) as transport, agreement(transport) as fingerprint:
            tau = 1 / transport.size if tau is None else tau
            options: dict[str, Any] = {"tau": tau, "estimator": estimator, "seed": seed, "warmup_steps": warmup_steps}
            config = blocks_config(**options, report=False)
            buffers = BufferBlocks(masks, block, aggregation, step_offset=1)
            self._identity = {**options, "masks": masks, "block": block, "aggregation": aggregation}
            fingerprint.update({field: repr(value) for field, value in self._identity.items()} | describe(self._named))
        self._allreduce = QuantizedAllReduce.from_config(config, self.group, self.monitor, host_size=1, buffers=buffers)
        self._allreduce.index(self._named.values())
        self._start = partial(quantized_hook, QuantizedState.around(self._allreduce))
        self._layout = BucketLayout()

    @property
    def step(self) -> int:
        """The number of backward passes whose gradients were exchanged."""
        return self._blocks.steps

    @property
    def warmup_steps(self) -> int:
        """The number of initial backward passes that all-reduce full gradients."""
        return self._blocks.config.warmup_steps

    def identity(self) -> dict[str, Any]:
        """Return the settings that a saved state must share with this one."""
        return dict(self._identity)

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's state, including DDP's bucket layout. Save one file per rank."""
        tensors = self._zeros()
        for kind, named in tensors.items():
            for index, tensor in enumerate(named.values()):
                if index in self._blocks.memory:
                    in_memory_order(tensor).view(-1).copy_(self._blocks.memory[index][kind])
        buckets = [list(indices) for indices in self._layout.saved or self._layout.now]
        return {**self._owner(), "step": self.step, **tensors, "buckets": buckets}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. Every rank must load its own.

        Raises:
            ConfigError: If the state has a different configuration, rank, world size or model. Nothing is modified in
                that case.
        """
        state_dict = with_block_length(state_dict, self._identity["block"])
        tensors = self._zeros()
        check_saved(state_dict, self._owner(), tensors)
        memory: dict[int, Memory] = {}
        for kind, named in tensors.items():
            for index, (name, tensor) in enumerate(named.items()):
                memory.setdefault(index, {})[kind] = in_memory_order(tensor.copy_(state_dict[kind][name])).view(-1)
        self._blocks.restore(state_dict["step"], memory)
        self._allreduce.step = state_dict["step"]
        self._layout = BucketLayout(saved=[list(indices) for indices in state_dict["buckets"]] or None)

    def close(self) -> None:
        """Release the process group after the last step. This call is optional and collective."""
        self._allreduce.close()

    @property
    def _blocks(self) -> BlockAllReduce:
        assert self._allreduce.blocks is not None
        return self._allreduce.blocks

    def _owner(self) -> dict[str, Any]:
        return {**self._identity, "workers": self._allreduce.size, "rank": self._allreduce.transport.rank}

    def _zeros(self) -> dict[str, dict[str, Tensor]]:
        """Return the estimator's initial state as it is saved: by kind and name, in the parameters' shapes."""
        kinds = self._blocks.memories
        if kinds:
            self._check_names(kinds[0])
        named = self._named.items() if self._allreduce.size > 1 else ()  # A single worker drops nothing.
        return {kind: {name: torch.zeros_like(p, dtype=wide(p.dtype)) for name, p in named} for kind in kinds}

    def _saved_arguments(self, saved: dict[str, Any]) -> dict[str, Any]:
        saved = with_block_length(saved, BufferBlocks.block)
        return {
            name: saved[name] for name in ("tau", "estimator", "masks", "block", "aggregation", "seed", "warmup_steps")
        }


def block_sparse_hook(state: BlockSparseState, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Estimate a bucket's mean gradient from m/n blocks of each worker, as a DDP communication hook."""
    state._check_bucket(bucket)
    return state._layout.start(bucket, state._allreduce.index(bucket.parameters()), state._start)
