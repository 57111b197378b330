"""Run FSDP1 under the race checker, with the CPU as its device. It resizes storages, which the fake device cannot.

`torch.cpu` gets the fake streams, and every operator counts as a kernel on the current one. As with the Triton kernels,
the codec does not wait for the device. Host memory is not told apart, so this does not cover CPU offloading.
"""

import sys
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest import mock

import torch
from torch import Tensor
from torch.distributed.fsdp import _flat_param, _runtime_utils
from torch.utils._python_dispatch import TorchDispatchMode

from decent_opt.algorithms.sharded.cache import WeightCache
from decent_opt.native import cpu, gpu
from tests.gpu.fake import DEVICE, _operands, _tensors, device_access
from tests.gpu.races import Checker, cheap_stack_traces
from tests.gpu.streams import Event, Stream, current_stream, here, on_stream, stop, synchronize


@contextmanager
def checked_on_cpu():
    """Raise `RaceError` at the end if this process has had a race."""
    checker = Checker()
    streams = {"Stream": Stream, "stream": on_stream, "current_stream": current_stream, "synchronize": synchronize}
    use_stream = WeightCache.use_current_stream
    with ExitStack() as stack:
        for context in (
            cheap_stack_traces(),
            mock.patch.object(here, "checker", checker),
            mock.patch.multiple(torch.cpu, Event=partial(Event, blocking=True), **streams),
            mock.patch.object(torch.cuda, "current_stream", current_stream),
            mock.patch.object(gpu, "current_stream", current_stream),
            mock.patch.object(cpu, "available", return_value=False),  # C kernels bypass the dispatcher.
            mock.patch.object(WeightCache, "use_current_stream", lambda cache, _: use_stream(cache, DEVICE)),
            mock.patch.object(Tensor, "tolist", _tolist),
            mock.patch.object(_runtime_utils, "_no_dispatch_record_stream", _record_stream),
            mock.patch.object(_flat_param, "_no_dispatch_record_stream", _record_stream),
            mock.patch.multiple(_flat_param, _alloc_storage=_allocate, _free_storage=_free),
            _Kernels(),
        ):
            stack.enter_context(context)
        yield
    checker.verify()


class _Kernels(TorchDispatchMode):
    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        reads, writes = _operands(func, args, kwargs)
        if func.namespace == "c10d" and "send" not in str(func):  # Their schemas do not mark the output.
            writes = _tensors(args[0])
        if reads or writes:
            device_access(str(func), reads, writes)
        result = func(*args, **kwargs)
        if not func.is_view:
            for tensor in _tensors(result):
                here.checker.allocate(tensor, current_stream().id)
        return result


def _tolist(tensor, plain=Tensor.tolist):
    if sys._getframe(1).f_code.co_name == "to_integers":  # Control messages are in host memory.
        stop("tolist")
    return plain(tensor)


def _record_stream(tensor, stream):
    here.checker.record_stream(tensor, stream.id)


def _allocate(tensor, size, plain=_flat_param._alloc_storage):
    plain(tensor, size)
    here.checker.allocate(tensor, current_stream().id)


def _free(tensor, plain=_flat_param._free_storage):
    here.checker.free(tensor)
    plain(tensor)
