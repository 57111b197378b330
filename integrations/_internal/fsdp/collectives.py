"""Pass FSDP2's all-gathers and reduce-scatters through `algorithms/sharded` wherever their group spans hosts.

We substitute the communication argument of `foreach_all_gather` and `foreach_reduce`. Unlike the public setters, these
functions know the parameters in the buffer, and work with any mesh. Streams, divide factors, mixed precision and CPU
offloading remain FSDP2's own code.

Gradients are held only on request, because that makes `.grad` collective: under the option `micro_batches`, or after
`set_requires_all_reduce(False)`. To complete them early, we repeat FSDP2's reduction with zero gradients.
"""

from __future__ import annotations

import inspect
import logging
from collections import Counter, deque
from collections.abc import Callable
from functools import cache, partial, wraps
from itertools import repeat
from operator import attrgetter
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp._fully_shard import _fsdp_param_group

from decent_opt._patching import once, patch
from decent_opt._private_api import FSDP_COLLECTIVES
from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.algorithms.sharded.collectives import Collectives, ShardedCollectives
from decent_opt.algorithms.sharded.fast_path import Sources
from decent_opt.algorithms.sharded.layout import BufferLayout, Gradient
from decent_opt.algorithms.sharded.layout_cache import LayoutCache
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.forward_passes import follow_forward_passes
from decent_opt.integrations._internal.fsdp.grad_access import GradientWatch
from decent_opt.integrations._internal.fsdp.groups import fsdp_groups, fsdp_parameters, fsdp_states
from decent_opt.integrations._internal.fsdp.muon import adapt_muon
from decent_opt.integrations._internal.fsdp.private_api import FSDPMeshInfo, FSDPParam, FSDPParamGroup, FSDPState

logger = logging.getLogger(__name__)

_ADAPTER = "decent_adapter"  # An attribute of each `FSDPParam`, so that the adapter lives as long as the model.
_OFFLOADED_COPIES = 3  # of a parameter: its gradient and two moments
_OBSERVED_STEPS = 3  # with the same number of micro-batches, before that number is advised

Arguments = dict[str, Any]


def compress_collectives(model: nn.Module, config: DecentConfig, allreduce: QuantizedAllReduce) -> bool:
    """Replace a model's collectives, and return whether any of them spans hosts. Collective over its shard groups.

    A later call replaces an earlier one.
    """
    groups = [group for group in fsdp_groups(model) if isinstance(group.mesh_info, FSDPMeshInfo)]
    parameters = fsdp_parameters(groups)
    trained = [parameter for parameter in parameters if parameter.sharded_param.requires_grad]
    offloaded = [p.sharded_size.numel() * p.sharded_param.itemsize for p in trained if p.offload_to_cpu]
    sharded = ShardedCollectives(config, allreduce, "FSDP2", _OFFLOADED_COPIES * sum(offloaded))
    for group in groups:
        info: Any = group.mesh_info
        sharded.over(info.shard_process_group)
    if sharded.active:
        FSDP_COLLECTIVES.check(*parameters)
        _patch_collectives()
        _Adapter(sharded, groups, fsdp_states(model))
        follow_forward_passes(model, sharded)
    adapt_muon(model, sharded)
    return bool(sharded.active)


def has_compressed_collectives(model: nn.Module) -> bool:
    """Return whether `compress_collectives` has replaced any of the model's collectives."""
    return any(_ADAPTER in vars(parameter) for parameter in fsdp_parameters(fsdp_groups(model)))


class _Incomplete(NamedTuple):
    """The latest reduction of a parameter whose gradient is partly held, and its unsharded gradient's type."""

    arguments: Arguments
    shape: torch.Size
    dtype: torch.dtype


class _Communication:
    """Stands in for one of FSDP2's `Comm` objects, which still allocates the buffers."""

    def __init__(self, original: Any, run: Callable[..., None]) -> None:
        self.allocate = original.allocate
        self._run = run

    def __call__(self, **arguments: Any) -> None:
        self._run(**arguments)


class _Adapter:
    """Connects one model to its `ShardedCollectives`, and decides when gradients are held."""

    def __init__(self, sharded: ShardedCollectives, groups: list[FSDPParamGroup], states: list[FSDPState]) -> None:
        self._sharded = sharded
        self._device = groups[0].device
        self._incomplete: dict[FSDPParam, _Incomplete] = {}
        self._watch = GradientWatch(self._on_access)
        self._passes = 0  # backward passes since gradients were last complete
        self._requests: set[bool] = set()  # whether each reduction of this pass was asked to hold
        self._is_completing = False
        self._is_in_backward = False
        self._layout_of = LayoutCache(_gradient_layout, lambda layout: layout)
        self._advice = _AccumulationAdvice(sharded)
        for group in groups:
            for parameter in group.fsdp_params:
                if (earlier := vars(parameter).get(_ADAPTER)) is not None:
                    earlier.complete()
                    earlier._sharded.clear()
                vars(parameter)[_ADAPTER] = self
            if hasattr(group, "_reset_iter_state"):
                vars(group)["_reset_iter_state"] = partial(self._reset, group)
        for state in states:
            callback = state._root_post_backward_final_callback
            vars(state)["_root_post_backward_final_callback"] = partial(self._end_backward, callback)
            vars(state)["_pre_backward"] = partial(self._begin_backward, state._pre_backward)

    def all_gather(self, original: Callable[..., Any], arguments: Arguments) -> Any:
        """Run `foreach_all_gather`. The whole input is one segment, because extensions may pack anything into it."""
        collectives = self._sharded.over(arguments["group"])
        if collectives is not None and _is_torchs_own(arguments["all_gather_comm"].__class__):
            gather = partial(_all_gather, collectives, arguments["fsdp_params"])
            arguments["all_gather_comm"] = _Communication(arguments["all_gather_comm"], gather)
        return original(**arguments)

    def reduce(self, original: Callable[..., Any], arguments: Arguments) -> Any:
        """Run `foreach_reduce`."""
        collectives = self._sharded.over(arguments["reduce_scatter_group"])
        if collectives is None or not _is_torchs_own(arguments["reduce_scatter_comm"].__class__):
            return original(**arguments)
        parameters = arguments["fsdp_params"]
        earlier = [self._incomplete[p].arguments for p in parameters if p in self._incomplete]
        if any(call["gradient_divide_factor"] != arguments["gradient_divide_factor"] for call in earlier):
            self.complete()  # FSDP2 may divide after the collective, and would apply the new factor to the held part.
        for parameter in self._incomplete.keys() & parameters:
            del self._incomplete[parameter]
            self._watch.remove(parameter.sharded_param)

        # HSDP keeps the result of such a reduction to itself until the next all-reduce, so nobody can access it.
        is_hidden = arguments["all_reduce_group"] is not None and not arguments["all_reduce_grads"]
        hold = self._is_asked_to_hold(arguments) and (is_hidden or not _has_hooks(arguments))
        # FSDP2 empties this list.
        gradients = [(gradient.shape, gradient.dtype) for gradient in arguments["unsharded_grads"]] if hold else []
        again = arguments | {"all_reduce_grads": True, "partial_reduce_output": None}
        layout_of = partial(self._layout_of, tuple(parameters), collectives.group.size)
        factor = arguments["gradient_divide_factor"]
        scatter = partial(_reduce_scatter, collectives, layout_of, factor, hold, self._is_completing)
        arguments["reduce_scatter_comm"] = _Communication(arguments["reduce_scatter_comm"], scatter)
        result = original(**arguments)

        if not hold:
            self._advice.count_exchange(parameters[0])
        elif collectives.gradients.holds(parameters[0]) and not is_hidden:
            for parameter, (shape, dtype) in zip(parameters, gradients, strict=True):
                self._incomplete[parameter] = _Incomplete(again, shape, dtype)
                self._watch.add(parameter.sharded_param)
        return result

    def complete(self) -> None:
        """Add all held parts to the gradients. Collective."""
        calls: dict[int, dict[FSDPParam, _Incomplete]] = {}
        for parameter, record in self._incomplete.items():
            calls.setdefault(id(record.arguments), {})[parameter] = record
        self._is_completing = True
        for records in calls.values():
            zeros = [torch.zeros(shape, dtype=dtype, device=self._device) for _, shape, dtype in records.values()]
            arguments = next(iter(records.values())).arguments
            arguments = arguments | {"fsdp_params": list(records), "unsharded_grads": zeros}
            buffers = _fsdp_param_group.foreach_reduce(**arguments)
            torch.get_device_module(self._device).synchronize(self._device)
            del buffers  # FSDP2's streams have used them until now.
        self._is_completing = False

    def _is_asked_to_hold(self, arguments: Arguments) -> bool:
        if self._is_completing:
            return False
        count = self._sharded.config.micro_batches
        is_last = arguments["all_reduce_grads"] and (count is None or self._passes + 1 >= count)
        self._requests.add(not is_last)
        return not is_last and count != 1

    @torch.compiler.disable
    def _begin_backward(self, hook: Callable[..., Any], *args: Any) -> Any:
        """Run the hook with which each module's backward pass begins."""
        if not self._is_in_backward:
            self._is_in_backward = True
            self._sharded.begin_backward()
            self._advice.begin_backward()
        return hook(*args)

    @torch.compiler.disable
    def _end_backward(self, callback: Callable[[], None]) -> None:
        callback()
        self._is_in_backward = False
        self._sharded.end_pass(is_backward=True)
        self._passes += 1
        if self._requests == {False}:
            self._end_step()
        self._requests.clear()

    @torch.compiler.disable
    @torch.inference_mode(False)
    def _on_access(self) -> None:
        self._sharded.check_collective_access()
        self._end_step()

    def _end_step(self) -> None:
        self.complete()  # The last backward pass may have skipped some parameters.
        self._passes = 0
        self._sharded.end_step(self._device)

    def _reset(self, group: Any) -> None:
        """Run `reset_iter_state`, which drops HSDP's partial sums and, in newer versions of torch, `.grad` too."""
        for parameter in group.fsdp_params:
            self._watch.remove(parameter.sharded_param)
        type(group)._reset_iter_state(group)
        for parameter in group.fsdp_params:
            if parameter in self._incomplete and parameter.sharded_param.grad is not None:
                self._watch.add(parameter.sharded_param)
                continue
            self._incomplete.pop(parameter, None)
            for collectives in self._sharded.active:
                collectives.gradients.drop([parameter])
        self._sharded.leave_pass()
        self._is_in_backward = False
        self._passes = 0
        self._requests.clear()


class _AccumulationAdvice:
    """Advises `micro_batches` if the same gradients regularly cross the network several times per optimizer step."""

    def __init__(self, sharded: ShardedCollectives) -> None:
        self._sharded = sharded
        self._is_done = sharded.config.micro_batches is not None
        self._step = 0
        self._passes = 0  # all backward passes, as the option counts them, even those that reduce nothing
        self._exchanges: Counter[FSDPParam] = Counter()
        self._earlier: deque[tuple[int, int]] = deque(maxlen=_OBSERVED_STEPS)

    def begin_backward(self) -> None:
        if self._step != self._sharded.optimizer_steps:
            self._step = self._sharded.optimizer_steps
            self._end_step()
        self._passes += 1

    def count_exchange(self, parameter: FSDPParam) -> None:
        self._exchanges[parameter] += 1

    def _end_step(self) -> None:
        exchanges = max(self._exchanges.values(), default=0)
        self._earlier.append((exchanges, self._passes))
        if exchanges > 1 and self._earlier.count(self._earlier[-1]) == _OBSERVED_STEPS and not self._is_done:
            self._is_done = True
            report = self._sharded.allreduce.monitor.report
            report.note(
                f"advice: gradients cross the network {exchanges} times per optimizer step; "
                f"{report.usage.spell(micro_batches=self._passes)} sends them once"
            )
        self._passes = 0
        self._exchanges.clear()


def _all_gather(
    collectives: Collectives, parameters: list[FSDPParam], output_tensor: Tensor, input_tensor: Tensor, **_: Any
) -> None:
    # The input is a view of the output, which makes this copy free.
    numel = input_tensor.numel()
    output_tensor.narrow(0, collectives.group.rank * numel, numel).copy_(input_tensor)
    key = parameters[0]
    is_readable = _gather_their_shards(parameters)
    sources: Sources = {key: partial(_shards_of, parameters, input_tensor.dtype)}
    collectives.weights.gather_(output_tensor, [(key, numel)], sources if is_readable else None)


def _shards_of(parameters: list[FSDPParam], dtype: torch.dtype) -> list[Tensor]:
    """Return the padded shards. FSDP2 packs those of different dtypes as bytes."""
    shards = [parameter._sharded_param_data for parameter in parameters]
    if dtype != torch.uint8:
        return shards
    return [shard.to(p.param_dtype or shard.dtype).view(dtype) for p, shard in zip(parameters, shards, strict=True)]


def _gather_their_shards(parameters: list[FSDPParam]) -> bool:
    """Return False if an extension computes an input, or if the parameters were resharded to a smaller group."""
    shards = map(attrgetter("_sharded_local_tensor"), parameters)
    has_extension = any(map(hasattr, shards, repeat("fsdp_pre_all_gather")))
    return parameters[0].sharded_state.name == "SHARDED" and not has_extension


def _reduce_scatter(
    collectives: Collectives,
    layout_of: Callable[[torch.dtype], BufferLayout],
    divide_factor: float | None,
    hold: bool,
    is_extra: bool,
    output_tensor: Tensor,
    input_tensor: Tensor,
    op: Any,
    **_: Any,
) -> None:
    if op == dist.ReduceOp.SUM:
        scale = 1.0
    elif op == dist.ReduceOp.AVG or divide_factor is None:
        scale = 1 / collectives.group.size
    else:  # PREMUL_SUM
        scale = 1 / divide_factor
    collectives.gradients.reduce_(layout_of(input_tensor.dtype), input_tensor, output_tensor, scale, hold, is_extra)


def _gradient_layout(parameters: tuple[FSDPParam, ...], ranks: int, dtype: torch.dtype) -> BufferLayout:
    """Return the layout of a buffer that has, for each rank in turn, the zero-padded shards of all parameters."""
    gradients = []
    for parameter in parameters:
        shape = parameter.padded_sharded_param_size
        accumulation_dtype = torch.promote_types(parameter.sharded_param.dtype, dtype)
        gradients.append(
            Gradient(parameter, (ranks * shape[0], *shape[1:]), (shape.numel(),) * ranks, accumulation_dtype)
        )
    return BufferLayout.packed(gradients, dtype)


@cache  # to warn only once
def _is_torchs_own(communication: type) -> bool:
    """Return False for a script's custom collective, which may compute something else."""
    is_own = communication.__module__.startswith("torch.")
    if not is_own and dist.get_rank() == 0:
        logger.warning("decent-opt does not compress the custom collective %s.", communication.__name__)
    return is_own


def has_custom_all_reduce(arguments: Arguments) -> bool:
    """Return whether the arguments of `foreach_reduce` include a script's own all-reduce (`set_custom_all_reduce`)."""
    return "all_reduce_comm" in arguments and not _is_torchs_own(arguments["all_reduce_comm"].__class__)


def _has_hooks(arguments: Arguments) -> bool:
    """Return whether the script sees the result of this reduction at once."""
    hooks = (parameter.sharded_param._post_accumulate_grad_hooks for parameter in arguments["fsdp_params"])
    return arguments["all_reduce_hook"] is not None or has_custom_all_reduce(arguments) or any(hooks)


@once
def _patch_collectives() -> None:
    patch(
        _fsdp_param_group.__name__,
        foreach_all_gather=_routed(_fsdp_param_group.foreach_all_gather, _Adapter.all_gather),
        foreach_reduce=_routed(_fsdp_param_group.foreach_reduce, _Adapter.reduce),
    )


def _routed(original: Callable[..., Any], method: Callable[..., Any]) -> Callable[..., Any]:
    """Pass a function's calls to their parameters' adapter, with arguments by name, because their order varies."""
    names = list(inspect.signature(original).parameters)
    method = torch.compiler.disable(method)

    @wraps(original)
    def call(fsdp_params: list[FSDPParam], *args: Any, **kwargs: Any) -> Any:
        adapter = getattr(fsdp_params[0], _ADAPTER, None) if fsdp_params else None
        if adapter is None:
            return original(fsdp_params, *args, **kwargs)
        return method(adapter, original, dict(zip(names, (fsdp_params, *args), strict=False)) | kwargs)

    return call
