"""Skip DeepSpeed's broadcasts of equal weights: in the engine's constructor, `zero.Init` and `GatheredParameters`.

`from_pretrained` leaves new parameters uninitialized, and `zero.Init` broadcasts that memory. Inside `zero.Init`,
`torch.empty` therefore returns zeros, which are equal on all ranks. ZeRO-3 also gathers the whole model only to
register its hooks, for which placeholders suffice.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from decent_opt._patching import once, patch, replaced
from decent_opt._private_api import DEEPSPEED_BROADCASTS
from decent_opt.compression import lossless
from decent_opt.integrations._internal.broadcasts import differing_tensors


@once
def skip_equal_broadcasts() -> None:
    """Patch these places, if this version of DeepSpeed has them. Not collective."""
    from deepspeed import DeepSpeedEngine, zero
    from deepspeed.runtime.zero import partition_parameters, stage3

    if not DEEPSPEED_BROADCASTS.is_available():
        return
    broadcast_model = _comparing(DeepSpeedEngine._broadcast_model, defers=True)
    patch("deepspeed.runtime.engine.DeepSpeedEngine", _broadcast_model=broadcast_model)
    patch("deepspeed.zero.GatheredParameters", __exit__=_comparing(zero.GatheredParameters.__exit__))
    patch("deepspeed.zero.Init", _zero_init_param=_comparing(zero.Init._zero_init_param))
    wrap_constructor = _zeroing(partition_parameters.zero_wrapper_for_fp_tensor_constructor)
    patch(partition_parameters.__name__, zero_wrapper_for_fp_tensor_constructor=wrap_constructor)
    register_hooks = _with_placeholders(stage3.DeepSpeedZeroOptimizer_Stage3.create_reduce_and_remove_grad_hooks)
    patch(f"{stage3.__name__}.DeepSpeedZeroOptimizer_Stage3", create_reduce_and_remove_grad_hooks=register_hooks)


def gather_as_zeros(parameter: Any) -> None:
    """Give a partitioned parameter its whole shape without an all-gather. Its shard stays as it is."""
    from deepspeed.accelerator import get_accelerator
    from deepspeed.runtime.zero.partition_parameters import ZeroParamStatus

    if parameter.ds_status == ZeroParamStatus.NOT_AVAILABLE:
        # Like an all-gather, this undoes a cast or a move of the empty parameter, which never reached its shard.
        dtype = parameter.dtype if hasattr(parameter.ds_tensor, "ds_quant_scale") else parameter.ds_tensor.dtype
        device = get_accelerator().current_device_name()
        parameter.data = parameter.data.new_zeros(parameter.ds_shape, dtype=dtype, device=device)
        parameter.ds_status = ZeroParamStatus.AVAILABLE


class _RecordedBroadcasts:
    """Stands in for `deepspeed.comm.broadcast` and for its handles, so that many tensors share one comparison.

    Args:
        defers: Whether blocking broadcasts may wait too, because their caller does not read the result.
    """

    def __init__(self, broadcast: Callable[..., Any], defers: bool) -> None:
        self._broadcast = broadcast
        self._defers = defers
        self._tensors: dict[tuple[int, Any], list[Tensor]] = {}

    def __call__(self, tensor: Tensor, src: int, group: Any = None, async_op: bool = False) -> _RecordedBroadcasts:
        self._tensors.setdefault((src, group), []).append(tensor.detach())
        if not (async_op or self._defers):
            self.wait()
        return self

    def wait(self) -> None:
        for (source, group), tensors in self._tensors.items():
            for tensor in differing_tensors(tensors, group):
                self._broadcast(tensor, source, group=group)
        self._tensors = {}


def _comparing(method: Callable[..., Any], defers: bool = False) -> Callable[..., Any]:
    """Wrap a method so that it broadcasts only the tensors that differ between ranks."""
    from deepspeed import comm

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        recorded = _RecordedBroadcasts(comm.broadcast, defers)
        with replaced(comm, broadcast=recorded):
            result = method(*args, **kwargs)
        recorded.wait()
        return result

    return call


def _with_placeholders(register_hooks: Callable[[Any], None]) -> Callable[[Any], None]:
    @wraps(register_hooks)
    def register(zero: Any) -> None:
        with ExitStack() as stack:
            for parameter in chain(*zero.fp16_groups):
                # hpZ may cut its secondary shard from the gathered values, and NVMe expects its buffers to be in use.
                if parameter.ds_zero_param_process_group is None and parameter.ds_tensor.final_location is None:
                    stack.enter_context(replaced(parameter, all_gather=partial(gather_as_zeros, parameter)))
            register_hooks(zero)

    return register


def _zeroing(wrap_constructor: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the function with which `zero.Init` replaces each of torch's tensor constructors."""
    from deepspeed.accelerator import get_accelerator

    @wraps(wrap_constructor)
    def wrap(constructor: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Any:
        def zeros(*size: Any, **options: Any) -> Tensor:
            tensor = constructor(*size, **options)
            if tensor.is_floating_point():
                tensor.data.zero_()
            return tensor

        # The kernels' self-test must run now, while torch's constructors are still the original ones.
        lossless.has_kernels(torch.device(get_accelerator().current_device_name()))
        return wrap_constructor(zeros if constructor.__name__ == "empty" else constructor, *args, **kwargs)

    return wrap
