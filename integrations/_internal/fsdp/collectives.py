"""Translate the buffers of FSDP2's all-gathers and reduce-scatters for `allreduce/sharded/`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from itertools import repeat
from operator import attrgetter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp._fully_shard import _fsdp_collectives

from decent_opt._patching import replaced
from decent_opt.allreduce.sharded.fast_path import Sources
from decent_opt.allreduce.sharded.layout import BufferLayout, Gradient
from decent_opt.exchange.sharded import Collectives
from decent_opt.integrations._internal.deferred_gradients import Defer, DeferredGradients
from decent_opt.integrations._internal.distributed import DistributedProxy
from decent_opt.integrations._internal.fsdp.private_api import FSDPParam, FSDPParamGroup

logger = logging.getLogger(__name__)

Arguments = dict[str, Any]

# torch 2.8 has no `Comm` objects. It calls these functions of `dist`, whose buffers have these names.
_DIRECT_CALLS = {
    "all_gather_comm": ("all_gather_into_tensor", "output_tensor", "input_tensor"),
    "reduce_scatter_comm": ("reduce_scatter_tensor", "output", "input"),
}


class Communication:
    """Stands in for one of FSDP2's `Comm` objects, which still allocates the buffers."""

    def __init__(self, original: Any, run: Callable[..., None]) -> None:
        self.allocate = original.allocate
        self._run = run

    def __call__(self, **arguments: Any) -> None:
        self._run(**arguments)


def call_with_collective(
    function: Callable[[Arguments], Any], arguments: Arguments, communication: str, run: Callable[..., None]
) -> Any:
    """Call `foreach_all_gather` or `foreach_reduce` with `run` in place of the `Comm` argument of this name."""
    if communication in arguments:
        return function(arguments | {communication: Communication(arguments[communication], run)})
    name, output_name, input_name = _DIRECT_CALLS[communication]
    has_run = False

    def collective(**options: Any) -> Any:
        nonlocal has_run
        if has_run:  # A gradient hook has started another reduction inside ours.
            return getattr(dist, name)(**options)
        has_run = True
        return run(output_tensor=options.pop(output_name), input_tensor=options.pop(input_name), **options)

    with replaced(_fsdp_collectives, dist=DistributedProxy(**{name: collective})):
        return function(arguments)


def divide_factor_of(arguments: Arguments) -> float | None:
    """Return the script's own divisor of the gradients, if the arguments of `foreach_reduce` have one."""
    if "gradient_divide_factor" in arguments:
        return arguments["gradient_divide_factor"]
    # Early pre-releases of torch 2.8 pass a PREMUL_SUM, whose factor can only be read from its pickled state.
    op = arguments["reduce_scatter_reduce_op"]
    return None if op is None else 1 / op.__getstate__()[1]


def all_gather(
    collectives: Collectives, parameters: list[FSDPParam], output_tensor: Tensor, input_tensor: Tensor, **_: Any
) -> None:
    """Run the call of an `AllGather`."""
    # The input is a view of the output, which makes this copy free.
    numel = input_tensor.numel()
    output_tensor.narrow(0, collectives.group.rank * numel, numel).copy_(input_tensor)
    key = parameters[0]
    is_readable = _gather_their_shards(parameters)
    sources: Sources = {key: partial(_shards_of, parameters, input_tensor.dtype)}
    collectives.weights.gather_(output_tensor, [(key, numel)], sources if is_readable else None)


def padded_shard(parameter: FSDPParam, shard: Tensor) -> Tensor:
    """Return a parameter's flat shard as FSDP2 packs it, with zeros at the end of the sharded dimension."""
    shape = parameter.padded_sharded_param_size
    if shard.numel() == shape.numel():
        return shard
    padded = shard.new_zeros(shape)
    padded[tuple(map(slice, parameter.sharded_size))] = shard.view(parameter.sharded_size)
    return padded.view(-1)


def _shards_of(parameters: list[FSDPParam], dtype: torch.dtype) -> list[Tensor]:
    """Return the padded shards. FSDP2 packs those of different dtypes as bytes."""
    shards = [padded_shard(parameter, parameter._sharded_param_data) for parameter in parameters]
    if dtype != torch.uint8:
        return shards
    return [shard.to(p.param_dtype or shard.dtype).view(dtype) for p, shard in zip(parameters, shards, strict=True)]


def _gather_their_shards(parameters: list[FSDPParam]) -> bool:
    """Return False if an extension computes an input, or if the parameters were resharded to a smaller group."""
    shards = map(attrgetter("_sharded_local_tensor"), parameters)
    has_extension = any(map(hasattr, shards, repeat("fsdp_pre_all_gather")))
    return parameters[0].sharded_state.name == "SHARDED" and not has_extension


def reduce_scatter(
    collectives: Collectives,
    layout_of: Callable[[torch.dtype], BufferLayout],
    divide_factor: float | None,
    hold: bool,
    is_extra: bool,
    defer: Defer | None,
    output_tensor: Tensor,
    input_tensor: Tensor,
    op: Any,
    **_: Any,
) -> None:
    """Run the call of a `ReduceScatter`."""
    if op == dist.ReduceOp.SUM:
        scale = 1.0
    elif op == dist.ReduceOp.AVG or divide_factor is None:
        scale = 1 / collectives.group.size
    else:  # PREMUL_SUM
        scale = 1 / divide_factor
    reduce_ = partial(collectives.gradients.reduce_, layout_of(input_tensor.dtype), input_tensor)
    if defer is None:
        reduce_(output_tensor, scale, hold, is_extra)
    else:
        result = defer(output_tensor)
        reduce_(result.values, scale, hold, is_extra, then=result.arrive, is_copy=True)


@contextmanager
def deferring(deferred: DeferredGradients, parameters: list[FSDPParam]) -> Iterator[Defer | None]:
    """Enclose a call of `foreach_reduce`, and repeat what it does after its last collective once the result arrives."""
    get_factors = _fsdp_collectives._get_gradient_divide_factors
    postdivide_factor = None

    def record_factor(*args: Any, **kwargs: Any) -> Any:
        nonlocal postdivide_factor
        factors = get_factors(*args, **kwargs)
        postdivide_factor = factors[1]
        return factors

    def accumulate(values: Tensor) -> None:
        _fsdp_collectives._div_if_needed(values, postdivide_factor)
        _add_to_gradients(parameters, values)

    with (
        deferred.reduction([parameter.sharded_param for parameter in parameters], accumulate) as defer,
        replaced(_fsdp_collectives, _get_gradient_divide_factors=record_factor),
    ):
        yield defer


def _add_to_gradients(parameters: list[Any], values: Tensor) -> None:
    """Add a flat buffer of padded shards. Like FSDP2, cast it before the addition."""
    gradients = [parameter.sharded_param.grad._local_tensor for parameter in parameters]
    cast = cache(values.to)
    shards = []
    offset = 0
    for parameter, gradient in zip(parameters, gradients, strict=True):
        shape = parameter.padded_sharded_param_size
        padded = cast(gradient.dtype).narrow(0, offset, shape.numel()).view(shape)
        shards.append(padded.as_strided(gradient.shape, padded.stride()))
        offset += shape.numel()
    torch._foreach_add_(gradients, shards)


def gradient_layout(
    duplicates: Container[FSDPParam], parameters: tuple[FSDPParam, ...], ranks: int, dtype: torch.dtype
) -> BufferLayout:
    """Return the layout of a buffer that has, for each rank in turn, the zero-padded shards of all parameters."""
    gradients = []
    for parameter in parameters:
        shape = parameter.padded_sharded_param_size
        accumulation_dtype = torch.promote_types(parameter.sharded_param.dtype, dtype)
        gradients.append(
            Gradient(
                parameter,
                (ranks * shape[0], *shape[1:]),
                (shape.numel(),) * ranks,
                accumulation_dtype,
                parameter in duplicates,
            )
        )
    return BufferLayout.packed(gradients, dtype)


@cache  # to warn only once
def is_torchs_own(communication: type) -> bool:
    """Return False for a script's custom collective, which may compute something else."""
    is_own = communication.__module__.startswith("torch.")
    if not is_own and dist.get_rank() == 0:
        logger.warning("decent-opt does not compress the custom collective %s.", communication.__name__)
    return is_own


def is_custom(arguments: Arguments, communication: str) -> bool:
    """Return whether the script has set its own `Comm` for this argument, which older versions of torch lack."""
    return communication in arguments and not is_torchs_own(arguments[communication].__class__)


def has_custom_all_reduce(arguments: Arguments) -> bool:
    """Return whether the arguments of `foreach_reduce` include a script's own all-reduce (`set_custom_all_reduce`)."""
    return is_custom(arguments, "all_reduce_comm")


def has_hooks(arguments: Arguments) -> bool:
    """Return whether the script sees the result of this reduction at once."""
    hooks = (parameter.sharded_param._post_accumulate_grad_hooks for parameter in arguments["fsdp_params"])
    return arguments["all_reduce_hook"] is not None or has_custom_all_reduce(arguments) or any(hooks)


def has_any_hooks(groups: Iterable[FSDPParamGroup]) -> bool:
    """Return whether a hook of the script runs inside any of these groups' reductions."""
    return any(
        group._all_reduce_hook is not None
        or any(p.sharded_param._post_accumulate_grad_hooks for p in group.fsdp_params)
        for group in groups
    )
