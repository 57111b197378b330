"""m/n gradient blocks for FSDP2: each replica sends a fraction tau of its gradient to the others.

    mesh = init_device_mesh("cuda", (hosts, gpus), mesh_dim_names=("replicate", "shard"))
    fully_shard(model, mesh=mesh["shard"])
    blocks = ShardedBlocks(model, mesh, tau=0.25)

FSDP2 reduces gradients within a replica as usual. In FSDP2's all-reduce hook, this rank's gradient shard is then
replaced by an estimate of its mean over the replicas (`sparsification/allreduce.py`), layer by layer during the
backward pass. All replicas get the same estimate, so they stay identical with any optimizer. With tau = 1, this is
HSDP.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule

from decent_opt.allreduce.saved_state import check_saved
from decent_opt.collectives.scratch import Scratch
from decent_opt.communication import agreement, connect, control, ring_all_reduce_bytes
from decent_opt.config import short_repr
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.ddp.hook_state import use_stream
from decent_opt.integrations._internal.fsdp.slices import check_same_slices
from decent_opt.integrations.fsdp import ShardedModel, free_gathered, shard_groups
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.replica.collectives import broadcast_
from decent_opt.replica.ddp_ignored import is_ddp_ignored
from decent_opt.sparsification.allreduce import BlockAllReduce, BufferBlocks, blocks_config
from decent_opt.sparsification.estimators import EstimatorName
from decent_opt.sparsification.exchange import Aggregation
from decent_opt.sparsification.sampler import Masks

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
        estimator, masks, block, seed, aggregation: As in `BlockSparseState`.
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
        block: int = 1024,
        seed: int = 0,
        aggregation: Aggregation = "gather",
        warmup_steps: int = 0,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        timeout: float = 300.0,
    ) -> None:
        self.monitor = Monitor(sinks)
        free_gathered(model)
        world = control()
        with agreement(world) as fingerprint:
            groups = shard_groups(model, mesh)
            if own := [name for name, p in model.named_parameters() if is_ddp_ignored(p)]:
                raise ConfigError(
                    "model must have a copy of every parameter in each replica with m/n blocks, got "
                    f"{short_repr(own)} without copies."
                )
            options: dict[str, Any] = {"tau": tau, "estimator": estimator, "warmup_steps": warmup_steps}
            blocks_config(seed=seed, **options)
            buffers = BufferBlocks(masks, block, aggregation, step_offset=-warmup_steps)
            fingerprint.update(
                {name: repr(value) for name, value in {**options, "seed": seed, **vars(buffers)}.items()}
            )
        check_same_slices(model, groups.inter_node, world)
        self.transport = connect(groups.inter_node, timeout)
        shards = ShardedModel(model)
        broadcast_(self.transport, [*shards.parameters(), *shards.buffers()], _BUCKET_BYTES)
        # FSDP2 does not announce the end of a backward pass, so each module counts its own steps.
        self._blocks: dict[str, BlockAllReduce] = {}
        scratch = Scratch()
        for index, (name, module) in enumerate(model.named_modules()):
            if isinstance(module, FSDPModule):
                config = blocks_config(seed=seed + index, **options)
                self._blocks[name] = BlockAllReduce(config, self.transport, None, scratch, buffers)
                module.set_all_reduce_hook(partial(self._reduce, name))

    def _reduce(self, name: str, gradient: Tensor) -> None:
        """Replace a module's flat gradient shard in place with the estimate of its mean over the replicas."""
        # FSDP2 allocated the gradient on another stream. If it casts the result, as with 16-bit gradients, it frees
        # this tensor when we return, and the next module's gradient could reuse the memory during this exchange.
        use_stream(gradient)
        blocks = self._blocks[name]
        for kind, tensor in blocks.memory.get(0, {}).items():
            if len(tensor) != len(gradient):
                raise ConfigError(
                    f"{kind} of module {name!r} must match its gradient shard, which has {len(gradient)} elements, "
                    f"got {len(tensor)}."
                )
        traffic = blocks.average_({0: gradient}, gradient)
        blocks.end_step()
        whole = ring_all_reduce_bytes(gradient.nbytes, self.transport.size)
        record = RoundRecord("gradient", blocks.steps, -1, dict(traffic.sent), dict(traffic.received), whole)
        record.wait_seconds.update(traffic.wait_seconds)
        self.monitor.emit(record)

    def state_dict(self) -> dict[str, Any]:
        """Return the step counters and this rank's estimator state. They differ between ranks, so save one per rank."""
        means = {
            name: {**self._owner(), **{kind: tensor.clone() for kind, tensor in blocks.memory[0].items()}}
            for name, blocks in self._blocks.items()
            if blocks.memory
        }
        return {"steps": {name: blocks.steps for name, blocks in self._blocks.items()}, "means": means}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` returned on the same rank. Every rank must load its own.

        Raises:
            ConfigError: If the state is of another rank, estimator or model. A module's shard is compared with the
                saved one only in the first backward pass.
        """
        means = state_dict["means"]
        memories = {name: {k: t for k, t in saved.items() if isinstance(t, Tensor)} for name, saved in means.items()}
        for name, saved in means.items():
            kinds = sorted(self._blocks[name].memories) if name in self._blocks else None
            field = f"The estimator's state of module {name!r}"
            check_saved({**saved, field: sorted(memories[name])}, {**self._owner(), field: kinds}, {})
        for name, blocks in self._blocks.items():
            memory = {0: {kind: tensor.clone() for kind, tensor in memories[name].items()}} if name in means else {}
            blocks.restore(state_dict["steps"].get(name, 0), memory)

    def _owner(self) -> dict[str, int]:
        return {"rank": self.transport.rank, "workers": self.transport.size}

    def close(self) -> None:
        """Release the process group after the last step. This call is optional and collective."""
        self.transport.close()
