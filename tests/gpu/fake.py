"""A CUDA device for machines without one: its tensors compute on the CPU, and obey the rules of a GPU.

with fake_cuda():
    log = Log.begin()                       # of this thread
    x = to_cuda(torch.zeros(3))
    bool(x.sum())                           # log.stops == {"_local_scalar_dense at decent_opt/...:12": 1}

* Tensors of a device and of the CPU do not mix.
* What makes the host wait for the device is noted, with the line of the package that asked for it.
* A copy on a stream of its own is made as late as its event or its stream is waited for. Who reads its target before,
  or overwrites its source, gets wrong values.
* Only `checked()` of `checking.py` detects races and use after free. Copies are then made at once.
"""

from __future__ import annotations

import importlib
import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any
from unittest import mock

import torch
import torch._dynamo  # before `Mode` sees its imports
from torch import Tensor
from torch._ops import OpOverload
from torch.nn.utils import clip_grad
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode_temporarily
from torch.utils._pytree import tree_flatten, tree_map

from decent_opt import native
from decent_opt.algorithms.onebit import first_moment
from decent_opt.buckets.compressed_allreduce import CompressedAllReduce
from decent_opt.buckets.host_copy import copies, uploads
from decent_opt.native import gpu
from tests.gpu.races import HOST
from tests.gpu.streams import Event, Stream, current_stream, default_stream, here, on_stream, stop, synchronize
from tests.gpu.streams import Log as Log
from tests.gpu.triton_accesses import accesses_of

DEVICE = torch.device("cuda", 0)
STOPS = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "is_nonzero", "unique_dim", "_unique2"}
VIEWS = {"view", "detach", "slice", "split", "select", "as_strided", "alias", "unbind", "t", "split_with_sizes"}
VIEWS |= {"reshape", "_unsafe_view", "unsqueeze", "expand", "permute", "squeeze", "transpose", "view_as_real"}
_SHAPE_ONLY = re.compile("new_.*|.*_like|_unsafe_view")  # operators that do not read their arguments
_plain_to, _plain_empty = Tensor.to, torch.empty
_overloads: list[OpOverload] = []


class Cuda(Tensor):
    """Says that it is on the device; `inner` has the values."""

    inner: Tensor

    @staticmethod
    def __new__(cls, inner: Tensor) -> Cuda:
        # C++ sees a CPU: a build without CUDA has no streams to guard.
        return Tensor._make_wrapper_subclass(
            cls, inner.size(), strides=inner.stride(), storage_offset=inner.storage_offset(), dtype=inner.dtype,
            layout=inner.layout, device="cpu", requires_grad=False,
        )  # fmt: skip

    def __init__(self, inner: Tensor) -> None:
        self.inner = inner

    device = property(lambda self: DEVICE)
    is_cuda = property(lambda self: True)
    is_cpu = property(lambda self: False)
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __repr__(self) -> str:
        return f"Cuda({self.inner})"

    def get_device(self) -> int:
        return 0

    def data_ptr(self) -> int:
        return self.inner.data_ptr()

    def record_stream(self, stream: Stream) -> None:
        if here.checker is not None:
            here.checker.record_stream(self.inner, stream.id)

    def cpu(self) -> Tensor:
        return _transfer("cpu", torch.empty_like(self.inner), self)

    def tolist(self) -> Any:
        return _transfer("tolist", torch.empty_like(self.inner), self).tolist()

    def numpy(self, *_: object, **__: object) -> Any:
        raise TypeError("can't convert cuda:0 device type tensor to numpy")

    def to(self, *args: Any, **kwargs: Any) -> Tensor:
        device, dtype, copy = _wanted(*args, **kwargs)
        if device is not None and device.type == "cpu":
            target = torch.empty_like(self.inner, dtype=dtype)
            non_blocking = bool(kwargs.get("non_blocking"))
            return _transfer("to the host", _pin(target) if non_blocking else target, self, non_blocking)
        return torch._C.TensorBase.to(self, dtype or self.dtype, copy=copy)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _run(func, args, kwargs or {})


def _wanted(*args: Any, **kwargs: Any) -> tuple[torch.device | None, torch.dtype | None, bool]:
    """(device, dtype, copy) of a call of `Tensor.to`."""
    device, dtype = None, None
    for value in (*args, kwargs.get("device"), kwargs.get("dtype"), kwargs.get("other")):
        if isinstance(value, Tensor):
            device, dtype = value.device, value.dtype
        elif isinstance(value, torch.dtype):
            dtype = value
        elif isinstance(value, (str, torch.device)):
            device = torch.device(value)
    return device, dtype, bool(kwargs.get("copy"))


def _to(self: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """A plain tensor's `to`: a build without CUDA would refuse the device."""
    device, dtype, _ = _wanted(*args, **kwargs)
    if device is None or device.type != "cuda":
        return _plain_to(self, *args, **kwargs)
    target = _allocated(torch.empty_like(self, dtype=dtype))
    return _transfer("to the device", target, self, bool(kwargs.get("non_blocking")))


def inner(value: Any) -> Any:
    """Return the plain tensor behind one on the device, and any other value as it is."""
    return value.inner if isinstance(value, Cuda) else value


def device_access(name: str, reads: Sequence[Tensor] = (), writes: Sequence[Tensor] = ()) -> None:
    """Report that the current stream accesses these tensors."""
    if (checker := here.checker) is not None:
        ranges = checker.ranges_of(map(inner, reads)), checker.ranges_of(map(inner, writes))
        checker.access(name, current_stream().id, *ranges)


def host_access(name: str, reads: Sequence[Tensor] = (), writes: Sequence[Tensor] = ()) -> None:
    """Report that the host accesses these tensors. Only pinned memory can race with the device."""
    if (checker := here.checker) is not None and any(map(_is_pinned, (*reads, *writes))):
        ranges = checker.ranges_of(filter(_is_pinned, reads)), checker.ranges_of(filter(_is_pinned, writes))
        checker.access(name, HOST, *ranges)


def _allocated(tensor: Tensor) -> Cuda:
    if here.checker is not None:
        here.checker.allocate(tensor, current_stream().id)
    return Cuda(tensor)


def _pin(tensor: Tensor) -> Tensor:
    vars(tensor.untyped_storage())["is_fake_pinned"] = True
    if here.checker is not None:
        here.checker.allocate(tensor, HOST)
    return tensor


def _is_pinned(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and "is_fake_pinned" in vars(tensor.untyped_storage())


def _empty(*args: Any, pin_memory: bool = False, **kwargs: Any) -> Tensor:
    tensor = _plain_empty(*args, **kwargs)
    return _pin(tensor) if pin_memory else tensor


def _transfer(name: str, target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    """Copy between the host and the device, on the current stream."""

    def copy() -> None:
        with torch._C._DisableTorchDispatch(), torch.no_grad():  # `Mode` would see an access by the host
            inner(target).copy_(inner(source))

    if isinstance(target, Cuda):
        Log.current().bytes_to_device += target.nbytes
    else:
        Log.current().bytes_to_host += target.nbytes
    device_access(name, [source], [target])
    if not non_blocking or not (isinstance(target, Cuda) or _is_pinned(target)):  # pageable downloads always block
        stop(name)
    elif here.stream is not None and here.checker is None and (_is_pinned(source) or _is_pinned(target)):
        here.stream.put(copy)
        return target
    _finish_copies()
    copy()
    return target


def _finish_copies() -> None:
    """Make the current stream's late copies, because its next operation may depend on them."""
    if here.stream is not None:
        here.stream.run(here.stream.given)


def _tensors(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_flatten(value)[0] if isinstance(leaf, Tensor)]


def _operands(func: Any, args: Any, kwargs: dict[str, Any]) -> tuple[list[Tensor], list[Tensor]]:
    """Return the arguments whose memory an operator reads, and those whose memory it writes."""
    reads: list[Tensor] = []
    writes: list[Tensor] = []
    if torch.Tag.inplace_view in func.tags or _SHAPE_ONLY.fullmatch(func._schema.name.split("::")[1]):
        return reads, writes
    for place, argument in enumerate(func._schema.arguments):
        value = args[place] if place < len(args) else kwargs.get(argument.name)
        if argument.alias_info is None:
            reads += _tensors(value)
        elif argument.alias_info.is_write:
            writes += _tensors(value)
    return reads, writes


def _check(func: Any, args: Any, kwargs: dict[str, Any], outputs: list[Tensor]) -> None:
    """Report an operator's accesses, and the memory that it has allocated on the device."""
    reads, writes = _operands(func, args, kwargs)
    host_access(str(func), reads)  # scalars and indices
    if reads or writes:
        device_access(str(func), [tensor for tensor in reads if isinstance(tensor, Cuda)], writes)
    given = [inner(tensor).untyped_storage() for tensor in _tensors((args, kwargs))]
    for output in outputs:
        if not any(output.untyped_storage() is storage for storage in given):
            _allocated(output)


def _run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """One operation on tensors of the device, or one that makes some."""
    name, kwargs = func._schema.name.split("::")[1], dict(kwargs)
    tensors = _tensors((args, kwargs))
    ours = [tensor for tensor in tensors if isinstance(tensor, Cuda)]
    device = kwargs.get("device")
    makes_ours = bool(ours) if device is None else torch.device(device).type == "cuda"
    if device is not None:
        kwargs["device"] = torch.device("cpu")
    kwargs.pop("pin_memory", None)
    if name == "copy_":
        target, source = args[:2]
        if isinstance(target, Cuda) != isinstance(source, Cuda):
            non_blocking = bool(args[2] if len(args) > 2 else kwargs.get("non_blocking"))
            if isinstance(target, Cuda) and (here.stream is None or not non_blocking):
                Log.current().kernels += 1
            return _transfer(name, target, source, non_blocking)
    elif name == "_to_copy" and ours and not makes_ours:
        return _transfer("to the host", torch.empty_like(args[0].inner, dtype=kwargs.get("dtype")), args[0])
    elif ours and any(not isinstance(t, Cuda) and t.dim() > 0 for t in tensors):
        if name not in ("index", "index_put", "index_put_"):
            raise RuntimeError(f"{func}: expected all tensors to be on the same device, found cuda:0 and cpu")
        stop("an index of the CPU")
    if name not in VIEWS:
        _finish_copies()
        if here.log is not None and makes_ours:
            here.log.kernels += 1
    inner_args, inner_kwargs = tree_map(inner, (args, kwargs))
    result = func(*inner_args, **inner_kwargs)
    if here.checker is not None:
        _check(func, args, kwargs, _tensors(result) if makes_ours else [])
    if name in STOPS and ours:
        stop(name)
    return _wrapped(func, args, kwargs, result, makes_ours)


def _wrapped(func: Any, args: Any, kwargs: dict[str, Any], result: Any, makes_ours: bool) -> Any:
    """Results on the device; what was written in place, or given as `out`, is the same object as before."""
    written = {}
    for place, argument in enumerate(func._schema.arguments):
        if argument.alias_info is not None and argument.alias_info.is_write:
            value = args[place] if place < len(args) else kwargs.get(argument.name)
            written[tuple(argument.alias_info.before_set)] = value

    def wrap(value: Any, returned: Any) -> Any:
        if returned is not None and returned.alias_info is not None and returned.alias_info.is_write:
            key = tuple(returned.alias_info.before_set)
            if key in written:
                return written[key]
        if not makes_ours:
            return value
        return tree_map(lambda t: Cuda(t) if isinstance(t, Tensor) and not isinstance(t, Cuda) else t, value)

    returns = func._schema.returns
    if isinstance(result, tuple) and len(returns) == len(result):
        return tuple(wrap(value, returned) for value, returned in zip(result, returns, strict=True))
    return wrap(result, returns[0] if returns else None)


class Mode(TorchDispatchMode):
    """What is made with `device="cuda"` in this thread."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        device = kwargs.get("device")
        if (device is not None and torch.device(device).type == "cuda") or any(t is Cuda for t in types):
            return _run(func, args, kwargs)
        if here.checker is not None:
            host_access(str(func), *_operands(func, args, kwargs))
        return func(*args, **kwargs)


def catch_up() -> None:
    """Time passes: the copies that were under way are made. For the checker, time orders nothing."""
    for stream in (copies(DEVICE), uploads(DEVICE)):
        stream.run(stream.given)  # type: ignore[attr-defined]


def _exchange(*args: Any, plain: Any = CompressedAllReduce.exchange) -> Any:
    """Owners make tensors on the device in the message thread."""
    with Mode():
        return plain(*args)


def _grouped(lists: list[list[Tensor]], plain: Any = clip_grad._group_tensors_by_device_and_dtype) -> Any:
    """By device and dtype, for torch's clipping: its C++ sees a CPU, and would have the factor copied there."""
    return {(found[0][0][0].device, dtype): found for (_, dtype), found in plain(lists).items()}


def _init_and_keep(overload: OpOverload, *args: Any, init: Any = OpOverload.__init__, **kwargs: Any) -> None:
    """Construct the Python object of an operator, and keep it alive until the process ends.

    torch creates it at first use, without a lock, and its dispatcher caches a borrowed pointer to it. If two threads
    race, the second object replaces the first in `torch.ops`, and the next call crashes on the freed one.
    """
    init(overload, *args, **kwargs)
    _overloads.append(overload)


@contextmanager
def fake_cuda() -> Iterator[None]:
    """Around a whole test: other threads see the device as well, but make tensors on it only inside `Mode()`."""
    torch._C._ensureCUDADeviceGuardSet()  # one that does nothing, as torch's own fake tensors have
    default_stream.cache_clear()
    with (
        # A mode saves and restores global flags, which interleaved threads leave set, so that torch.compile would skip
        # its work in later tests. This inactive outermost mode restores them last.
        Mode(),
        _pop_mode_temporarily(),
        mock.patch.object(OpOverload, "__init__", _init_and_keep),
        mock.patch.object(torch.cuda, "_lazy_init"),
        mock.patch.object(torch.cuda, "Stream", Stream),
        mock.patch.object(torch.cuda, "Event", Event),
        mock.patch.object(torch.cuda, "stream", on_stream),
        mock.patch.object(torch.cuda, "current_stream", current_stream),
        mock.patch.object(torch.cuda, "default_stream", return_value=default_stream()),
        mock.patch.object(torch.cuda, "is_current_stream_capturing", return_value=False),
        mock.patch.object(torch.cuda, "synchronize", synchronize),
        mock.patch.object(Tensor, "to", _to),
        mock.patch.object(Tensor, "pin_memory", lambda tensor: _pin(tensor.clone())),
        mock.patch.object(Tensor, "is_pinned", _is_pinned),
        mock.patch.object(CompressedAllReduce, "exchange", _exchange),
        mock.patch.object(clip_grad, "_group_tensors_by_device_and_dtype", _grouped),
        mock.patch.object(first_moment, "_PLAIN", (Tensor, Cuda)),
        # Its numbers are those of the CPU, which a GPU's are not.
        mock.patch.object(torch, "Generator", lambda device="cpu", make=torch.Generator: make()),
        mock.patch.object(torch, "empty", _empty),
    ):
        copies.cache_clear()
        uploads.cache_clear()
        yield
    copies.cache_clear()
    uploads.cache_clear()


def to_cuda(tensor: Tensor) -> Cuda:
    return _allocated(tensor.detach().clone())


def module_to_cuda(module: torch.nn.Module) -> None:
    """Put parameters and buffers on the device."""
    for part in module.modules():
        for name, parameter in part._parameters.items():
            if parameter is not None:
                part._parameters[name] = torch.nn.Parameter(to_cuda(parameter), parameter.requires_grad)
        for name, buffer in part._buffers.items():
            if buffer is not None:
                part._buffers[name] = to_cuda(buffer)


class _Launches:
    """Triton's kernels: counted, and run in its interpreter, which is slow and for one thread at a time."""

    _lock = threading.Lock()

    def __init__(self, module: str, run: bool) -> None:
        self._kernels = importlib.import_module(f"decent_opt.native.{module}")
        self._run = run

    def __getattr__(self, name: str) -> Any:
        def launch(grid: Any, *args: Any, **kwargs: Any) -> None:
            Log.current().kernels += 1
            _finish_copies()
            if not self._run:
                device_access(name, _tensors(args))  # Only a run shows what it writes.
                return
            run = partial(getattr(self._kernels, name)[grid], *map(inner, args), **kwargs)
            with self._lock:
                if (checker := here.checker) is None:
                    run()
                else:
                    ranges = [checker.ranges_at(name, runs) for runs in accesses_of(run)]
                    checker.access(name, current_stream().id, *ranges)

        return type("Kernel", (), {"__getitem__": lambda _, grid: partial(launch, grid)})()


@contextmanager
def fake_triton(run: bool = True, self_test: bool = True) -> Iterator[None]:
    """Inside `fake_cuda`: the device takes Triton's kernels, and runs them if it is to. Else they fail there.

    Args:
        self_test: Whether kernels that run are first compared with torch, which is slow.
    """
    gpu.usable.cache_clear()
    with ExitStack() as patches:
        patches.enter_context(mock.patch.object(torch.cuda, "device", return_value=nullcontext()))
        for module in ("triton_kernels", "hadamard_triton", "lossless_triton"):
            patches.enter_context(mock.patch.object(native, module, _Launches(module, run), create=True))
        if not (run and self_test):
            patches.enter_context(mock.patch.object(gpu, "usable", lambda device, _: not run or device.type == "cuda"))
        yield
    gpu.usable.cache_clear()
