"""What the simulated GPUs share: plain CPU tensors that report "cuda:0", and idle streams and events.

The package is intercepted only at its borders: torch's functions, CUDA's streams and events, and Triton's
`kernel[grid](...)`. `counting.py` has the device that counts, and `timing.py` the one that is timed.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest import mock

import torch
import torch._dynamo  # optimizers import it lazily, which must not happen under the patches
from torch import Tensor
from torch._subclasses import FakeTensor
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grad
from triton.runtime.jit import KernelInterface

from benchmarks.gpu_cost.memory import Arena
from decent_opt.native import gpu

CUDA = torch.device("cuda", 0)
CPU = torch.device("cpu")
_Base: Any = torch._C.TensorBase

Patches = list[tuple[Any, dict[str, Any]]]


@dataclass
class Work:
    """What one thread has asked of the GPU. The keys name the operation and, if it is traced, its source line."""

    launches: Counter[str] = field(default_factory=Counter)  # including Triton's
    syncs: Counter[str] = field(default_factory=Counter)
    torch_bytes: Counter[str] = field(default_factory=Counter)
    triton_launches: Counter[str] = field(default_factory=Counter)
    triton_bytes: Counter[str] = field(default_factory=Counter)  # zeros unless the kernels are interpreted
    simulation_seconds: float = 0.0


class Device(ABC):
    """A simulated GPU. Use it inside `installed`, and let every other thread call `attach` first.

    Attributes:
        step: The current step. Waiting for an event of an earlier step does not count as a synchronization.
    """

    def __init__(self) -> None:
        self.memory = Arena()
        self.host_memory = Arena()  # pinned
        self.step = 0
        self._thread = threading.local()

    @abstractmethod
    def is_own_address(self, address: int) -> bool:
        """Return whether the memory at an address belongs to this device."""

    @abstractmethod
    def transfer(self, tensor: Tensor, device: torch.device, dtype: torch.dtype, non_blocking: bool) -> Tensor:
        """Return a copy of a tensor on the other side, the host or the device."""

    @abstractmethod
    def launch_triton(self, kernel: Any, grid: Any, *args: Any, **kwargs: Any) -> None:
        """Take the place of `kernel[grid](*args, **kwargs)`."""

    @abstractmethod
    def launch(self, name: str) -> None:
        """Note a launch that does not pass through torch or Triton."""

    @abstractmethod
    def sync(self, name: str) -> None:
        """Note a call in which the host waits for the GPU."""

    @property
    def work(self) -> Work:
        """The calling thread's work since `take_work`."""
        return self._thread.work

    def take_work(self) -> Work:
        """Return the calling thread's work, and start counting from zero."""
        work = self.work
        self._thread.work = Work()
        return work

    def attach(self) -> AbstractContextManager[object]:
        """Let the calling thread use the device, until it ends or exits the returned context."""
        self._thread.work = Work()
        return nullcontext()

    def holds(self, tensor: Tensor) -> bool:
        """Return whether a tensor is on this device."""
        if type(tensor) is DTensor:
            tensor = tensor._local_tensor
        elif type(tensor) is FakeTensor or tensor.is_meta:  # DTensor infers shapes with them
            return False
        return self.is_own_address(_address(tensor))

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Make this the process's CUDA device, and attach the calling thread."""
        torch._C._ensureCUDADeviceGuardSet()  # a guard that does nothing, as for torch's fake tensors
        with ExitStack() as stack:
            for owner, replacements in self.patches():
                stack.enter_context(mock.patch.multiple(owner, create=True, **replacements))
            stack.push(self.attach())
            yield

    def patches(self) -> Patches:
        """Return the attributes to replace, by their owner."""

        def from_data(data: Any, *args: Any, device: Any = None, make: Any = torch.tensor, **kwargs: Any) -> Any:
            return make(data, *args, **kwargs).to(device or CPU)

        def grouped(lists: Any, group: Any = clip_grad._group_tensors_by_device_and_dtype) -> Any:
            return {(found[0][0][0].device, dtype): found for (_, dtype), found in group(lists).items()}

        return [
            (Tensor, self._tensor_patches()),
            (torch, {"tensor": from_data}),
            (torch.cuda, self._cuda_patches()),
            (torch.futures, {"Future": lambda devices=None, make=torch.futures.Future: make()}),
            (clip_grad, {"_group_tensors_by_device_and_dtype": grouped}),  # its C++ would report the CPU
            (KernelInterface, {"__getitem__": lambda kernel, grid: partial(self.launch_triton, kernel, grid)}),
            (gpu, {"usable": lambda device, alike: device.type == "cuda"}),  # the self-test needs values
        ]

    def _tensor_patches(self) -> dict[str, Any]:
        holds = self.holds

        def to(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
            copy = kwargs.pop("copy", False)
            device, dtype, non_blocking, _ = torch._C._nn._parse_to(*args, **kwargs)
            if args and isinstance(args[0], Tensor):
                device = args[0].device
            if device is None or (device.type == "cuda") == holds(tensor):
                return _Base.to(tensor, dtype or tensor.dtype, copy=copy)
            return self.transfer(tensor, device, dtype or tensor.dtype, non_blocking)

        def tolist(tensor: Tensor) -> Any:
            if holds(tensor):
                self.sync("tolist")
            return _Base.tolist(tensor)

        return {
            "device": property(lambda tensor: CUDA if holds(tensor) else _Base.device.__get__(tensor)),
            "is_cuda": property(holds),
            "is_cpu": property(lambda tensor: not holds(tensor)),
            "to": to,
            "cpu": lambda tensor: to(tensor, CPU),
            "tolist": tolist,
            "record_stream": _nothing,
            "is_pinned": lambda tensor: _address(tensor) in self.host_memory.addresses,
            "pin_memory": lambda tensor: torch.empty_like(tensor, pin_memory=True).copy_(tensor),
        }

    def _cuda_patches(self) -> dict[str, Any]:
        owner = self

        class Event:
            step = -1
            __init__ = wait = _nothing

            def record(self, stream: object = None) -> None:
                self.step = owner.step

            def query(self) -> bool:
                return True

            def elapsed_time(self, end: Event) -> float:
                return 1.0

            def synchronize(self) -> None:
                if self.step == owner.step:
                    owner.sync("Event.synchronize")

        class Stream:
            __init__ = wait_stream = wait_event = _nothing

            def record_event(self, event: Event | None = None) -> Event:
                event = event or Event()
                event.record()
                return event

            def synchronize(self) -> None:
                owner.sync("Stream.synchronize")

        stream = Stream()
        return {
            "_lazy_init": _nothing,
            "Event": Event,
            "Stream": Stream,
            "current_stream": lambda device=None: stream,
            "default_stream": lambda device=None: stream,
            "stream": nullcontext,
            "device": nullcontext,
            "is_current_stream_capturing": lambda: False,
            "synchronize": lambda device=None: owner.sync("synchronize"),
        }


def _nothing(*_: object, **__: object) -> None:
    pass


def _address(tensor: Tensor) -> int:
    return tensor.data_ptr() or tensor.untyped_storage().data_ptr()  # an empty view has no address of its own
