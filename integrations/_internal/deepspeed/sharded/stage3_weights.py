"""ZeRO-3's all-gathers. The cache has an entry per parameter, because prefetching groups them differently over time.

DeepSpeed has two paths. Forward and backward passes call `_dist_allgather_fn`, which does not know the parameters, and
then construct a handle, which does. Persistent parameters and `GatheredParameters` use blocking methods of `zero.Init`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, wraps
from itertools import groupby
from typing import Any

import torch
from torch import Tensor

from decent_opt._patching import once, patch, replaced
from decent_opt._private_api import ZERO3_WEIGHTS
from decent_opt._signatures import signature
from decent_opt.allreduce.sharded.cache import CHUNK_BYTES
from decent_opt.allreduce.sharded.fast_path import Sources
from decent_opt.collectives.scratch import batched
from decent_opt.communication.side_stream import SideWork
from decent_opt.exchange.attachment import Attachment
from decent_opt.exchange.loaded import fill_cache
from decent_opt.exchange.sharded import Collectives, ShardedCollectives
from decent_opt.integrations._internal.forward_passes import follow_forward_passes

_COLLECTIVES = "decent_collectives"  # An attribute of each parameter, which can be gathered after its engine is gone.


def cache_weights(engine: Any, attachment: Attachment) -> None:
    """Gather a ZeRO-3 engine's parameters through the cache from now on."""
    ZERO3_WEIGHTS.check()
    _patch_all_gathers()
    for parameter in engine.module.parameters():
        vars(parameter).pop(_COLLECTIVES, None)  # Pausing must not bring back those of an earlier engine.
        attachment.replacements.set(parameter, **{_COLLECTIVES: attachment.sharded})
    for collectives in attachment.sharded.active:
        fill_cache(
            collectives, {p.ds_id: [p] for p in engine.module.parameters() if hasattr(p, "ds_id")}, engine.device
        )
    follow_forward_passes(engine.module, attachment.sharded, attachment.replacements)
    attachment.replacements.wrap(engine, "backward", partial(_backward, attachment))


def _backward(attachment: Attachment, backward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    attachment.begin_backward()
    try:
        result = backward(*args, **kwargs)
    except BaseException:
        attachment.abort_pass()
        raise
    attachment.end_backward()
    return result


class _DeferredGather:
    """An all-gather that starts once its parameters are known, or else as a plain one when it is awaited."""

    def __init__(self, plain: Callable[..., Any], input_tensor: Tensor, output_tensor: Tensor, group: Any = None):
        self._plain = plain
        self._arguments: tuple[Tensor, Tensor, Any] | None = (input_tensor, output_tensor, group)
        self._work: Any = None

    def start(self, parameters: Sequence[Any]) -> None:
        if self._arguments is None:
            return
        shard, output, group = self._arguments
        self._arguments = None
        collectives = _collectives_of(parameters, group)
        if collectives is None or not shard.numel():
            self._work = self._plain(shard, output, group)
            return
        # The secondary shards of hpZ are a multiple of the primary ones.
        factor = shard.numel() // sum(p.ds_tensor.ds_numel for p in parameters)
        segments = [(p.ds_id, factor * p.ds_tensor.ds_numel) for p in parameters]
        sources: Sources = {p.ds_id: partial(_shard_of, p) for p in parameters if p.ds_secondary_tensor is None}
        gather = partial(collectives.weights.gather_, output, segments, sources, shard.detach().view(-1))
        # Every module waits for all work on DeepSpeed's stream, so prefetches there would not overlap with compute.
        self._work = SideWork("ZeRO-3's all-gathers", output.device, gather)

    def wait(self) -> None:
        self.start([])
        if self._work is not None:
            self._work.wait()


class _RecordedGathers:
    """Stands in for `all_gather_into_tensor` and for its handles, so that small parameters can share a round trip."""

    def __init__(self) -> None:
        self._calls: list[tuple[Tensor, Tensor]] = []

    def __call__(self, output: Tensor, shard: Tensor, *_: Any, **__: Any) -> _RecordedGathers:
        self._calls.append((output.detach(), shard.detach().view(-1)))
        return self

    def wait(self) -> None:
        """Do nothing. DeepSpeed only takes views of the outputs before `run` fills them."""

    def run(self, collectives: Collectives, parameters: Sequence[Any]) -> None:
        """Run the recorded calls, one for each of the parameters."""
        size = collectives.group.size
        calls = [(p.ds_id, output, shard) for p, (output, shard) in zip(parameters, self._calls, strict=True)]
        for _, alike in groupby(sorted(calls, key=lambda call: str(call[1].dtype)), key=lambda call: call[1].dtype):
            for batch in batched(alike, lambda call: call[1].nbytes, CHUNK_BYTES):
                keys, outputs, shards = zip(*batch, strict=True)
                lengths = [len(shard) for shard in shards]
                together = outputs[0] if len(batch) == 1 else outputs[0].new_empty(size * sum(lengths))
                collectives.weights.gather_(together, list(zip(keys, lengths, strict=True)), shard=torch.cat(shards))
                for output, part in zip(outputs, together.view(size, sum(lengths)).split(lengths, dim=1), strict=True):
                    output.view(part.shape).copy_(part)


def _shard_of(parameter: Any) -> list[Tensor]:
    """Return nothing for a shard on NVMe, whose buffer may be in the middle of a read."""
    return [] if parameter.ds_tensor.final_location == "nvme" else [parameter.ds_tensor.view(-1)]


def _collectives_of(parameters: Sequence[Any], group: Any) -> Collectives | None:
    """Return the collectives for these parameters, or None if DeepSpeed's own all-gather should run."""
    if not parameters or any(hasattr(p.ds_tensor, "ds_quant_scale") for p in parameters):
        return None
    sharded: ShardedCollectives | None = getattr(parameters[0], _COLLECTIVES, None)
    return None if sharded is None else sharded.over(group)


@once
def _patch_all_gathers() -> None:
    from deepspeed.runtime.zero import partition_parameters as module

    plain = module._dist_allgather_fn
    patch(module.__name__, _dist_allgather_fn=lambda *args, **kwargs: _DeferredGather(plain, *args, **kwargs))
    for handle in (module.AllGatherHandle, module.AllGatherCoalescedHandle):
        patch(f"{module.__name__}.{handle.__name__}", __init__=_starting(handle.__init__))
    for name in ("_allgather_params_coalesced", "_allgather_params_sequential"):
        if hasattr(module.Init, name):  # DeepSpeed 0.18 lacks the second, and gathers single parameters uncached.
            patch("deepspeed.zero.Init", **{name: _recording(getattr(module.Init, name))})


def _starting(construct: Callable[..., None]) -> Callable[..., None]:
    """Wrap the constructor of a handle, whose first arguments are the all-gather and one or several parameters."""
    names = list(signature(construct).parameters)

    @wraps(construct)
    def construct_and_start(*args: Any, **kwargs: Any) -> None:
        construct(*args, **kwargs)
        given = dict(zip(names, args, strict=False)) | kwargs
        gather = given[names[1]]
        parameters = given[names[2]]
        if isinstance(gather, _DeferredGather):
            parameters = [parameters] if isinstance(parameters, Tensor) else parameters
            gather.start([] if given.get("quantization") else parameters)

    return construct_and_start


def _recording(gather: Callable[..., None]) -> Callable[..., None]:
    """Wrap a blocking method of `zero.Init` that makes one all-gather per parameter."""
    from deepspeed import comm
    from deepspeed.accelerator import get_accelerator

    @wraps(gather)
    def gather_together(init: Any, param_list: Sequence[Any], *args: Any, **kwargs: Any) -> None:
        collectives = _collectives_of(param_list, init.get_partition_dp_group(param_list[0])) if param_list else None
        if collectives is None or not init.use_all_gather_into_tensor:
            gather(init, param_list, *args, **kwargs)
            return
        recorded = _RecordedGathers()
        with replaced(comm, all_gather_into_tensor=recorded):
            gather(init, param_list, *args, **kwargs)
        recorded.run(collectives, param_list)
        get_accelerator().synchronize()  # as DeepSpeed does, because any stream may use the result

    return gather_together
