"""The quantized all-reduce in a DeepSpeed engine. Replicas stay bit-identical, and the optimizer is untouched.

    stage 0         it replaces DeepSpeed's all-reduce at the end of gradient accumulation
    stages 1 to 3   ZeRO averages gradients within a shard group; then each rank averages its shard across the groups

Either way there is one exchange per optimizer step. It precedes the overflow check, the gradient norm and clipping, so
all replicas take the same decisions and keep the same loss scale.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import groupby
from typing import Any
from weakref import WeakMethod

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.collectives.buckets import Bucket
from decent_opt.collectives.scratch import batched
from decent_opt.communication import Transport
from decent_opt.compression.tiles import Matrix, matrices_of_slice
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.attachment import Attachment, attach, attachment_of
from decent_opt.exchange.layout import Layout
from decent_opt.integrations._internal.deepspeed.block_options import buffer_blocks
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCKS
from decent_opt.integrations._internal.deepspeed.equal_start import local_parameters, local_part
from decent_opt.integrations._internal.deepspeed.extension import DeepSpeedAdapter, IdenticalReplicas, engine_info
from decent_opt.integrations._internal.deepspeed.gathered_edits import share_engine_edits
from decent_opt.integrations._internal.deepspeed.gradient_shards import GradientSlice, gradient_shards
from decent_opt.integrations._internal.deepspeed.master_weights import Masters
from decent_opt.integrations._internal.deepspeed.private_api import settings_of
from decent_opt.integrations._internal.distributed import all_gather_object, connected
from decent_opt.integrations._internal.divergence import DivergenceCheck
from decent_opt.replica.ddp_ignored import ddp_ignored_tensors, is_ddp_ignored, trained_parameters
from decent_opt.replica.initial_sync import broadcast_differing_

logger = logging.getLogger(__name__)

# Gradient slices are copied into a flat buffer on the accelerator, about this many buckets at a time.
_STAGED_BUCKETS = 2
# Larger slices, such as that of an embedding table, are staged in pieces of this many elements.
_PIECE = 2**23


class AllReduceEngine(IdenticalReplicas):
    """Average a DeepSpeed engine's gradients with the quantized all-reduce.

    The instance is available as `engine.decent`. Construction is collective over all ranks.

    Attributes:
        requested: the user's options, whereas `config` may be a checkpoint's.
        masters: the tensors that the optimizer updates.
        allreduce: the exchange, between all ranks or, with ZeRO, between the ranks that hold the same shard.
        state: the current method.
    """

    def __init__(self, engine: Any, masters: Masters, config: DecentConfig) -> None:
        super().__init__(engine, config)
        self.requested = config
        self.masters = masters
        self._bucket_bytes = bytes_of_buckets(config)
        masters.clean()
        if config.sync_init:
            self._equalize_replicas()
        share_engine_edits(engine, identical=self._shared_parameters().values())
        if masters.shares:
            self.allreduce = QuantizedAllReduce.from_config(config, engine.mpu.inter_node, self.monitor, host_size=1)
        elif config.has_random_blocks and BLOCKS in (settings := settings_of(engine.config) or {}):
            buffers = buffer_blocks(settings, config.warmup_steps)
            host_size = config.host_size or 1  # Here, every rank is a worker by default.
            self.allreduce = QuantizedAllReduce.from_config(config, None, self.monitor, host_size, buffers)
            self.allreduce.check_same({name: repr(value) for name, value in vars(buffers).items()})
            self.allreduce.index(engine.module.parameters())
        else:
            self.allreduce = QuantizedAllReduce.from_config(config, monitor=self.monitor)
            self.allreduce.index(engine.module.parameters())
        self.state = self.allreduce.state
        if self.allreduce.size > 1 and masters.shares:
            self._shards = gradient_shards(engine)
            self.state.prepare_sparse = WeakMethod(self._prepare_sparse)
            self._prepare_sparse()
            check = DivergenceCheck(self.allreduce, self._shared_shards, [engine.mpu.intra_node])
            # Scripts may bypass the engine's step. After ZeRO's, the model's parameters reflect the master weights.
            self.replacements.before(engine.optimizer, "step", self._average_shards)
            self.replacements.after(engine.optimizer, "step", check.after_exchange)
        elif self.allreduce.size > 1:
            attach(_Stage0Adapter(engine), config, allreduce=self.allreduce)
        elif engine.world_size > 1 and engine.global_rank == 0:
            logger.warning(
                "All %d ranks form one shard group, so this run is plain ZeRO and nothing is quantized. If their "
                "connection is slow, set a smaller shard_group_size.",
                engine.world_size,
            )
        self._install()

    @property
    def warmup_steps(self) -> int:
        """The number of initial steps that all-reduce full gradients."""
        return self.config.warmup_steps

    def close(self) -> None:
        """Release the process groups after the last step. Optional and collective."""
        self.allreduce.close()

    def detach(self) -> None:
        """Close, and restore the engine so that it can take another method."""
        self.close()
        self.replacements.undo()
        if (attachment := attachment_of(self.engine)) is not None:
            attachment.close()

    @contextmanager
    def counterparts(self, *, cpu_only: bool = False) -> Iterator[Transport]:
        """Connect to the ranks that hold the same tensors as this one, which are all ranks in stage 0. Collective."""
        with connected(self.engine.mpu.inter_node if self.masters.shares else None, cpu_only=cpu_only) as transport:
            yield transport

    def master_weights(self) -> dict[str, Tensor]:
        """Return the tensors that this rank's optimizer updates, by name."""
        return {name: master for group in self.masters.groups for name, master in group.items()}

    def _prepare_sparse(self) -> None:
        if (sparse := self.allreduce.state.sparse) is not None:
            from decent_opt.integrations._internal.deepspeed.sparse import prepare_engine

            prepare_engine(self.engine, sparse, self.replacements)

    def _equalize_replicas(self) -> None:
        """Copy from the first replica whatever differs between replicas."""
        module = self.engine.module
        # Updating the model from the master weights leaves only frozen parameters and buffers for the second pass.
        local = local_parameters(self.engine)
        with self.counterparts() as transport:
            for tensors in (self.master_weights(), local | dict(module.named_buffers())):
                if any(all_gather_object(bool(broadcast_differing_(transport, tensors, self._bucket_bytes)))):
                    self.masters.refresh()

    def _shared_parameters(self) -> dict[str, Tensor]:
        module = self.engine.module
        ddp_ignored_tensors(module)  # marks those that the model lists only by name
        return {name: parameter for name, parameter in module.named_parameters() if not is_ddp_ignored(parameter)}

    def _shared_shards(self) -> dict[str, Tensor]:
        return {name: local_part(parameter) for name, parameter in self._shared_parameters().items()}

    @torch.no_grad()
    def _average_shards(self) -> None:
        """Average this rank's gradient shard over the shard groups (stages 1 to 3)."""
        slices = self._shards.slices()
        self.allreduce.step = self.engine.global_steps
        for index, batch in enumerate(_batches(_pieces(slices), _STAGED_BUCKETS * self._bucket_bytes)):
            self._average_slices(index, batch)
        self.allreduce.finish()
        self._shards.refresh_norms(slices)
        self._shards.order_before_step()
        self.allreduce.end_step()

    def _average_slices(self, index: int, slices: list[GradientSlice]) -> None:
        gradients = [part.values for part in slices]
        sizes = [gradient.numel() for gradient in gradients]
        flat = torch.empty(sum(sizes), dtype=gradients[0].dtype, device=self.engine.device)
        staged = [view.view_as(gradient) for view, gradient in zip(flat.split(sizes), gradients, strict=True)]
        matrices: list[Matrix] = []
        for part, view in zip(slices, staged, strict=True):
            matrices += matrices_of_slice(part.shape, part.start, part.start + view.numel(), int(view.storage_offset()))
        torch._foreach_copy_(staged, gradients)
        keys = [(index, matrix.offset) for matrix in matrices]

        def copy_back() -> None:
            _sum_if_asked(self.engine, self.allreduce, [flat])
            torch._foreach_copy_(gradients, staged)

        self.allreduce.add(Bucket(flat, matrices, keys, then=copy_back, is_copy=True))


class _Stage0Adapter(DeepSpeedAdapter):
    """Replaces the all-reduce of an engine without ZeRO."""

    def __init__(self, engine: Any) -> None:
        self.info = engine_info(engine)
        self._engine = engine

    def layout(self) -> Layout:
        return Layout([self._engine], dist.get_world_size(), self._engine.device, replicas=dist.group.WORLD)

    def install(self, attachment: Attachment) -> None:
        attachment.replacements.wrap(self._engine, "buffered_allreduce_fallback", partial(self._average, attachment))

    def follow_exchanges(self, attachment: Attachment) -> None:
        attachment.step_hooks.before(self._engine, "buffered_allreduce_fallback", attachment.begin_exchange)
        attachment.step_hooks.after(self._engine, "buffered_allreduce_fallback", attachment.end_exchange)

    def replicated_parameters(self) -> dict[str, Tensor]:
        return trained_parameters(self._engine.module)

    @torch.no_grad()
    def _average(self, attachment: Attachment, *_: Any, **__: Any) -> None:
        """Average the model's gradients over all ranks. DeepSpeed's arguments only configure its buckets."""
        allreduce = attachment.allreduce
        parameters = [p for p in self._engine.module.parameters() if p.requires_grad and p.numel()]
        for parameter in parameters:
            if parameter.grad is None:  # as in DeepSpeed, because another rank may have used the parameter
                parameter.grad = torch.zeros_like(parameter)
        gradients = [p.grad for p in parameters]
        allreduce.step = self._engine.global_steps
        allreduce.average_(gradients, parameters)
        _sum_if_asked(self._engine, allreduce, gradients)
        attachment.end_step()


def _sum_if_asked(engine: Any, allreduce: QuantizedAllReduce, means: list[Tensor]) -> None:
    """Turn means into sums if DeepSpeed's config has `"gradient_allreduce_op": "sum"`."""
    if not engine.gradient_average:
        for mean in means:
            mean.mul_(allreduce.size)


def _pieces(slices: list[GradientSlice]) -> Iterator[GradientSlice]:
    for part in slices:
        if part.values.numel() <= _PIECE or not part.values.is_contiguous():
            yield part
            continue
        for index, values in enumerate(part.values.view(-1).split(_PIECE)):
            yield part._replace(start=part.start + index * _PIECE, values=values)


def _batches(slices: Iterable[GradientSlice], limit: int) -> Iterator[list[GradientSlice]]:
    """Yield runs of slices that have one dtype and take at most `limit` bytes, unless a single slice is larger."""
    for _, run in groupby(slices, lambda part: part.values.dtype):
        yield from batched(run, lambda part: part.values.nbytes, limit)
