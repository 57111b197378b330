"""The adapter of Megatron-Core's DistributedDataParallel.

While a bucket group starts its collectives, its module sees stand-ins for them and for `_coalescing_manager`. Scaling,
checks for NaN, overlap and the optimizer thus remain Megatron's own code, and so do the collectives of tensor, pipeline
and expert parallelism.

Megatron reduces gradients once per step, so nothing is held. `weights.py` has the all-gathers.
With `overlap_grad_reduce`, a bucket is decoded when a later one is sent, or in `finish_grad_sync`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from megatron.core.distributed import param_and_grad_buffer
from torch import Tensor

from decent_opt._patching import replaced
from decent_opt._private_api import MEGATRON, check_instance
from decent_opt.allreduce.sharded.group import shard_group
from decent_opt.collectives.buckets import Bucket as FlatBucket
from decent_opt.communication.gather import gather_in_group
from decent_opt.communication.side_stream import SideWork
from decent_opt.config import DecentConfig
from decent_opt.errors import Unsupported
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.attachment import Attachment, EngineAdapter
from decent_opt.exchange.layout import Layout, connect_replicas, distinct_groups
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.distributed import DistributedProxy, ranks_of
from decent_opt.integrations._internal.duplicates import unmarked_parameters
from decent_opt.integrations._internal.megatron.buckets import Bucket
from decent_opt.integrations._internal.megatron.weights import BucketWeights
from decent_opt.monitoring.engine_info import EngineInfo
from decent_opt.replica.ddp_ignored import trained_parameters

if TYPE_CHECKING:
    from decent_opt.sparse.method import Sparse


_STREAM = "Megatron's gradients"


class _Handle:
    """Stands in for the handle of coalesced collectives."""

    def __init__(self) -> None:
        self.works: list[Any] = []

    def wait(self) -> None:
        while self.works:
            if (work := self.works.pop(0)) is not None:
                work.wait()


class _Unfinished(NamedTuple):
    """The handle of a queued reduction."""

    device: torch.device
    finish: Callable[[], None]

    def wait(self) -> None:
        SideWork(_STREAM, self.device, self.finish).wait()


class _TorchProxy:
    """Stands in for `torch` in a module that spells out `torch.distributed.all_reduce`."""

    def __init__(self, distributed: DistributedProxy) -> None:
        self.distributed = distributed

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, name)


class MegatronAdapter(EngineAdapter):
    """Replaces the data-parallel collectives of one model chunk. Construction is collective.

    Raises:
        Unsupported: If the model has a setting that needs Megatron's own collectives.
    """

    info = EngineInfo(
        "Megatron",
        supports_local_steps=False,
        replicas_may_help=False,
        replicas_setting="Megatron's num_distributed_optimizer_instances",
    )
    exchanges_once_per_step = True
    checks_tensor_parallel_peers = True

    def __init__(self, model: Any, config: DecentConfig) -> None:
        MEGATRON.check(model)
        self._model = model
        self._bucket_groups = [*model.bucket_groups, *model.expert_parallel_bucket_groups]
        buffers = [*model.buffers, *model.expert_parallel_buffers]
        for bucket_group in self._bucket_groups:
            check_instance("megatron", "bucket group", bucket_group, ("buckets", "start_grad_sync", "start_param_sync"))
        _check_settings(model, buffers)
        duplicates = unmarked_parameters(model.parameters(), model.tp_group.size())
        self._buckets = {bucket: Bucket(buffer, bucket, duplicates) for buffer in buffers for bucket in buffer.buckets}
        self._shard_groups = distinct_groups(filter(None, map(_shard_group_of, self._bucket_groups)))
        replicas = distinct_groups(filter(None, map(_replicas_of, self._bucket_groups)))
        self._replicas = [group for group in replicas if shard_group(group, config) is not None]
        _check_tensor_parallel_peers(model, config)
        self._allreduces: dict[tuple[int, ...], QuantizedAllReduce] = {}
        self._overlaps = bool(model.ddp_config.overlap_grad_reduce)
        self._between_instances = _Handle()  # Megatron keeps none for this all-reduce, and waits for a stream instead.
        self._is_finishing = False

    def layout(self) -> Layout:
        # A frozen model has no buckets.
        tensors = chain((bucket.gradients for bucket in self._buckets.values()), self._model.parameters())
        return Layout(
            modules=[self._model],
            ranks=self._model.dp_cp_group.size(),
            device=next((tensor.device for tensor in tensors), torch.device("cpu")),
            shard_groups=self._shard_groups,
            replicas=next(iter(self._replicas), None),
        )

    def peer_groups(self) -> list[dist.ProcessGroup]:
        """Include tensor-parallel peers, whose copies of a weight stay equal only if all of them compress or none."""
        return distinct_groups([self._model.dp_cp_group, self._model.tp_group])

    def replicated_parameters(self) -> dict[str, Tensor]:
        # Experts, which have replicas of their own, are marked with `allreduce=False`.
        return {name: p for name, p in trained_parameters(self._model).items() if getattr(p, "allreduce", True)}

    def follow_exchanges(self, attachment: Attachment) -> None:
        if attachment.has_collectives:
            for bucket_group in self._bucket_groups:
                attachment.step_hooks.before(bucket_group, "start_grad_sync", attachment.begin_exchange)
            attachment.step_hooks.after(self._model, "finish_grad_sync", attachment.end_exchange)

    def install(self, attachment: Attachment) -> None:
        self._attachment = attachment
        if not attachment.has_collectives:
            return
        self._weights = BucketWeights(attachment.sharded)
        replacements = attachment.replacements
        for index, group in enumerate(self._replicas):  # Experts have replicas of their own.
            allreduce = connect_replicas(group, attachment.config) if index else attachment.allreduce
            self._allreduces[ranks_of(group)] = allreduce
            if index:
                allreduce.use_device(attachment.device)
                replacements.on_undo(allreduce.close)
        for bucket_group in self._bucket_groups:
            buckets = [self._buckets[bucket] for bucket in bucket_group.buckets]
            replacements.wrap(bucket_group, "start_grad_sync", partial(self._start, buckets))
            replacements.wrap(bucket_group, "start_param_sync", partial(self._start, buckets))
            replacements.wrap(bucket_group, "finish_grad_sync", self._finish_bucket_group, always=True)
        replacements.before(self._model, "zero_grad_buffer", self.complete_gradients, always=True)
        replacements.wrap(self._model, "finish_grad_sync", self._finish)

    def complete_gradients(self) -> None:
        for collectives in self._attachment.sharded.active:
            if collectives.gradients.is_holding:
                _Unfinished(self._attachment.device, collectives.gradients.finish).wait()
        self._between_instances.wait()
        for allreduce in self._allreduces.values():
            if allreduce.is_busy:
                _Unfinished(self._attachment.device, allreduce.finish).wait()

    def prepare_sparse(self, sparse: Sparse, hooks: Replacements) -> None:
        from decent_opt.integrations._internal.megatron.sparse import prepare_model

        prepare_model(self._model, self._buckets.values(), sparse, hooks)
        if sparse.auto:  # The experts' groups may include tensor-parallel peers.
            sparse.auto.max_over_peers = self.max_over_peers
        for allreduce in self._allreduces.values():
            allreduce.state.sparse = sparse

    # -- Megatron's methods --------------------------------------------------------------------------------------

    def _start(self, buckets: list[Bucket], start: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run `start_grad_sync` or `start_param_sync`."""
        module = param_and_grad_buffer
        handle = _Handle()

        @contextmanager
        def coalescing(group: dist.ProcessGroup, async_ops: bool = False) -> Iterator[_Handle]:
            yield handle
            if not async_ops:
                handle.wait()

        def stand_in(ours: Callable[..., Any], plain: Callable[..., Any]) -> Callable[..., _Handle]:
            plain = getattr(plain, "plain", plain)  # A bucket group may start its predecessor.

            def call(output: Tensor, *args: Any, **kwargs: Any) -> _Handle:
                bucket = next(bucket for bucket in buckets if bucket.has(output))
                handle.works.append(ours(bucket, partial(plain, output, *args, **kwargs), output, **kwargs))
                return handle

            vars(call)["plain"] = plain
            return call

        with replaced(
            module,
            _coalescing_manager=coalescing,
            dist_all_gather_func=stand_in(self._weights.all_gather, module.dist_all_gather_func),
            dist_reduce_scatter_func=stand_in(self._reduce_scatter, module.dist_reduce_scatter_func),
            torch=_TorchProxy(DistributedProxy(all_reduce=stand_in(self._all_reduce, dist.all_reduce))),
        ):
            start(*args, **kwargs)

    def _finish(self, finish: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run `finish_grad_sync`, and record the traffic since the last one, which includes the previous weights."""
        attachment = self._attachment
        with nullcontext() if attachment.sharded.active else attachment.allreduce.timer.span("exposed"):
            finish(*args, **kwargs)
        attachment.end_step()
        for allreduce in self._allreduces.values():
            if allreduce is not attachment.allreduce:
                allreduce.end_step()

    def _finish_bucket_group(self, finish: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run a bucket group's `finish_grad_sync`, which in the first step also starts its collectives."""
        self._between_instances.wait()
        self._is_finishing = True
        try:
            finish(*args, **kwargs)
        finally:
            self._is_finishing = False

    # -- the collectives, which return what must be awaited ------------------------------------------------------

    def _reduce_scatter(
        self, bucket: Bucket, plain: Callable[[], Any], shard: Tensor, op: Any, group: Any, **_: Any
    ) -> Any:
        if (collectives := self._attachment.sharded.over(group)) is None:
            return plain()
        size = collectives.group.size
        scale = 1 / size if op == dist.ReduceOp.AVG else 1.0
        then = (lambda: None) if self._overlaps else None

        def reduce() -> None:
            self._weights.remember(collectives, bucket)
            collectives.gradients.reduce_(bucket.layout(size), bucket.gradients, shard, scale, hold=False, then=then)

        SideWork(_STREAM, shard.device, reduce)
        return _Unfinished(shard.device, collectives.gradients.finish)

    def _all_reduce(
        self, bucket: Bucket, plain: Callable[[], Any], gradients: Tensor, op: Any, group: Any, **options: Any
    ) -> Any:
        if (allreduce := self._allreduces.get(ranks_of(group))) is None:
            return plain()
        matrices = bucket.matrices_in(gradients)

        def scale() -> None:
            if op == dist.ReduceOp.SUM:
                gradients.mul_(allreduce.size)

        added = FlatBucket(gradients, list(matrices), list(matrices.values()), then=scale, overlaps=True)
        SideWork(_STREAM, gradients.device, partial(allreduce.add, added))
        unfinished = _Unfinished(gradients.device, allreduce.finish)
        if options.get("async_op") or self._is_finishing or not self._overlaps:
            return unfinished
        self._between_instances.works.append(unfinished)
        return None


def _shard_group_of(bucket_group: Any) -> dist.ProcessGroup | None:
    """Return the group of a bucket group's reduce-scatter, or None if it all-reduces."""
    if hasattr(bucket_group, "data_parallel_group"):
        return None
    return getattr(bucket_group, "intra_distributed_optimizer_instance_group", None)


def _replicas_of(bucket_group: Any) -> dist.ProcessGroup | None:
    """Return the group of a bucket group's all-reduce, which with shards is between instances of the optimizer."""
    between_instances = getattr(bucket_group, "inter_distributed_optimizer_instance_group", None)
    return getattr(bucket_group, "data_parallel_group", between_instances)


def _check_settings(model: Any, buffers: list[Any]) -> None:
    # Such buffers hold packed bytes, or share their memory with the gradients and are zeroed after each all-gather.
    for name in ("fp8_param_gather", "fp4_param_gather", "reuse_grad_buf_for_mxfp8_param_ag"):
        if getattr(model.ddp_config, name, False):
            raise Unsupported(f"{name} must be False, got True.")
    if any(buffer.param_dtype == torch.uint8 for buffer in buffers):
        raise Unsupported("Megatron's weights must have 16 or 32 bits, got fp8 or fp4 weights.")
    graphs = (getattr(model.config, name, None) for name in ("cuda_graph_impl", "cuda_graph_scope"))
    if any("full_iteration" in str(setting) for setting in graphs):
        raise Unsupported("CUDA graphs must not capture collectives, got the scope full_iteration.")


def _check_tensor_parallel_peers(model: Any, config: DecentConfig) -> None:
    """Require that the copies of a weight on tensor-parallel ranks are quantized alike, so that they stay equal."""
    if model.tp_group.size() == 1:
        return
    group = shard_group(model.dp_cp_group, config)
    own = None if group is None else group.hosts
    everyone = gather_in_group(own, model.tp_group)
    if any(other != own for other in everyone):
        raise Unsupported(
            "The data-parallel ranks of all tensor-parallel peers must be spread alike over the hosts, got "
            f"{' and '.join(dict.fromkeys(map(str, everyone)))}. Use a tensor-parallel size that divides the ranks of "
            "a host."
        )
