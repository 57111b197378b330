"""The adapter of FSDP1, with all its sharding strategies.

While FSDP1 gathers or reduces a unit, its module sees a stand-in for `torch.distributed`. Streams, divide factors,
mixed precision, `no_sync` and CPU offloading thus remain FSDP1's own code. A communication hook would not do: hybrid
strategies reject it, and it would take the place of the script's.

Gradients are held only under the option `micro_batches`, because that makes `.grad` collective (`incomplete.py`).
On a long link, a unit's result may also arrive later in the same pass (`deferred_gradients.py`).
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial, wraps
from itertools import chain
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import fsdp

from decent_opt._patching import once, patch, replaced
from decent_opt._private_api import FSDP1, FSDP1_HYBRID
from decent_opt.allreduce.sharded.fast_path import Sources
from decent_opt.allreduce.sharded.layout import BufferLayout, LayoutCache
from decent_opt.collectives.buckets import Sums
from decent_opt.compression.tiles import Matrix
from decent_opt.config import DecentConfig
from decent_opt.config.switches import raise_if_required
from decent_opt.exchange.attachment import Attachment, EngineAdapter, attach, attachment_of
from decent_opt.exchange.layout import Layout
from decent_opt.exchange.replacements import Replacements
from decent_opt.exchange.sharded import Collectives
from decent_opt.integrations._internal.deferred_gradients import (
    Collective,
    Defer,
    DeferredGradients,
    all_reduce_,
    long_links,
)
from decent_opt.integrations._internal.distributed import DistributedProxy, ranks_of
from decent_opt.integrations._internal.forward_passes import follow_forward_passes
from decent_opt.integrations._internal.fsdp1.backlog import Backlog
from decent_opt.integrations._internal.fsdp1.dropped import follow_dropped_gradients
from decent_opt.integrations._internal.fsdp1.flat_parameters import (
    gradient_layout,
    matrices_in,
    next_shard,
    original_weights,
    stepped_tensors,
    trained_parameters,
)
from decent_opt.integrations._internal.fsdp1.grad_access import GradientWatch
from decent_opt.integrations._internal.fsdp1.incomplete import (
    IncompleteGradients,
    can_defer,
    watched_parameters,
    why_cannot_hold,
)
from decent_opt.integrations._internal.kept_gradients import is_any_gradient_kept
from decent_opt.monitoring.engine_info import EngineInfo

if TYPE_CHECKING:
    from decent_opt.sparse.method import Sparse


logger = logging.getLogger(__name__)

_OFFLOADED_COPIES = 3  # of a parameter: its gradient and two moments


def compress_other_models(objects: Iterable[object], config: DecentConfig) -> None:
    """Cache the weights of those objects that are unattached FSDP1 models, such as a teacher. Collective."""
    for model in objects:
        if isinstance(model, nn.Module) and _wrappers_in(model) and attachment_of(model) is None:
            attach(FSDP1Adapter(model, trains=False), config)


class FSDP1Adapter(EngineAdapter):
    """Replaces the collectives of one model's units, and changes no values.

    Args:
        trains: Whether to connect the replicas too. Otherwise attaching is collective only over the shard groups.

    Attributes:
        lacks_replicas: Whether the model has replicas that are not connected, because it has not trained so far.
    """

    info = EngineInfo("FSDP1", supports_local_steps=False, replicas_setting="HYBRID_SHARD")

    def __init__(self, model: nn.Module, trains: bool = True) -> None:
        self._model = getattr(model, "_orig_mod", model)
        self._wrappers = _wrappers_in(model)
        FSDP1.check(*self._wrappers)
        self._units = [wrapper for wrapper in self._wrappers if wrapper._handle is not None]
        self._handles = [unit._handle for unit in self._units]
        FSDP1.check(*self._handles, *(handle.flat_param for handle in self._handles))
        FSDP1_HYBRID.check(*filter(_is_hybrid, self._units))
        groups = [group for group in map(_replicas_of, self._units) if group is not None and group.size() > 1]
        self.lacks_replicas = bool(groups) and not trains
        self._replicas: list[dist.ProcessGroup] = []
        if groups and trains:
            # Units may have separate groups of the same ranks. Those with other replicas, such as experts, stay plain.
            ((ranks, _),) = Counter(map(ranks_of, groups)).most_common(1)
            self._replicas = list(dict.fromkeys(group for group in groups if ranks_of(group) == ranks))
        self._backlog = Backlog()
        self._layout_of = LayoutCache(gradient_layout)
        self._incomplete = IncompleteGradients(self._on_access)
        self._deferred: dict[Collective | None, DeferredGradients] = {}
        self._deferring_handles: dict[Any, DeferredGradients] = {}  # of this backward pass
        self._unreduced: set[Any] = set()  # the handles that this backward pass has entered, but not reduced
        self._held_layout: BufferLayout | None = None  # of the running reduction, if it holds its gradients
        self._has_reduced = False  # in this backward pass
        self._is_bypassed = False  # by the latest reduction

    def layout(self) -> Layout:
        offloaded = [unit._handle.flat_param for unit in self._units if unit.cpu_offload.offload_params]
        ranks = (unit.world_size if self.lacks_replicas else _count_ranks(unit) for unit in self._units)
        return Layout(
            modules=self._wrappers,
            ranks=max(ranks, default=1),
            device=self._wrappers[0].compute_device,
            shard_groups=[unit.process_group for unit in self._units if unit._handle.uses_sharded_strategy],
            replicas=next(iter(self._replicas), None),
            reserved_bytes=_OFFLOADED_COPIES * sum(shard.nbytes for shard in offloaded if shard.requires_grad),
        )

    def replicated_parameters(self) -> dict[str, Tensor]:
        shards = [unit._handle.flat_param for unit in self._units if _replicas_of(unit) in self._replicas]
        return {f"flat parameter {index}": shard for index, shard in enumerate(shards) if shard.requires_grad}

    def install(self, attachment: Attachment) -> None:
        self._attachment = attachment
        if attachment.has_collectives:
            _patch_collectives()
        if attachment.sharded.active:
            follow_forward_passes(self._model, attachment.sharded, attachment.replacements)
            if (attachment.config.micro_batches or 1) > 1:
                self._install_for_holding()
        for link in long_links(attachment):
            self._deferred[link] = DeferredGradients(attachment, link, GradientWatch, self._is_observed)
        if self._deferred:
            self.defers_gradients = True
            for handle in self._handles:
                write_back = partial(self._write_back, handle, handle._writeback_orig_params)
                attachment.replacements.set(handle, _writeback_orig_params=write_back)

    def follow_exchanges(self, attachment: Attachment) -> None:
        """The methods below report them, so they also run while the attachment is paused."""
        if attachment.has_collectives:
            for owner in (*self._wrappers, *self._handles):
                attachment.step_hooks.set(owner, decent_adapter=self)

    def prepare_sparse(self, sparse: Sparse, hooks: Replacements) -> None:
        sparse.weights.locate = lambda _: dict(chain.from_iterable(map(stepped_tensors, self._handles)))
        if sparse.auto:
            sparse.auto.weights = lambda: chain.from_iterable(map(original_weights, self._handles))

    def _install_for_holding(self) -> None:
        replacements = self._attachment.replacements
        for handle in self._handles:
            replacements.before(handle, "prepare_gradient_for_backward", partial(self._unreduced.add, handle))
            replacements.before(handle, "unshard_grad", self._on_access)  # in `summon_full_params(with_grads=True)`
            follow_dropped_gradients(handle, self._attachment, self._incomplete)

    def all_gather(self, original: Callable[..., Any], handle: Any, output: Tensor) -> Any:
        """Run `_all_gather_flat_param`."""
        collectives = self._attachment.sharded.over(handle.process_group)
        # Under mixed precision, state dicts gather the master weights, which would triple the cache.
        if collectives is None or output.dtype != handle._fwd_bwd_param_dtype or not self._attachment.is_active:
            return original(handle, output)
        self._backlog.wait(output.device)
        gather = partial(_all_gather, collectives, handle, output)
        stand_in = DistributedProxy(all_gather=gather, all_gather_single=gather, all_gather_into_tensor=gather)
        with replaced(fsdp._flat_param, dist=stand_in):
            return original(handle, output)

    def reduce(self, original: Callable[..., None], unit: Any, handle: Any) -> None:
        """Run a unit's reduction. torch's own hooks, which only cast and average, use our collectives too."""
        self._attachment.begin_exchange()
        if not self._attachment.is_active:
            original(unit, handle)
            return
        hold = self._should_hold(unit)
        self._has_reduced = True
        self._is_bypassed = True
        self._unreduced.discard(handle)
        with self._deferring(unit, hold) as defer:
            scatter = partial(self._reduce_scatter, unit, hold, None if _is_hybrid(unit) else defer)
            all_reduce = partial(self._all_reduce, unit, defer)
            stand_in = DistributedProxy(
                reduce_scatter_single=scatter, reduce_scatter_tensor=scatter, all_reduce=all_reduce
            )
            with replaced(fsdp._runtime_utils if unit._comm_hook is None else _default_hooks(), dist=stand_in):
                original(unit, handle)
        if self._held_layout is not None:
            self._incomplete.add(unit, self._held_layout)
            self._held_layout = None
        elif not self._attachment.sharded.is_holding:
            self._incomplete.clear()
        if self._is_bypassed and (hook := unit._comm_hook) is not None:
            name = getattr(hook, "__name__", type(hook).__name__)
            raise_if_required(f"the communication hook {name} reduces them in its own way.")
            _warn_of_plain(f"the gradients of the communication hook {name}")

    def begin_backward(self, original: Callable[..., None], root: Any, module: nn.Module) -> None:
        """Run the function with which the root begins a backward pass."""
        if self._attachment.is_active:
            self._attachment.begin_backward()
            if (sparse := self._attachment.state.sparse) is not None:
                sparse.usage.begin_backward(handle.flat_param for handle in self._handles)
        original(root, module)

    def end_backward(self, original: Callable[..., None], root: Any, module: nn.Module) -> None:
        """Run the callback at the end of a backward pass, which waits for the reductions."""
        if self._attachment.is_active:
            self._end_compressed_backward(original, root, module)
        else:
            original(root, module)
        self._attachment.end_exchange()

    def _end_compressed_backward(self, original: Callable[..., None], root: Any, module: nn.Module) -> None:
        attachment = self._attachment
        with nullcontext() if attachment.sharded.active else attachment.allreduce.timer.span("exposed"):
            self._end_deferring()
            original(root, module)
        is_last = attachment.is_last_micro_batch
        attachment.end_backward()
        if attachment.sharded.is_holding:
            # FSDP1 sets aside or drops the sum of a unit that it enters without reducing it, as under `no_sync`.
            ends_step = is_last or any(handle in self._incomplete for handle in self._unreduced)
        else:
            ends_step = self._has_reduced
        self._has_reduced = False
        self._unreduced.clear()
        if ends_step:
            attachment.end_step()

    def complete_gradients(self) -> None:
        self._end_deferring()
        self._incomplete.complete(self._attachment.sharded, self._attachment.device)

    @torch.inference_mode(False)
    def _on_access(self) -> None:
        if self._attachment.sharded.is_holding:
            self._attachment.on_gradient_access()
            self._attachment.end_step()

    def _deferring(self, unit: Any, hold: bool) -> AbstractContextManager[Defer | None]:
        """Return the context of a unit's reduction."""
        if not self._deferred or (deferred := self._deferred.get(self._last_collective(unit))) is None:
            return nullcontext()
        if hold or not can_defer(unit):
            deferred.finish()
            return nullcontext()
        self._deferring_handles[unit._handle] = deferred
        return deferred.reduction(watched_parameters(unit._handle), partial(_accumulate, unit))

    def _last_collective(self, unit: Any) -> Collective | None:
        if (replicas := _replicas_of(unit)) is not None:
            return self._attachment.allreduce if replicas in self._replicas else None
        collectives = self._attachment.sharded.over(unit.process_group)
        return None if collectives is None else collectives.gradients

    @torch.compiler.disable
    def _write_back(self, handle: Any, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Complete the gradient of a unit that runs again in this pass, because FSDP1 is about to copy it."""
        if handle in self._deferring_handles:
            self._deferring_handles.pop(handle).finish()
        return original(*args, **kwargs)

    def _is_observed(self) -> bool:
        handles = self._handles
        # The unit that is being reduced has its unsharded gradient there, which FSDP1's own frames refer to.
        reducing = {handle.flat_param for handle in handles if handle._training_state.name == "BACKWARD_POST"}
        parameters = (p for handle in handles for p in watched_parameters(handle) if p not in reducing)
        saved = (getattr(handle.flat_param, "_saved_grad_shard", None) for handle in handles)
        return is_any_gradient_kept(parameters, chain(saved, self._incomplete.shards()))

    def _end_deferring(self) -> None:
        for deferred in self._deferred.values():
            deferred.end_pass()
        self._deferring_handles.clear()
        if not self._attachment.sharded.is_holding:
            self._incomplete.clear()

    def _should_hold(self, unit: Any) -> bool:
        attachment = self._attachment
        if not attachment.should_hold(attachment.is_last_micro_batch or attachment.has_missed_micro_batches):
            return False
        if (setting := why_cannot_hold(unit)) is not None:
            _warn_of_sending(setting)
        return setting is None

    def _reduce_scatter(
        self, unit: Any, hold: bool, defer: Defer | None, output: Tensor, gradient: Tensor, group: dist.ProcessGroup
    ) -> None:
        handle = unit._handle
        self._is_bypassed = False
        collectives = self._attachment.sharded.over(group)
        if collectives is None:
            getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)(output, gradient, group=group)
            return
        trained = tuple(trained_parameters(handle))  # A script may freeze parameters at any time.
        layout = self._layout_of(handle, trained, collectives.group.size, len(output), gradient.dtype)
        reduce_ = partial(collectives.gradients.reduce_, layout, gradient.view(-1), scale=1.0, hold=hold)
        if defer is None:
            reduce_(output)
        else:
            result = defer(output)
            reduce_(result.values, then=result.arrive, is_copy=True)
        self._backlog.add(output.device)
        if any(map(collectives.gradients.holds, layout.by_key)):
            self._held_layout = layout
        elif why_cannot_hold(unit) is None:
            self._attachment.accumulation_advice.count_exchange(handle)

    def _all_reduce(self, unit: Any, defer: Defer | None, gradient: Tensor, group: dist.ProcessGroup) -> None:
        self._is_bypassed = False
        if group not in self._replicas:
            if group.size() > 1:
                _warn_of_plain(f"FSDP1's all-reduce over ranks {list(ranks_of(group))}")
            dist.all_reduce(gradient, group=group)
            return
        # FSDP1 divides by itself. With NO_SHARD, it reduces the sum of all backward passes so far.
        handle = unit._handle
        sums = None
        if not handle.uses_sharded_strategy:
            sums = Sums([handle.flat_param], [Matrix(0, 1, len(gradient))], 1 / unit._gradient_predivide_factor)
        all_reduce_(self._attachment.allreduce, gradient, [matrices_in(handle, gradient)], defer, True, sums)


def _accumulate(unit: Any, values: Tensor) -> None:
    """Do what FSDP1 does with the result of a unit's last collective."""
    fsdp._runtime_utils._div_if_needed(values, unit._gradient_postdivide_factor)
    total = unit._handle.sharded_grad
    total.add_(values.to(total.dtype))


def _all_gather(collectives: Collectives, handle: Any, output: Tensor, *_: Any, **__: Any) -> None:
    shard = handle.flat_param.data
    output.view(collectives.group.size, len(shard))[collectives.group.rank].copy_(shard)
    is_summoned = handle._training_state.name == "SUMMON_FULL_PARAMS"
    sources: Sources = {handle: partial(next_shard, handle)}
    collectives.weights.gather_(output, [(handle, len(shard))], None if is_summoned else sources)


def _wrappers_in(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if isinstance(module, fsdp.FullyShardedDataParallel)]


def _is_hybrid(unit: Any) -> bool:
    return "HYBRID" in unit.sharding_strategy.name


def _replicas_of(unit: Any) -> Any:
    """Return the process group of a unit's all-reduce, or None if it has none."""
    if _is_hybrid(unit):
        return unit._inter_node_pg
    return None if unit._handle.uses_sharded_strategy else unit.process_group


def _count_ranks(unit: Any) -> int:
    return int(unit.world_size * (_replicas_of(unit).size() if _is_hybrid(unit) else 1))


def _default_hooks() -> object:
    from torch.distributed.algorithms._comm_hooks import default_hooks  # only after the check that it exists

    return default_hooks


@cache  # to warn only once
def _warn_of_plain(what: str) -> None:
    if dist.get_rank() == 0:
        logger.warning("decent-opt does not compress %s.", what)


@cache  # to warn only once
def _warn_of_sending(setting: str) -> None:
    if dist.get_rank() == 0:
        logger.warning(
            "decent-opt sends FSDP1's gradients in every micro-batch despite micro_batches, because of %s. To send "
            "them once per step, run the earlier ones under no_sync() (in verl, set "
            "use_no_sync_for_gradient_accumulation=true).",
            setting,
        )


@once
def _patch_collectives() -> None:
    gather = _routed(fsdp._flat_param.FlatParamHandle._all_gather_flat_param, FSDP1Adapter.all_gather)
    patch("torch.distributed.fsdp._flat_param.FlatParamHandle", _all_gather_flat_param=gather)
    methods: dict[str, Callable[..., None]] = {
        "_reduce_grad": FSDP1Adapter.reduce,
        "_reduce_grad_no_shard": FSDP1Adapter.reduce,
        "_register_post_backward_final_callback": FSDP1Adapter.begin_backward,
        "_post_backward_final_callback": FSDP1Adapter.end_backward,
    }
    runtime = fsdp._runtime_utils
    patch(runtime.__name__, **{name: _routed(getattr(runtime, name), method) for name, method in methods.items()})


def _routed(original: Callable[..., Any], method: Callable[..., Any]) -> Callable[..., Any]:
    """Pass a function's calls to the adapter of its first argument, which is a unit or a handle."""

    @wraps(original)
    def call(owner: object, *args: Any) -> Any:
        adapter = vars(owner).get("decent_adapter")
        if adapter is None:
            return original(owner, *args)
        return method(adapter, original, owner, *args)

    untraced: Callable[..., Any] = torch.compiler.disable(call)
    return untraced
