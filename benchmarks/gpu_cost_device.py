"""The simulated GPU of `gpu_cost.py`, which counts the work that it is given and skips most of it.

Its tensors are plain CPU tensors in an `Arena`, and report the device "cuda:0". Operations on small tensors are
computed, since the package reads headers and flags. Operations on large ones only allocate their results. The package
is intercepted at torch's dispatcher, at Triton's `kernel[grid](...)`, and at CUDA's streams and events.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import torch
import torch._dynamo  # optimizers import it lazily, which must not happen under the patches
from torch import Tensor
from torch._subclasses import FakeTensor
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grad
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from triton.runtime.jit import KernelInterface

from benchmarks.gpu_cost_memory import Arena
from benchmarks.gpu_cost_triton import interpret
from decent_opt.native import gpu

CUDA = torch.device("cuda", 0)
CPU = torch.device("cpu")
SMALL = 4096  # the most elements of a tensor that is computed
_HEAD = 64  # elements that are copied of a large message, to carry its header

_ALLOCATIONS = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"}
_FILLS = {"zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full"}  # do not read their argument
_OVERWRITES = {"copy_", "fill_", "zero_", "_foreach_copy_", "_foreach_zero_"}
_READ_BY_HOST = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2"}
_GATHERS = {"index", "index_select", "gather"}
_ROOT = Path(__file__).resolve().parents[1]
_PACKAGE = (f"{_ROOT}/decent_opt/", f"{_ROOT}/integrations/")
_Base: Any = torch._C.TensorBase


@dataclass
class Work:
    """What one thread has asked of the GPU. The counters' keys name the operation and, if traced, its source line."""

    launches: Counter[str] = field(default_factory=Counter)
    syncs: Counter[str] = field(default_factory=Counter)
    torch_bytes: Counter[str] = field(default_factory=Counter)
    triton_bytes: Counter[str] = field(default_factory=Counter)  # zeros unless the kernels are interpreted
    dispatches: int = 0
    simulation_seconds: float = 0.0


class _Layout(NamedTuple):
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype


class Device:
    """A simulated GPU. Use it inside `installed`, and let every other thread call `attach` first.

    Args:
        small: Operations on tensors of at most this many elements are computed.

    Attributes:
        interprets: Whether Triton's kernels run in its interpreter, which needs all values, or are only counted.
        traces: Whether to record source lines.
        step: The current step. Waiting for an event of an earlier step does not count as a synchronization.
    """

    def __init__(self, small: int = SMALL) -> None:
        self.memory = Arena()
        self.interprets = False
        self.traces = False
        self.step = 0
        self._small = small
        self._pinned = Arena()
        self._thread = threading.local()
        self._interpreter = threading.Lock()

    def attach(self) -> TorchDispatchMode:
        """Intercept the calling thread's operations, until it ends or exits the returned mode."""
        self._thread.work = Work()
        return _Mode(self._dispatch).__enter__()

    def take_work(self) -> Work:
        """Return the calling thread's work since the last call."""
        work: Work = self._thread.work
        self._thread.work = Work()
        return work

    def launch(self, name: str, nbytes: int = 0, kernels: int = 1) -> None:
        """Count a launch and its memory traffic."""
        key = self._key(name)
        self._thread.work.launches[key] += kernels
        self._thread.work.torch_bytes[key] += nbytes

    def sync(self, name: str) -> None:
        """Count a call in which the host waits for the GPU."""
        self._thread.work.syncs[self._key(name)] += 1

    def holds(self, tensor: Tensor) -> bool:
        """Return whether a tensor is on this device."""
        if type(tensor) is DTensor:
            tensor = tensor._local_tensor
        elif type(tensor) is FakeTensor:  # DTensor infers shapes with them
            return False
        return _address(tensor) in self.memory.addresses

    def dispatch_seconds(self) -> float:
        """Measure the CPU time that intercepting adds to an operation, apart from `Work.simulation_seconds`."""
        calls = 300
        x = torch.zeros(1, device=CUDA)

        def timed() -> float:
            self.take_work()
            began = time.thread_time()
            for _ in range(calls):
                x.add_(x)
            return (time.thread_time() - began - self.take_work().simulation_seconds) / calls

        intercepted = timed()
        with _disable_current_modes():
            return intercepted - timed()

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Make this the process's CUDA device, and attach the calling thread."""
        torch._C._ensureCUDADeviceGuardSet()  # a guard that does nothing, as for torch's fake tensors
        with ExitStack() as stack:
            for owner, replacements in self._patches():
                stack.enter_context(mock.patch.multiple(owner, create=True, **replacements))
            stack.push(self.attach())
            yield

    # -- torch's operations --------------------------------------------------------------------------------------

    def _dispatch(self, func: Any, types: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        if DTensor in types:
            return NotImplemented  # it comes back as operations on the local tensors
        work = self._thread.work
        began = time.thread_time()
        is_plain = func.is_view or func.namespace == "profiler" or any(kind is not Tensor for kind in types)
        is_plain = is_plain or func is torch.ops._c10d_functional.wait_tensor.default
        result = func(*args, **kwargs) if is_plain else self._run(func, args, kwargs)
        work.dispatches += 1
        work.simulation_seconds += time.thread_time() - began
        return result

    def _run(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        name = func.overloadpacket.__name__
        inputs = _tensors((args, tuple(kwargs.values())))
        reads_device = any(map(self.holds, inputs))
        on_device = reads_device if kwargs.get("device") is None else kwargs["device"].type == "cuda"
        is_pinned = kwargs.pop("pin_memory", False)
        non_blocking = kwargs.get("non_blocking") or (name == "copy_" and args[2:] == (True,))
        if kwargs.get("device") is not None:
            kwargs["device"] = CPU
        is_large = any(tensor.numel() > self._small for tensor in inputs)
        if not (on_device or reads_device or is_pinned or (is_large and inputs[0].dtype == torch.uint8)):
            return func(*args, **kwargs)

        if func._schema.is_mutable:
            result = self._update(func, args, kwargs, is_large)
        elif name in _READ_BY_HOST and is_large:
            result = func(*_map(lambda tensor: tensor.flatten()[:_HEAD], args), **kwargs)
        else:
            arena = self.memory if on_device else self._pinned if is_pinned else None
            result = self._create(func, args, kwargs, is_large, arena)

        if name in _READ_BY_HOST and reads_device:
            self.sync(name)
        elif name in ("copy_", "_to_copy") and self.holds(result) != self.holds(inputs[-1]):
            self._count_transfer(inputs[-1], result, bool(non_blocking))
        elif on_device and name not in _ALLOCATIONS:
            self.launch(name, _traffic(func, args, kwargs, inputs, result), _kernels(name, args))
        return result

    def _update(self, func: Any, args: Any, kwargs: dict[str, Any], is_large: bool) -> Any:
        """Run or skip an operation that writes into its arguments."""
        if not is_large:
            return func(*args, **kwargs)
        if func is torch.ops.aten.copy_.default and args[0].dim() == 1 and args[0].shape == args[1].shape:
            args[0][:_HEAD].copy_(args[1][:_HEAD])
        written = _written(func, args, kwargs)[: len(func._schema.returns)]
        return tuple(written) if len(written) > 1 else next(iter(written), None)

    def _create(self, func: Any, args: Any, kwargs: dict[str, Any], is_large: bool, arena: Arena | None) -> Any:
        """Run or skip an operation that returns new tensors. The results of a skipped operation are zeros."""

        def allocate(layout: _Layout) -> Tensor:
            if arena is not None:
                return arena.zeros(*layout)
            tensor = torch.empty_strided(layout.shape, layout.strides, dtype=layout.dtype)
            return tensor.zero_() if tensor.numel() <= self._small else tensor

        name = func.overloadpacket.__name__
        is_factory = not args or not isinstance(args[0], Tensor) or name.startswith("new_")
        if is_large or is_factory or name in _ALLOCATIONS:
            layouts = _result_layouts(func, _map(_layout, args), _map(_layout, tuple(kwargs.items())))
            result = _map(allocate, layouts, _Layout)
            if is_large or name in _ALLOCATIONS or any(tensor.numel() > self._small for tensor in _tensors(result)):
                if name in ("_to_copy", "clone") and result.dim() == 1:
                    result[:_HEAD].copy_(args[0][:_HEAD])
                return list(result) if name.startswith("_foreach") else result
        return _map(lambda value: allocate(_layout(value)).copy_(value), func(*args, **kwargs))

    def _count_transfer(self, source: Tensor, target: Tensor, non_blocking: bool) -> None:
        is_upload = self.holds(target)
        name = "copy to device" if is_upload else "copy to host"
        self.launch(name, source.nbytes)
        host = source if is_upload else target
        is_staged = is_upload and host.nbytes <= 2**16  # the driver takes small pageable uploads without waiting
        if not (non_blocking and (is_staged or _address(host) in self._pinned.addresses)):
            self.sync(name)

    # -- Triton's kernels ----------------------------------------------------------------------------------------

    def _launch_triton(self, kernel: Any, grid: Any, *args: Any, **kwargs: Any) -> None:
        began = time.thread_time()
        name = f"triton {kernel.fn.__name__}"
        nbytes = 0
        if self.interprets:
            with self._interpreter, _disable_current_modes():
                nbytes = interpret(kernel, grid, args, kwargs)
        self.launch(name)
        self._thread.work.triton_bytes[name] += nbytes
        self._thread.work.simulation_seconds += time.thread_time() - began

    # -- what Python sees of CUDA --------------------------------------------------------------------------------

    def _patches(self) -> list[tuple[Any, dict[str, Any]]]:
        holds = self.holds
        sync = self.sync
        gpu_device = self

        class Event:
            def __init__(self, *_: object, **__: object) -> None:
                self._step = -1

            wait = _nothing

            def record(self, stream: object = None) -> None:
                self._step = gpu_device.step

            def query(self) -> bool:
                return True

            def elapsed_time(self, end: Event) -> float:
                return 1.0

            def synchronize(self) -> None:
                if self._step == gpu_device.step:
                    sync("Event.synchronize")

        class Stream:
            def __init__(self, *_: object, **__: object) -> None:
                pass

            wait_stream = wait_event = _nothing

            def record_event(self, event: Event | None = None) -> Event:
                event = event or Event()
                event.record()
                return event

            def synchronize(self) -> None:
                sync("Stream.synchronize")

        def to(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
            copy = kwargs.pop("copy", False)
            device, dtype, non_blocking, _ = torch._C._nn._parse_to(*args, **kwargs)
            if args and isinstance(args[0], Tensor):
                device = args[0].device
            if device is None or (device.type == "cuda") == holds(tensor):
                return _Base.to(tensor, dtype or tensor.dtype, copy=copy)
            return torch.ops.aten._to_copy(tensor, dtype=dtype, device=device, non_blocking=non_blocking)

        def tolist(tensor: Tensor) -> Any:
            if holds(tensor):
                sync("tolist")
            return _Base.tolist(tensor)

        def from_data(data: Any, *args: Any, device: Any = None, make: Any = torch.tensor, **kwargs: Any) -> Any:
            return to(make(data, *args, **kwargs), device or CPU)

        def grouped(lists: Any, group: Any = clip_grad._group_tensors_by_device_and_dtype) -> Any:
            return {(found[0][0][0].device, dtype): found for (_, dtype), found in group(lists).items()}

        stream = Stream()
        tensor_patches = {
            "device": property(lambda tensor: CUDA if holds(tensor) else _Base.device.__get__(tensor)),
            "is_cuda": property(holds),
            "is_cpu": property(lambda tensor: not holds(tensor)),
            "to": to,
            "cpu": lambda tensor: to(tensor, CPU),
            "tolist": tolist,
            "record_stream": _nothing,
            "is_pinned": lambda tensor: _address(tensor) in self._pinned.addresses,
            "pin_memory": lambda tensor: torch.empty_like(tensor, pin_memory=True).copy_(tensor),
        }
        cuda_patches = {
            "_lazy_init": _nothing,
            "Event": Event,
            "Stream": Stream,
            "current_stream": lambda device=None: stream,
            "default_stream": lambda device=None: stream,
            "stream": nullcontext,
            "device": nullcontext,
            "is_current_stream_capturing": lambda: False,
            "synchronize": lambda device=None: sync("synchronize"),
        }
        return [
            (Tensor, tensor_patches),
            (torch, {"tensor": from_data}),
            (torch.cuda, cuda_patches),
            (torch.futures, {"Future": lambda devices=None, make=torch.futures.Future: make()}),
            (clip_grad, {"_group_tensors_by_device_and_dtype": grouped}),  # its C++ would report the CPU
            (KernelInterface, {"__getitem__": lambda kernel, grid: partial(self._launch_triton, kernel, grid)}),
            (gpu, {"usable": lambda device, alike: device.type == "cuda"}),  # the self-test needs values
        ]

    def _key(self, name: str) -> str:
        if not self.traces:
            return name
        frame: Any = sys._getframe()
        while frame is not None and not frame.f_code.co_filename.startswith(_PACKAGE):
            frame = frame.f_back
        if frame is None:
            return name
        return f"{frame.f_code.co_filename.removeprefix(f'{_ROOT}/')}:{frame.f_lineno} {name}"


class _Mode(TorchDispatchMode):
    def __init__(self, dispatch: Callable[..., Any]) -> None:
        super().__init__()
        self._dispatch = dispatch

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # torch would wrap the next method in a slow guard against compilation

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._dispatch(func, types, args, kwargs or {})


def _nothing(*_: object, **__: object) -> None:
    pass


def _address(tensor: Tensor) -> int:
    return tensor.data_ptr() or tensor.untyped_storage().data_ptr()  # an empty view has no address of its own


def _layout(tensor: Tensor) -> _Layout:
    return _Layout(tuple(tensor.shape), tensor.stride(), tensor.dtype)


def _map(function: Callable[[Any], Any], value: Any, leaf: type = Tensor) -> Any:
    """Apply a function to the leaves of nested sequences, which become tuples."""
    if isinstance(value, leaf):
        return function(value)
    if isinstance(value, (list, tuple)):
        return tuple([_map(function, item, leaf) for item in value])
    return value


def _tensors(value: Any) -> list[Tensor]:
    found: list[Tensor] = []
    _map(found.append, value)
    return found


@cache
def _result_layouts(func: Any, args: Any, kwargs: Any) -> Any:
    """Return the layouts of an operation's results. They are cached, since many meta kernels are slow."""

    def on_meta(layout: _Layout) -> Tensor:
        return torch.empty_strided(layout.shape, layout.strides, dtype=layout.dtype, device="meta")

    options = dict(_map(on_meta, kwargs, _Layout))
    if any(argument.name == "device" for argument in func._schema.arguments):
        options["device"] = torch.device("meta")
    return _map(_layout, func(*_map(on_meta, args, _Layout), **options))


def _written(func: Any, args: Any, kwargs: dict[str, Any]) -> list[Any]:
    """Return the arguments that an operation modifies."""
    arguments = enumerate(func._schema.arguments)
    return [args[i] if i < len(args) else kwargs[argument.name] for i, argument in arguments if argument.is_write]


def _traffic(func: Any, args: Any, kwargs: dict[str, Any], inputs: list[Tensor], result: Any) -> int:
    """Return the bytes that an operation moves if it reads each input once and writes each output once."""
    name = func.overloadpacket.__name__
    outputs = _tensors(_written(func, args, kwargs) if func._schema.is_mutable else result)
    if name == "_fused_adamw_":  # its schema also marks the gradients, which it writes only to unscale them
        outputs = _tensors((args[0], args[2], args[3]))
    read = {id(tensor): _distinct_bytes(tensor) for tensor in inputs}
    if name in _OVERWRITES or name in _FILLS:
        for tensor in _tensors(args[0]):
            read[id(tensor)] = 0
    elif name in _GATHERS:
        read[id(args[0])] = min(read[id(args[0])], outputs[0].nbytes)
    if "out" in kwargs and not any(kwargs["out"] is argument for argument in args):
        read[id(kwargs["out"])] = 0
    return sum(read.values()) + sum(tensor.nbytes for tensor in outputs)


def _distinct_bytes(tensor: Tensor) -> int:
    """Return the size of a tensor without its expanded dimensions."""
    nbytes = tensor.nbytes
    if nbytes and 0 in tensor.stride():
        for size, stride in zip(tensor.shape, tensor.stride(), strict=True):
            nbytes //= 1 if stride else size
    return nbytes


def _kernels(name: str, args: Any) -> int:
    """Return the launches of an operation. With mixed dtypes, a foreach operation falls back to one per tensor."""
    if not name.startswith("_foreach") or name == "_foreach_copy_":
        return 1
    dtypes = {tensor.dtype for tensor in _tensors([argument for argument in args if isinstance(argument, list)])}
    return 1 if len(dtypes) == 1 else len(args[0])
