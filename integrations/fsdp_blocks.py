"""m/n gradient blocks for FSDP2: each replica sends a fraction tau of its gradient to the others.

    mesh = init_device_mesh("cuda", (hosts, gpus), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh["shard"])
    blocks = ShardedBlocks(model, mesh, tau=0.25)

FSDP2 reduces gradients within a replica as usual. In FSDP2's all-reduce hook, this rank's gradient shard is then
replaced by an estimate of its mean over the replicas (`sparsification/mean.py`), layer by layer during the backward
pass. All replicas get the same estimate, so they stay identical with any optimizer. With tau = 1, this is HSDP.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule

from decent_opt.buckets.collectives import broadcast_
from decent_opt.communication import agreement, connect, control, ring_all_reduce_bytes
from decent_opt.config import short_repr
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.ddp.block_routes import use_stream
from decent_opt.integrations._internal.fsdp.slices import check_same_slices
from decent_opt.integrations.fsdp import ShardedModel, free_gathered, shard_groups
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.sparsification import Aggregation, BlockMean, EstimatorName, Masks
from decent_opt.state.ddp_ignored import is_ddp_ignored

__all__ = ["ShardedBlocks"]

_BUCKET_BYTES = 25_000_000


class ShardedBlocks:
    """Exchange m/n gradient blocks through the all-reduce hook of every module that `fully_shard` was called on.

    Construction is collective. A module must take part in a backward pass on all replicas or on none, because the
    others would wait for it.

    Args:
        model: A model after `fully_shard(..., mesh=mesh["shard"])` of its layers and of itself. All replicas start from
            the first one's parameters and buffers.
        mesh: The mesh of all ranks, with two named dimensions: one across replicas, and one to shard the model over.
        tau: The fraction of blocks that a replica sends, in (0, 1]. Defaults to 1 / replicas.
        estimator, masks, block, seed, aggregation: As in `BlockMean`.
        warmup_steps: The number of initial backward passes that all-reduce full gradients. Adaptive optimizers need
            a warm-up.
        sinks: Callables that receive one record of kind "gradient" per module and backward pass.
        timeout: Seconds after which waiting for a peer raises `PeerLost`.

    Attributes:
        monitor: The `Monitor` that receives the records.

    Raises:
        ConfigError, Disagreement: On every rank, if the configuration is invalid or differs between ranks.
    """

    def __init__(
        self,
        model: nn.Module,
        mesh: DeviceMesh,
        *,
        tau: float | None = None,
        estimator: EstimatorName = "unbiased",
        masks: Masks = "independent",
        block: int | Sequence[int] = 1024,
        seed: int = 0,
        aggregation: Aggregation = "gather",
        warmup_steps: int = 0,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        timeout: float = 300.0,
    ) -> None:
        self.monitor, self.warmup_steps = Monitor(sinks), warmup_steps
        free_gathered(model)
        world = control()
        with agreement(world) as fingerprint:
            groups = shard_groups(model, mesh)
            if own := [name for name, p in model.named_parameters() if is_ddp_ignored(p)]:
                raise ConfigError(
                    "model must have a copy of every parameter in each replica with m/n blocks, got "
                    f"{short_repr(own)} without copies."
                )
            if isinstance(warmup_steps, bool) or not isinstance(warmup_steps, int) or warmup_steps < 0:
                raise ConfigError(f"warmup_steps must be a non-negative integer, got {warmup_steps!r}.")
            fingerprint["warmup_steps"], fingerprint["seed"] = repr(warmup_steps), repr(seed)
            fingerprint["options"] = repr((tau, estimator, masks, block, aggregation))
        check_same_slices(model, groups.inter_node, world)
        self.transport = connect(groups.inter_node, timeout)
        options: dict[str, Any] = {"estimator": estimator, "masks": masks, "block": block, "aggregation": aggregation}
        self._options = {"tau": tau, "transport": self.transport, **options}
        BlockMean(1, seed=seed, **self._options)  # Validate the options now rather than in the backward pass.
        self._seed = seed
        self._steps: dict[str, int] = {}
        self._means: dict[str, BlockMean] = {}
        self._loaded: dict[str, dict[str, Any]] = {}
        shards = ShardedModel(model)
        broadcast_(self.transport, [*shards.parameters(), *shards.buffers()], _BUCKET_BYTES)
        for index, (name, module) in enumerate(model.named_modules()):
            if isinstance(module, FSDPModule):
                module.set_all_reduce_hook(partial(self._reduce, name, index))

    @torch.no_grad()
    def _reduce(self, name: str, index: int, gradient: Tensor) -> None:
        """Replace a module's flat gradient shard in place with the estimate of its mean over the replicas."""
        # FSDP2 allocated the gradient on another stream. If it casts the result, as with 16-bit gradients, it frees
        # this tensor when we return, and the next module's gradient could reuse the memory during this exchange.
        use_stream(gradient)
        step = self._steps[name] = self._steps.get(name, 0) + 1
        whole = ring_all_reduce_bytes(gradient.nbytes, self.transport.size)
        if self.transport.size == 1 or step <= self.warmup_steps:
            sent = self.transport.average_([gradient])
            self.monitor.emit(RoundRecord("gradient", step, -1, {-1: sent}, {-1: sent}, whole))
            return
        if name not in self._means:
            self._means[name] = BlockMean(gradient.numel(), seed=self._seed + index, **self._options)
            if name in self._loaded:
                self._means[name].load_state_dict(self._loaded.pop(name))
        mean = self._means[name]
        mean.mean_(gradient)
        record = RoundRecord("gradient", step, -1, dict(mean.traffic.sent), dict(mean.traffic.received), whole)
        record.wait_seconds.update(mean.traffic.wait_seconds)
        self.monitor.emit(record)

    def state_dict(self) -> dict[str, Any]:
        """Return the step counters and this rank's estimator state. They differ between ranks, so save one per rank."""
        means = {name: mean.state_dict() for name, mean in self._means.items()}
        return {"steps": dict(self._steps), "means": {**self._loaded, **means}}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. Every rank must load its own.

        Raises:
            ConfigError: If a module's shard differs from the saved one. This may be raised only in the first backward
                pass.
        """
        self._steps = dict(state_dict["steps"])
        self._loaded = dict(state_dict["means"])
        for name in [*self._means]:
            if name in self._loaded:
                self._means[name].load_state_dict(self._loaded.pop(name))
            else:
                del self._means[name]  # saved before its first exchange

    def close(self) -> None:
        """Release the process group after the last step. This call is optional and collective."""
        self.transport.close()
