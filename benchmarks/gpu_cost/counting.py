"""The simulated GPU that counts the work it is given, and skips most of it.

Its tensors lie in an `Arena`. Operations on small tensors are computed, since the package reads headers and flags.
Operations on large ones only allocate their results.
"""

from __future__ import annotations

import math
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from benchmarks.gpu_cost.device import CPU, Device
from benchmarks.gpu_cost.memory import Arena
from benchmarks.gpu_cost.triton_traffic import interpret

SMALL = 4096  # the most elements of a tensor that is computed
HEAD = 64  # elements that are copied of a large message, to carry its header

_ALLOCATIONS = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"}
_FILLS = {"zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full"}  # do not read their argument
_OVERWRITES = {"copy_", "fill_", "zero_", "_foreach_copy_", "_foreach_zero_"}
_READ_BY_HOST = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2"}
_GATHERS = {"index", "index_select", "gather"}
_ROOT = Path(__file__).resolve().parents[2]
_PACKAGE = (f"{_ROOT}/decent_opt/", f"{_ROOT}/integrations/")


class _Layout(NamedTuple):
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype


class CountingDevice(Device):
    """Counts launches, synchronizations, traffic and memory at torch's dispatcher.

    Args:
        small: Operations on tensors of at most this many elements are computed.

    Attributes:
        interprets: Whether Triton's kernels run in its interpreter, which needs all values, or are only counted.
        traces: Whether to record source lines.
    """

    def __init__(self, small: int = SMALL) -> None:
        super().__init__()
        self.interprets = False
        self.traces = False
        self._small = small
        self._interpreter = threading.Lock()
        self._pageable = Arena()  # for large results in host memory, which must read as zeros too

    def attach(self) -> AbstractContextManager[object]:
        super().attach()
        return _Mode(self._dispatch).__enter__()

    def launch(self, name: str, nbytes: int = 0, kernels: int = 1) -> None:
        key = self._key(name)
        self.work.launches[key] += kernels
        self.work.torch_bytes[key] += nbytes

    def sync(self, name: str) -> None:
        self.work.syncs[self._key(name)] += 1

    def is_own_address(self, address: int) -> bool:
        return address in self.memory.addresses

    def transfer(self, tensor: Tensor, device: torch.device, dtype: torch.dtype, non_blocking: bool) -> Tensor:
        return torch.ops.aten._to_copy(tensor, dtype=dtype, device=device, non_blocking=non_blocking)

    # -- torch's operations --------------------------------------------------------------------------------------

    def _dispatch(self, func: Any, types: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        if DTensor in types:
            return NotImplemented  # it comes back as operations on the local tensors
        is_plain = func.is_view or func.namespace == "profiler" or any(kind is not Tensor for kind in types)
        if is_plain or func is torch.ops._c10d_functional.wait_tensor.default:
            return func(*args, **kwargs)
        if func is torch.ops._c10d_functional.all_reduce.default:  # DTensor's, of the gradient's norm
            return self._run(torch.ops.aten.clone.default, args[:1], {})
        return self._run(func, args, kwargs)

    def _run(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        name = func.overloadpacket.__name__
        if name == "_foreach_copy_" and self.holds(args[0][0]) != self.holds(args[1][0]):
            for pair in zip(*args[:2], strict=True):  # CUDA fuses only copies within a device.
                self._run(torch.ops.aten.copy_.default, (*pair, *args[2:]), {})
            return None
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
            result = func(*_map(lambda tensor: tensor.flatten()[:HEAD], args), **kwargs)
        else:
            arena = self.memory if on_device else self.host_memory if is_pinned else None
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
        if func.__name__.startswith("_foreach"):  # their kernels do this, not the dispatcher
            torch.autograd.graph.increment_version(args[0])
        if not is_large:
            return func(*args, **kwargs)
        if func is torch.ops.aten.copy_.default and args[0].dim() == 1 and args[0].shape == args[1].shape:
            args[0][:HEAD].copy_(args[1][:HEAD])
        written = _written(func, args, kwargs)[: len(func._schema.returns)]
        return tuple(written) if len(written) > 1 else next(iter(written), None)

    def _create(self, func: Any, args: Any, kwargs: dict[str, Any], is_large: bool, arena: Arena | None) -> Any:
        """Run or skip an operation that returns new tensors. The results of a skipped operation are zeros."""

        def allocate(layout: _Layout) -> Tensor:
            if arena is not None:
                return arena.zeros(*layout)
            if math.prod(layout.shape) > self._small:
                return self._pageable.zeros(*layout)
            return torch.empty_strided(layout.shape, layout.strides, dtype=layout.dtype).zero_()

        name = func.overloadpacket.__name__
        is_factory = not args or not isinstance(args[0], Tensor) or name.startswith("new_")
        if is_large or is_factory or name in _ALLOCATIONS:
            layouts = _result_layouts(func, _map(_layout, args), _map(_layout, tuple(kwargs.items())))
            result = _map(allocate, layouts, _Layout)
            if is_large or name in _ALLOCATIONS or any(tensor.numel() > self._small for tensor in _tensors(result)):
                if name in ("_to_copy", "clone") and result.dim() == 1:
                    result[:HEAD].copy_(args[0][:HEAD])
                return list(result) if name.startswith("_foreach") else result
        return _map(lambda value: allocate(_layout(value)).copy_(value), func(*args, **kwargs))

    def _count_transfer(self, source: Tensor, target: Tensor, non_blocking: bool) -> None:
        is_upload = self.holds(target)
        name = "copy to device" if is_upload else "copy to host"
        self.launch(name, source.nbytes)
        host = source if is_upload else target
        is_staged = is_upload and host.nbytes <= 2**16  # the driver takes small pageable uploads without waiting
        if not (non_blocking and (is_staged or host.is_pinned())):
            self.sync(name)

    # -- Triton's kernels ----------------------------------------------------------------------------------------

    def launch_triton(self, kernel: Any, grid: Any, *args: Any, **kwargs: Any) -> None:
        name = f"triton {kernel.fn.__name__}"
        nbytes = 0
        if self.interprets:
            with self._interpreter, _disable_current_modes():
                nbytes = interpret(kernel, grid, args, kwargs)
        self.launch(name)
        self.work.triton_launches[name] += 1
        self.work.triton_bytes[name] += nbytes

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
    if name == "_chunk_cat":  # It uploads a table of addresses first.
        return 2
    if not name.startswith("_foreach") or name == "_foreach_copy_":
        return 1
    dtypes = {tensor.dtype for tensor in _tensors([argument for argument in args if isinstance(argument, list)])}
    return 1 if len(dtypes) == 1 else len(args[0])
