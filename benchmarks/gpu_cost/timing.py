"""The simulated GPU on which the host's CPU time is measured.

Intercepting an operation of torch takes several times as long as the package's own code, and subtracting that time
proved unreliable. This device therefore lets torch run its CPU kernels, and is given a model whose tensors are so small
that they take about as long as a launch. Every tensor counts as the device's, unless it was created for the host.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import torch
from torch import Tensor

from benchmarks.gpu_cost.device import CPU, Device, Patches

_ALLOCATORS = (torch.empty, torch.empty_like)
_FACTORIES = ("zeros", "ones", "full", "arange", "rand", "randn", "zeros_like", "ones_like", "full_like")


class TimingDevice(Device):
    """Counts only Triton's launches, which show that the small model takes the same path as the large one."""

    def is_own_address(self, address: int) -> bool:
        return address not in self.host_memory.addresses

    def transfer(self, tensor: Tensor, device: torch.device, dtype: torch.dtype, non_blocking: bool) -> Tensor:
        copy = tensor.clone().to(dtype)
        return copy if device.type == "cuda" else self._on_host(copy)

    def launch_triton(self, kernel: Any, grid: Any, *args: Any, **kwargs: Any) -> None:
        self.work.triton_launches[f"triton {kernel.fn.__name__}"] += 1

    def launch(self, name: str) -> None:
        pass

    def sync(self, name: str) -> None:
        pass

    def patches(self) -> Patches:
        factories = {name: partial(self._create, getattr(torch, name)) for name in _FACTORIES}
        factories |= {factory.__name__: partial(self._create, factory) for factory in _ALLOCATORS}
        return [*super().patches(), (torch, factories), (Tensor, {"new_empty": Tensor.new_zeros})]

    def _create(self, factory: Any, *args: Any, device: Any = None, pin_memory: bool = False, **kwargs: Any) -> Tensor:
        if device is None:
            device = args[0].device if args and isinstance(args[0], Tensor) else CPU
        kind = torch.device(device).type
        if kind == "meta":
            return factory(*args, device=device, **kwargs)
        tensor = factory(*args, **kwargs)
        if factory in _ALLOCATORS:  # skipped kernels must leave zeros, since other values could look like an overflow
            tensor.zero_()
        return self._on_host(tensor) if kind == "cpu" and type(tensor) is Tensor else tensor

    def _on_host(self, tensor: Tensor) -> Tensor:
        began = time.thread_time()
        copy = self.host_memory.zeros(tensor.shape, tensor.stride(), tensor.dtype).copy_(tensor)
        self.work.simulation_seconds += time.thread_time() - began
        return copy
