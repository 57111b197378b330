"""Make `torch.cuda` work. Its Python code stays, and the functions of `torch._C` that call CUDA are replaced."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch

from emulated_gpu.build import native

_CUDA = 1  # c10::DeviceType
_OUT_OF_MEMORY = 2  # cudaErrorMemoryAllocation
_registered: dict[int, int] = {}  # sizes by address
_operators = torch.library.Library("aten", "IMPL")
_resize = torch.UntypedStorage.resize_
_gloo_allreduce = torch.distributed.ProcessGroupGloo.allreduce

properties = SimpleNamespace(name="Emulated GPU", major=9, minor=0, multi_processor_count=132, is_integrated=0)


class Stream(torch.Stream):
    def __new__(cls, device: Any = None, priority: int = 0, **ids: int) -> Stream:
        if ids:
            return super().__new__(cls, **ids)
        return super().__new__(cls, torch.device("cuda", _index_of(device)), priority=priority)

    def __init__(self, *_: object, **__: object) -> None:
        pass

    @property
    def priority(self) -> int:
        return native().priority(self)

    @property
    def cuda_stream(self) -> int:
        return self.stream_id

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event


class Event(torch.Event):
    def __new__(cls, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False) -> Event:
        event = super().__new__(cls, "cuda", enable_timing=enable_timing)
        event.blocking = blocking
        event.is_timed = enable_timing
        return event

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def elapsed_time(self, end: Event) -> float:
        """Time is not modeled, so every span takes one millisecond."""
        if not (self.is_timed and end.is_timed):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        if not (self.query() and end.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return 1.0


def install() -> None:
    module = native()
    functions: dict[str, Callable[..., Any]] = {
        "_cuda_getDeviceCount": module.device_count,
        "_cuda_getDevice": module.current_device,
        "_cuda_setDevice": module.set_device,
        "_cuda_getCurrentStream": lambda index: (torch.accelerator.current_stream(index).stream_id, index, _CUDA),
        "_cuda_getCurrentRawStream": lambda index: torch.accelerator.current_stream(index).stream_id,
        "_cuda_getDefaultStream": lambda index: (0, index, _CUDA),
        "_cuda_setStream": lambda **ids: torch.accelerator.set_stream(torch.Stream(**ids)),
        "_cuda_synchronize": lambda: torch.accelerator.synchronize(),
        "_cuda_get_sync_debug_mode": module.sync_debug_mode,
        "_cuda_set_sync_debug_mode": module.set_sync_debug_mode,
        "_cuda_sleep": lambda cycles: module.launch("sleep", [], []),
        "_cuda_memoryStats": torch._C._accelerator_getDeviceStats,
        "_cuda_resetPeakMemoryStats": torch._C._accelerator_resetPeakStats,
        "_cuda_resetAccumulatedMemoryStats": torch._C._accelerator_resetAccumulatedStats,
        "_cuda_getArchFlags": lambda: "sm_90",
        "_cuda_canDeviceAccessPeer": lambda device, peer: True,
        "_cuda_emptyCache": _do_nothing,
        "_cuda_clearCublasWorkspaces": _do_nothing,
        "_cuda_ipc_collect": _do_nothing,
        "_host_emptyCache": module.empty_host_cache,
        "_accelerator_emptyHostCache": module.empty_host_cache,
        "_nccl_version": lambda: 2 << 32 | 29 << 16 | 7,
        "_nccl_version_suffix": lambda: b"",
    }
    vars(torch._C).update(functions)
    properties.total_memory = module.device_bytes()
    vars(torch.cuda).update(
        _initialized=True,
        _exchange_device=_exchange_device,
        _maybe_exchange_device=_exchange_device,
        _get_device_properties=lambda index: properties,
        _cudart=SimpleNamespace(
            cudaMemGetInfo=torch._C._accelerator_getMemoryInfo,
            cudaHostRegister=_register,
            cudaHostUnregister=_unregister,
        ),
        default_generators=tuple(map(module.default_generator, range(module.MAX_DEVICES))),
        device_count=lambda: module.device_count(),  # torch's would ask NVIDIA's driver, and cache the answer.
        Stream=Stream,
        Event=Event,
    )
    vars(torch.cuda.streams).update(Stream=Stream, Event=Event)
    torch.cuda.random.device_count = torch.cuda.device_count
    torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False
    torch.cuda.nvtx._nvtx = SimpleNamespace(rangePushA=_do_nothing, rangePop=_do_nothing, markA=_do_nothing)
    torch.UntypedStorage.__new__ = _new_storage
    torch.UntypedStorage.resize_ = _resize_storage
    for name in ("mm", "addmm", "bmm", "baddbmm"):
        for overload in ("dtype", "dtype_out"):
            _operators.impl(f"{name}.{overload}", partial(_product_in_dtype, getattr(torch, name)), "CUDA")
    torch.distributed.ProcessGroupGloo.allreduce = _staged_allreduce


def _index_of(device: Any) -> int:
    return torch.cuda._get_device_index(device, optional=True)


def _exchange_device(index: int) -> int:
    if index < 0:
        return -1
    before = native().current_device()
    native().set_device(index)
    return before


def _register(address: int, size: int, flags: int) -> int:
    """Count memory against the limit of pinned memory. Its copies still behave like those of pageable memory."""
    if not native().pin(size):
        native().set_last_error(_OUT_OF_MEMORY)
        return _OUT_OF_MEMORY
    _registered[address] = size
    return 0


def _unregister(address: int) -> int:
    native().unpin(_registered.pop(address))
    return 0


def _new_storage(cls: type, *arguments: Any, **options: Any) -> torch.UntypedStorage:
    if torch.device(options.get("device") or "cpu").type != "cuda":
        return torch._C.StorageBase.__new__(cls, *arguments, **options)
    return torch.empty(arguments or 0, dtype=torch.uint8, device=options["device"]).untyped_storage()


def _resize_storage(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
    if not storage.is_cuda:
        return _resize(storage, size)
    native().resize_storage(storage, size)
    return storage


def _staged_allreduce(gloo: Any, tensors: Any, *arguments: Any, **options: Any) -> torch.distributed.Work:
    """Stage CUDA tensors in host memory. A bare gloo backend bypasses the operator that `src/backends.h` replaces."""
    tensor = tensors if isinstance(tensors, torch.Tensor) else tensors[0]
    if not tensor.is_cuda:
        return _gloo_allreduce(gloo, tensors, *arguments, **options)
    staged = tensor.cpu()
    work = _gloo_allreduce(gloo, [staged], *arguments, **options)
    work.wait()
    tensor.copy_(staged, non_blocking=True)
    return work


def _product_in_dtype(product: Callable[..., torch.Tensor], *arguments: Any, **options: Any) -> torch.Tensor:
    """Multiply matrices with `out_dtype`, for which the CPU has no kernel."""
    *tensors, dtype = arguments
    return product(*(tensor.to(dtype) for tensor in tensors), **options)


def _do_nothing(*_: object) -> None:
    pass
