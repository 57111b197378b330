"""Python stand-ins for the compiled operators that DeepSpeed's NVMe offloading, partial offloading and ZenFlow need."""

from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch

_locked = {}  # the tensors that count as pinned, by address


class FileHandle:
    """An asynchronous I/O handle whose reads arrive only in `wait`. Until then their buffers hold NaN."""

    def __init__(self, **_):
        self.reads = []
        self.writes = 0

    def async_pwrite(self, buffer, path, offset):
        Path(path).write_bytes(buffer.detach().view(torch.uint8).numpy().tobytes())
        self.writes += 1
        return 0

    def async_pread(self, buffer, path, offset):
        self.reads.append((buffer.detach().fill_(torch.nan), path))
        return 0

    def wait(self):
        for buffer, path in self.reads:
            with open(path, "rb") as file:
                file.readinto(buffer.view(torch.uint8).numpy())
        count = len(self.reads) + self.writes
        self.reads = []
        self.writes = 0
        return count

    def new_cpu_locked_tensor(self, numel, like):
        tensor = torch.zeros(numel, dtype=like.dtype)
        _locked[tensor.data_ptr()] = tensor
        return tensor

    def free_cpu_locked_tensor(self, tensor):
        _locked.pop(tensor.data_ptr(), None)

    def is_pinned(self, tensor):
        return tensor.untyped_storage().data_ptr() in _locked


class HostAdam(torch.optim.AdamW):
    adam_w_mode = True

    def grad_scale_supported(self):
        return False


class ZenFlowAdam(HostAdam):
    def __init__(self, parameters, lr, **_):
        super().__init__(parameters, lr)

    def step(self, step_id=None):
        super().step()


@contextmanager
def without_compiled_operators():
    from deepspeed.ops.op_builder import AsyncIOBuilder

    with (
        mock.patch.object(AsyncIOBuilder, "load", return_value=SimpleNamespace(aio_handle=FileHandle)),
        mock.patch("deepspeed.runtime.zero.stage3.DeepSpeedCPUAdam", HostAdam),
    ):
        yield
