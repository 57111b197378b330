"""A CUDA device for machines without one: its tensors compute on the CPU, and obey the rules of a GPU.

with fake_cuda():
    log = Log.begin()                       # of this thread
    x = to_cuda(torch.zeros(3))
    bool(x.sum())                           # log.stops == {"_local_scalar_dense at decent_opt/...:12": 1}

* Tensors of a device and of the CPU do not mix.
* What makes the host wait for the device is noted, with the line of the package that asked for it.
* A copy on a stream of its own is made as late as its event or its stream is waited for. Who reads its target before,
  or overwrites its source, gets wrong values.
"""

from __future__ import annotations

import importlib
import threading
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterator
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

DEVICE = torch.device("cuda", 0)
STOPS = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "is_nonzero", "unique_dim", "_unique2"}
VIEWS = {"view", "detach", "slice", "split", "select", "as_strided", "alias", "unbind", "t", "split_with_sizes"}
VIEWS |= {"reshape", "_unsafe_view", "unsqueeze", "expand", "permute", "squeeze", "transpose", "view_as_real"}
_here = threading.local()
_plain_to, _plain_empty = Tensor.to, torch.empty
_overloads: list[OpOverload] = []


class Log:
    """What one thread did with the device: what made it wait, and the number of kernels."""

    def __init__(self) -> None:
        self.stops: Counter[str] = Counter()
        self.kernels = 0

    @classmethod
    def begin(cls) -> Log:
        _here.log = log = cls()
        return log

    @classmethod
    def current(cls) -> Log:
        """The log that this thread began last, or else an empty one."""
        return getattr(_here, "log", None) or cls()


def _stop(what: str) -> None:
    if (log := getattr(_here, "log", None)) is not None:
        frames = [f for f in traceback.extract_stack(limit=60) if "/decent_opt/" in f.filename]
        place = f"{frames[-1].filename.rpartition('/decent_opt/')[2]}:{frames[-1].lineno}" if frames else "a test"
        log.stops[f"{what} at {place}"] += 1


class Stream:
    """Copies that are still to be made. All else is done at once."""

    def __init__(self, device: object = None, priority: int = 0) -> None:
        self._copies: deque[Callable[[], None]] = deque()
        self._lock = threading.RLock()
        self.given = self.done = 0
        self.priority = priority

    def put(self, copy: Callable[[], None]) -> None:
        with self._lock:
            self._copies.append(copy)
            self.given += 1

    def run(self, until: int) -> None:
        """Make the first so many of all copies."""
        with self._lock:
            while self.done < until:
                self._copies.popleft()()
                self.done += 1

    def wait_stream(self, other: Stream) -> None:
        other.run(other.given)

    def wait_event(self, event: Event) -> None:
        event.stream.run(event.copies)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event(blocking=True)
        event.stream, event.copies = self, self.given
        return event


class Event:
    stream: Stream
    copies: int

    def __init__(self, blocking: bool = False, enable_timing: bool = False) -> None:
        self.blocking = blocking

    def query(self) -> bool:
        return self.stream.done >= self.copies

    def elapsed_time(self, end: Event) -> float:
        """Every span takes one millisecond."""
        assert self.query() and end.query()
        return 1.0

    def synchronize(self) -> None:
        assert self.blocking  # else the thread that waits takes a core of its own
        if self.stream.done < self.copies:
            _stop("synchronize")
        self.stream.run(self.copies)


def _current_stream(main: Stream, device: object = None) -> Stream:
    return getattr(_here, "stream", None) or main


@contextmanager
def _on(stream: Stream) -> Iterator[None]:
    before, _here.stream = getattr(_here, "stream", None), stream
    try:
        yield
    finally:
        _here.stream = before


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
        """Memory is not used again here before Python gives it back."""

    def cpu(self) -> Tensor:
        _stop("cpu")
        return self.inner.detach().clone()

    def tolist(self) -> Any:
        _stop("tolist")
        return self.inner.tolist()

    def numpy(self, *_: object, **__: object) -> Any:
        raise TypeError("can't convert cuda:0 device type tensor to numpy")

    def to(self, *args: Any, **kwargs: Any) -> Tensor:
        device, dtype, copy = _wanted(*args, **kwargs)
        if device is not None and device.type == "cpu":
            _stop("to the host")
            return _plain_to(self.inner.detach(), dtype or self.dtype, copy=True)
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
    if not kwargs.get("non_blocking"):
        _stop("to the device")
    return Cuda(_plain_to(self.detach(), dtype or self.dtype, copy=True))


def _run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """One operation on tensors of the device, or one that makes some."""
    name, kwargs = func._schema.name.split("::")[1], dict(kwargs)
    tensors = [value for value in tree_flatten((args, kwargs))[0] if isinstance(value, Tensor)]
    ours = [tensor for tensor in tensors if isinstance(tensor, Cuda)]
    device = kwargs.get("device")
    makes_ours = bool(ours) if device is None else torch.device(device).type == "cuda"
    if device is not None:
        kwargs["device"] = torch.device("cpu")
    kwargs.pop("pin_memory", None)
    if name in STOPS and ours:
        _stop(name)
    if name == "copy_":
        target, source = args[:2]
        makes_ours = isinstance(target, Cuda)
        if isinstance(target, Cuda) != isinstance(source, Cuda):
            stream = getattr(_here, "stream", None)
            if not (len(args) > 2 and args[2]) and not kwargs.get("non_blocking"):
                _stop("copy_")
            elif stream is not None:
                to, of = (t.inner if isinstance(t, Cuda) else t for t in (target, source))
                stream.put(lambda: to.copy_(of))
                return target
    elif name == "_to_copy" and ours and not makes_ours:
        _stop("to the host")
    elif ours and any(not isinstance(t, Cuda) and t.dim() > 0 for t in tensors):
        if name not in ("index", "index_put", "index_put_"):
            raise RuntimeError(f"{func}: expected all tensors to be on the same device, found cuda:0 and cpu")
        _stop("an index of the CPU")
    if (log := getattr(_here, "log", None)) is not None and makes_ours and name not in VIEWS:
        log.kernels += 1
    inner_args, inner_kwargs = tree_map(lambda t: t.inner if isinstance(t, Cuda) else t, (args, kwargs))
    result = func(*inner_args, **inner_kwargs)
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
        return func(*args, **kwargs)


def catch_up() -> None:
    """Time passes: the copies that were under way are made."""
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
    main = Stream()
    with (
        # A mode saves and restores global flags, which interleaved threads leave set, so that torch.compile would skip
        # its work in later tests. This inactive outermost mode restores them last.
        Mode(),
        _pop_mode_temporarily(),
        mock.patch.object(OpOverload, "__init__", _init_and_keep),
        mock.patch.object(torch.cuda, "_lazy_init"),
        mock.patch.object(torch.cuda, "Stream", Stream),
        mock.patch.object(torch.cuda, "Event", Event),
        mock.patch.object(torch.cuda, "stream", _on),
        mock.patch.object(torch.cuda, "current_stream", partial(_current_stream, main)),
        mock.patch.object(torch.cuda, "is_current_stream_capturing", return_value=False),
        mock.patch.object(torch.cuda, "synchronize"),
        mock.patch.object(Tensor, "to", _to),
        mock.patch.object(Tensor, "pin_memory", Tensor.clone),
        mock.patch.object(CompressedAllReduce, "exchange", _exchange),
        mock.patch.object(clip_grad, "_group_tensors_by_device_and_dtype", _grouped),
        mock.patch.object(first_moment, "_PLAIN", (Tensor, Cuda)),
        # Its numbers are those of the CPU, which a GPU's are not.
        mock.patch.object(torch, "Generator", lambda device="cpu", make=torch.Generator: make()),
        mock.patch.object(torch, "empty", lambda *a, pin_memory=False, **k: _plain_empty(*a, **k)),
    ):
        copies.cache_clear()
        uploads.cache_clear()
        yield
    copies.cache_clear()
    uploads.cache_clear()


def to_cuda(tensor: Tensor) -> Cuda:
    return Cuda(tensor.detach().clone())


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

    def __init__(self, module: str, run: bool) -> None:
        self._kernels, self._lock = importlib.import_module(f"decent_opt.native.{module}"), threading.Lock()
        self._run = run

    def __getattr__(self, name: str) -> Any:
        def launch(grid: Any, *args: Any, **kwargs: Any) -> None:
            if (log := getattr(_here, "log", None)) is not None:
                log.kernels += 1
            if self._run:
                with self._lock:
                    getattr(self._kernels, name)[grid](*[a.inner if isinstance(a, Cuda) else a for a in args], **kwargs)

        return type("Kernel", (), {"__getitem__": lambda _, grid: partial(launch, grid)})()


@contextmanager
def fake_triton(run: bool = True) -> Iterator[None]:
    """Inside `fake_cuda`: the device takes Triton's kernels, and runs them if it is to. Else they fail there."""
    gpu.usable.cache_clear()
    with ExitStack() as patches:
        patches.enter_context(mock.patch.object(torch.cuda, "device", return_value=nullcontext()))
        for module in ("triton_kernels", "hadamard_triton", "lossless_triton"):
            patches.enter_context(mock.patch.object(native, module, _Launches(module, run), create=True))
        if not run:
            patches.enter_context(mock.patch.object(gpu, "usable", return_value=True))
        yield
    gpu.usable.cache_clear()
