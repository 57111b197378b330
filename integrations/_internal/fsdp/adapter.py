"""The adapter of FSDP2 and HSDP.

We substitute the communication argument of `foreach_all_gather` and `foreach_reduce` (`collectives.py`), and HSDP's
replicate group (`replicate_group.py`). Unlike the public setters, these functions know the parameters in the buffer,
and work with any mesh. Streams, divide factors, mixed precision and CPU offloading remain FSDP2's own code.

Gradients are held only on request, because that makes `.grad` collective: under the option `micro_batches`, or after
`set_requires_all_reduce(False)`. To complete them early, we repeat FSDP2's reduction with zero gradients. On a
long link, a unit's result may also arrive later in the same pass (`deferred_gradients.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard import _fsdp_param_group

from decent_opt._patching import once, patch
from decent_opt._private_api import FSDP_ALLREDUCE, FSDP_COLLECTIVES
from decent_opt._signatures import signature
from decent_opt.allreduce.sharded.layout import LayoutCache
from decent_opt.exchange.attachment import Attachment, EngineAdapter
from decent_opt.exchange.layout import Layout, distinct_groups
from decent_opt.exchange.loaded import fill_cache
from decent_opt.exchange.replacements import Replacements
from decent_opt.exchange.sharded import Collectives
from decent_opt.integrations._internal.deferred_gradients import Collective, Defer, DeferredGradients, long_links
from decent_opt.integrations._internal.duplicates import duplicates_of_fsdp2
from decent_opt.integrations._internal.forward_passes import follow_forward_passes
from decent_opt.integrations._internal.fsdp.collectives import (
    Arguments,
    all_gather,
    call_with_collective,
    deferring,
    divide_factor_of,
    gradient_layout,
    has_any_hooks,
    has_custom_all_reduce,
    has_hooks,
    is_custom,
    reduce_scatter,
)
from decent_opt.integrations._internal.fsdp.grad_access import GradientWatch
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters, fsdp_states
from decent_opt.integrations._internal.fsdp.muon import adapt_muon
from decent_opt.integrations._internal.fsdp.private_api import FSDPMeshInfo, FSDPParam, FSDPParamGroup
from decent_opt.integrations._internal.fsdp.replicate_group import QuantizedReplicateGroup
from decent_opt.integrations._internal.kept_gradients import is_any_gradient_kept
from decent_opt.monitoring.engine_info import HSDP, EngineInfo
from decent_opt.replica.ddp_ignored import is_ddp_ignored

if TYPE_CHECKING:
    from decent_opt.sparse.method import Sparse


_OFFLOADED_COPIES = 3  # of a parameter: its gradient and two moments


class _Incomplete(NamedTuple):
    """How to repeat the latest reduction of a parameter whose gradient is partly held.

    Attributes:
        shape, dtype: Those of its unsharded gradient.
    """

    arguments: Arguments
    shape: torch.Size
    dtype: torch.dtype


class FSDP2Adapter(EngineAdapter):
    """Replaces the collectives of one model.

    Args:
        replicas: The stand-in for the model's all-reduce, if it has one.
        compresses_shards: Whether all-gathers and reduce-scatters are compressed where they span hosts.
        supports_local_steps: As in `EngineInfo`.
    """

    def __init__(
        self,
        model: nn.Module,
        replicas: QuantizedReplicateGroup | None = None,
        compresses_shards: bool = True,
        supports_local_steps: bool = False,
    ) -> None:
        self._model = model
        self._replicas = replicas
        self._compresses_shards = compresses_shards
        self._groups = fsdp_groups(model)
        self._sharded_groups = [group for group in self._groups if isinstance(group.mesh_info, FSDPMeshInfo)]
        self._incomplete: dict[FSDPParam, _Incomplete] = {}
        self._watch = GradientWatch(self._on_access)
        self._deferred: dict[Collective | None, DeferredGradients] = {}
        self._last_micro_batch: set[bool] = set()  # whether each reduction of this pass was the step's last
        self._is_last_pass = True  # by `micro_batches`; a pipeline reduces only after the pass has ended
        self._has_begun_backward = False
        self._is_in_callback = False
        self._is_finalizing = False
        self._is_completing = False
        self._duplicates = duplicates_of_fsdp2(fsdp_parameters(self._groups))
        self._layout_of = LayoutCache(partial(gradient_layout, self._duplicates))
        is_hybrid = replicas is not None and replicas.is_hybrid
        self.info = replace(HSDP if is_hybrid else EngineInfo("FSDP2"), supports_local_steps=supports_local_steps)

    def layout(self) -> Layout:
        infos: list[Any] = [group.mesh_info for group in self._sharded_groups if self._compresses_shards]
        trained = [p for p in fsdp_parameters(self._sharded_groups) if p.sharded_param.requires_grad]
        offloaded = [p.sharded_size.numel() * p.sharded_param.itemsize for p in trained if p.offload_to_cpu]
        return Layout(
            modules=[module for module in self._model.modules() if isinstance(module, FSDPModule)],
            ranks=max((group.mesh_info.mesh.size() for group in self._groups), default=1),
            device=self._groups[0].device if self._groups else torch.device("cpu"),
            shard_groups=[info.shard_process_group for info in infos],
            replicas=None if self._replicas is None else self._replicas.process_group,
            reserved_bytes=_OFFLOADED_COPIES * sum(offloaded),
        )

    def peer_groups(self) -> list[dist.ProcessGroup]:
        """Include tensor-parallel peers, whose copies of a weight stay equal only if all of them compress or none."""
        parameters: list[Any] = [parameter.sharded_param for parameter in fsdp_parameters(self._groups)]
        meshes = dict.fromkeys(parameter.device_mesh for parameter in parameters)
        groups = [mesh.get_group(dim) for mesh in meshes for dim in range(mesh.ndim) if mesh.size(dim) > 1]
        return distinct_groups([*super().peer_groups(), *groups])

    def replicated_parameters(self) -> dict[str, torch.Tensor]:
        if self._replicas is None or self._replicas.check is not None:  # That check is stricter.
            return {}
        shards = {str(p._param_fqn): p.sharded_param for p in fsdp_parameters(self._replicas.groups)}
        return {name: shard for name, shard in shards.items() if shard.requires_grad and not is_ddp_ignored(shard)}

    def install(self, attachment: Attachment) -> None:
        self._attachment = attachment
        self._sharded = attachment.sharded
        adapt_muon(self._model, attachment, self._compresses_shards)
        if self._replicas is not None:
            FSDP_ALLREDUCE.check(*fsdp_parameters(self._replicas.groups))
            self._replicas.install(attachment, self._duplicates)
        if self._sharded.active:
            self._install_for_shards()
        elif self._replicas is None:
            return
        _patch_reduce()
        self._install_for_long_links()
        for parameter in fsdp_parameters(self._groups):
            attachment.step_hooks.set(parameter, decent_adapter=self)
        for state in fsdp_states(self._model):
            end_backward = partial(self._end_backward, state._state_ctx)
            attachment.replacements.wrap(state, "_root_post_backward_final_callback", end_backward)
            if hasattr(state, "wait_for_gradient_reduction"):
                attachment.replacements.wrap(state, "wait_for_gradient_reduction", self._finalize_backward)

    def follow_exchanges(self, attachment: Attachment) -> None:
        """`reduce` begins them."""
        if not attachment.has_collectives:
            return
        for state in fsdp_states(self._model):
            end_exchange = partial(self._end_exchange, state._state_ctx)
            attachment.step_hooks.wrap(state, "_root_post_backward_final_callback", end_exchange)
            if hasattr(state, "wait_for_gradient_reduction"):
                attachment.step_hooks.wrap(state, "wait_for_gradient_reduction", partial(self._end_exchange, None))

    def prepare_sparse(self, sparse: Sparse, hooks: Replacements) -> None:
        spans = {p: [] if p in self._duplicates else [slice(None)] for p in fsdp_parameters(self._groups)}
        sparse.weights.locate = lambda _: {parameter.sharded_param: own for parameter, own in spans.items()}

    def _install_for_shards(self) -> None:
        replacements = self._attachment.replacements
        FSDP_COLLECTIVES.check(*fsdp_parameters(self._sharded_groups))
        _patch_all_gather()
        follow_forward_passes(self._model, self._sharded, replacements)
        for group in self._sharded_groups:
            info: Any = group.mesh_info
            if (collectives := self._sharded.over(info.shard_process_group)) is not None:
                fill_cache(collectives, {group.fsdp_params[0]: group.fsdp_params}, group.device)
            if hasattr(group, "_reset_iter_state"):
                replacements.wrap(group, "_reset_iter_state", partial(self._reset, group))
        for state in fsdp_states(self._model):
            replacements.wrap(state, "_pre_backward", self._begin_backward)

    def _install_for_long_links(self) -> None:
        attachment = self._attachment
        for link in long_links(attachment):
            self._deferred[link] = DeferredGradients(attachment, link, GradientWatch, self._is_observed)
        self.defers_gradients = bool(self._deferred)
        for group in self._groups:
            if self._deferred and hasattr(group, "_reset_iter_state"):
                attachment.replacements.before(group, "_reset_iter_state", self._end_deferring)

    # -- the collectives -----------------------------------------------------------------------------------------

    def all_gather(self, original: Callable[..., Any], arguments: Arguments) -> Any:
        """Run `foreach_all_gather`. The whole input is one segment, because extensions may pack anything into it."""
        if (collectives := self._collectives_for(arguments, "group", "all_gather_comm")) is not None:
            gather = partial(all_gather, collectives, arguments["fsdp_params"])
            return call_with_collective(partial(_call, original), arguments, "all_gather_comm", gather)
        return original(**arguments)

    def reduce(self, original: Callable[..., Any], arguments: Arguments) -> Any:
        """Run `foreach_reduce`, which reduce-scatters and then all-reduces across replicas."""
        if self._attachment.has_collectives and not self._is_completing:
            self._notice_cleared_gradients()
            if arguments["all_reduce_grads"] or self._replicas is None:
                self._attachment.begin_exchange()
            else:  # Replicas may run different numbers of passes before their all-reduce.
                self._attachment.begin_reduction()
        if not self._attachment.is_active:
            if self._replicas is not None and arguments["all_reduce_group"] is self._replicas:  # It has just paused.
                arguments["all_reduce_group"] = self._replicas.process_group
            return original(**arguments)
        collectives = self._collectives_for(arguments, "reduce_scatter_group", "reduce_scatter_comm")
        hold = collectives is not None and self._prepare_holding(arguments)
        has_replicas = self._replicas is not None and arguments["all_reduce_group"] is self._replicas
        last_collective: Collective | None = None
        if has_replicas and arguments["all_reduce_grads"] and not has_custom_all_reduce(arguments):
            last_collective = self._attachment.allreduce
        elif collectives is not None and arguments["all_reduce_group"] is None:
            last_collective = collectives.gradients

        with self._deferring(last_collective, arguments["fsdp_params"], hold) as defer:
            reduce: Callable[[Arguments], Any] = partial(_call, original)
            if self._replicas is not None and has_replicas:
                reduce = partial(self._replicas.reduce_gradients, original, defer)
            if collectives is None:
                return reduce(arguments)
            return self._reduce_shards(reduce, collectives, arguments, hold, None if has_replicas else defer)

    def _deferring(
        self, collective: Collective | None, parameters: list[FSDPParam], hold: bool
    ) -> AbstractContextManager[Defer | None]:
        """Return the context of a reduction that ends with this collective."""
        if (deferred := self._deferred.get(collective)) is None:
            return nullcontext()
        if hold or self._is_completing or any(parameter.offload_to_cpu for parameter in parameters):
            deferred.finish()
            return nullcontext()
        return deferring(deferred, parameters)

    def _is_observed(self) -> bool:
        parameters = (parameter.sharded_param for parameter in fsdp_parameters(self._groups))
        return has_any_hooks(self._groups) or is_any_gradient_kept(parameters)

    def _end_deferring(self) -> None:
        for deferred in self._deferred.values():
            deferred.end_pass()

    def _notice_cleared_gradients(self) -> None:
        if (sparse := self._attachment.state.sparse) is not None and sparse.usage.may_be_cleared:
            sparse.usage.begin_backward(parameter.sharded_param for parameter in fsdp_parameters(self._groups))

    def collectives_of(self, group: Any) -> Collectives | None:
        """Return the collectives that run a sharded unit's all-gather now, or None if FSDP2's own does."""
        return self._collectives_for(vars(group) | vars(group.mesh_info), "shard_process_group", "_all_gather_comm")

    def _collectives_for(self, arguments: Arguments, group: str, communication: str) -> Collectives | None:
        if not (self._attachment.is_active and self._sharded.active) or arguments[group] is None:
            return None
        collectives = self._sharded.over(arguments[group])
        return None if collectives is None or is_custom(arguments, communication) else collectives

    def _prepare_holding(self, arguments: Arguments) -> bool:
        """Take over what is held for a reduce-scatter's parameters, and return whether it should hold them again."""
        parameters = arguments["fsdp_params"]
        factor = divide_factor_of(arguments)
        earlier = [self._incomplete[p].arguments for p in parameters if p in self._incomplete]
        if any(divide_factor_of(call) != factor for call in earlier):
            self.flush()  # FSDP2 may divide after the collective, and would apply the new factor to the held part.
        self._forget(self._incomplete.keys() & parameters)
        return self._should_hold(arguments) and (_is_hidden(arguments) or not has_hooks(arguments))

    def _reduce_shards(
        self,
        reduce: Callable[[Arguments], Any],
        collectives: Collectives,
        arguments: Arguments,
        hold: bool,
        defer: Defer | None,
    ) -> Any:
        parameters = arguments["fsdp_params"]
        factor = divide_factor_of(arguments)
        # FSDP2 empties this list.
        gradients = [(gradient.shape, gradient.dtype) for gradient in arguments["unsharded_grads"]] if hold else []
        layout_of = partial(self._layout_of, tuple(parameters), collectives.group.size)
        scatter = partial(reduce_scatter, collectives, layout_of, factor, hold, self._is_completing, defer)
        result = call_with_collective(reduce, arguments, "reduce_scatter_comm", scatter)

        if not hold:
            self._attachment.accumulation_advice.count_exchange(parameters[0])
        elif collectives.gradients.holds(parameters[0]):
            again = arguments | {"partial_reduce_output": None}
            for parameter, (shape, dtype) in zip(parameters, gradients, strict=True):
                self._incomplete[parameter] = _Incomplete(again, shape, dtype)
                if not _is_hidden(arguments):
                    self._watch.add([parameter.sharded_param])
        return result

    # -- held gradients ------------------------------------------------------------------------------------------

    def complete_gradients(self) -> None:
        self._complete([p for p, record in self._incomplete.items() if not _is_hidden(record.arguments)])

    def flush(self) -> None:
        self._complete(list(self._incomplete))

    def _complete(self, parameters: list[FSDPParam]) -> None:
        self._end_deferring()
        device = self._attachment.device
        calls: dict[int, dict[FSDPParam, _Incomplete]] = {}
        for parameter in parameters:
            record = self._incomplete[parameter]
            calls.setdefault(id(record.arguments), {})[parameter] = record
        self._forget(parameters)
        self._is_completing = True
        for records in calls.values():
            zeros = [torch.zeros(shape, dtype=dtype, device=device) for _, shape, dtype in records.values()]
            arguments = next(iter(records.values())).arguments
            arguments = arguments | {"fsdp_params": list(records), "unsharded_grads": zeros}
            if _is_hidden(arguments):  # The reduction then adds to HSDP's partial sum, in place.
                group = next(group for group in self._groups if arguments["fsdp_params"][0] in group.fsdp_params)
                arguments["partial_reduce_output"] = group._partial_reduce_output
            buffers = _fsdp_param_group.foreach_reduce(**arguments)
            torch.get_device_module(device).synchronize(device)
            del buffers  # FSDP2's streams have used them until now.
        self._is_completing = False

    def _should_hold(self, arguments: Arguments) -> bool:
        if self._is_completing:
            return False
        is_last = arguments["all_reduce_grads"] and (self._is_last_pass or self._attachment.has_missed_micro_batches)
        self._last_micro_batch.add(is_last)
        return self._attachment.should_hold(is_last)

    def _forget(self, parameters: Iterable[FSDPParam]) -> None:
        for parameter in parameters:
            self._incomplete.pop(parameter, None)
            self._watch.remove(parameter.sharded_param)

    @torch.compiler.disable
    @torch.inference_mode(False)
    def _on_access(self) -> None:
        self._attachment.on_gradient_access()
        self._attachment.end_step()

    def _reset(self, group: FSDPParamGroup, reset: Callable[[], None]) -> None:
        """Run `reset_iter_state`, which drops HSDP's partial sums and, in newer versions of torch, `.grad` too."""
        for parameter in group.fsdp_params:
            self._watch.remove(parameter.sharded_param)
        reset()
        for parameter in group.fsdp_params:
            record = self._incomplete.get(parameter)
            if record is not None and not _is_hidden(record.arguments) and parameter.sharded_param.grad is not None:
                self._watch.add([parameter.sharded_param])
            else:
                self._forget([parameter])
                self._attachment.drop_gradients([parameter])
        self._attachment.abort_pass()
        self._last_micro_batch.clear()

    # -- the backward pass ---------------------------------------------------------------------------------------

    @torch.compiler.disable
    def _begin_backward(self, hook: Callable[..., Any], *args: Any) -> Any:
        """Run the hook with which each module's backward pass begins."""
        self._attachment.begin_backward()
        self._has_begun_backward = True
        self._is_last_pass = self._attachment.is_last_micro_batch
        return hook(*args)

    @torch.compiler.disable
    def _end_backward(self, context: Any, callback: Callable[[], None]) -> None:
        """Run FSDP2's callback, which waits for all reductions unless the script finalizes them by itself."""
        self._is_in_callback = True
        try:
            with self._exposed():
                callback()
                self._end_deferring()
        finally:
            self._is_in_callback = False
        if self._has_begun_backward:  # Older pipelines run the callback once more, which is not a micro-batch.
            self._has_begun_backward = False
            self._attachment.end_backward()
        if not getattr(context, "manual_backward_finalization_active", False):
            self._end_reductions()

    @torch.compiler.disable
    def _finalize_backward(self, wait: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run the wait that follows the reductions of `finalize_backward`, which newer pipelines call."""
        if self._is_in_callback:
            wait(*args, **kwargs)
            return
        with self._exposed():
            wait(*args, **kwargs)
            self._end_deferring()
        self._end_reductions()

    @torch.compiler.disable
    def _end_exchange(self, context: Any, finalize: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run either of the two methods above, of which the first may call the second."""
        is_nested = self._is_finalizing
        self._is_finalizing = True
        try:
            finalize(*args, **kwargs)
        finally:
            self._is_finalizing = is_nested
        if not (is_nested or getattr(context, "manual_backward_finalization_active", False)):
            self._attachment.end_exchange()

    def _exposed(self) -> AbstractContextManager[Any]:
        return nullcontext() if self._replicas is None else self._attachment.allreduce.timer.span("exposed")

    def _end_reductions(self) -> None:
        """Record the replicas' traffic, and end the step if these reductions were its last."""
        if self._replicas is not None:
            self._replicas.end_backward()
        if self._last_micro_batch == {True}:
            self._attachment.end_step()
        self._last_micro_batch.clear()


def _is_hidden(arguments: Arguments) -> bool:
    """Return whether HSDP keeps this reduction's result until the next all-reduce, so that nobody can access it."""
    return arguments["all_reduce_group"] is not None and not arguments["all_reduce_grads"]


def _call(function: Callable[..., Any], arguments: Arguments) -> Any:
    return function(**arguments)


@once
def _patch_all_gather() -> None:
    gather = _routed(_fsdp_param_group.foreach_all_gather, FSDP2Adapter.all_gather)
    patch(_fsdp_param_group.__name__, foreach_all_gather=gather)


@once
def _patch_reduce() -> None:
    patch(_fsdp_param_group.__name__, foreach_reduce=_routed(_fsdp_param_group.foreach_reduce, FSDP2Adapter.reduce))


def _routed(original: Callable[..., Any], method: Callable[..., Any]) -> Callable[..., Any]:
    """Pass a function's calls to their parameters' adapter, with arguments by name, because their order varies."""
    names = list(signature(original).parameters)
    method = torch.compiler.disable(method)

    @wraps(original)
    def call(fsdp_params: list[FSDPParam], *args: Any, **kwargs: Any) -> Any:
        adapter = getattr(fsdp_params[0], "decent_adapter", None) if fsdp_params else None
        if adapter is None:
            return original(fsdp_params, *args, **kwargs)
        return method(adapter, original, dict(zip(names, (fsdp_params, *args), strict=False)) | kwargs)

    return call
