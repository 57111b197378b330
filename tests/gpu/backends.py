"""Initialize the default process group with different backends, including a stand-in for NCCL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh

from tests.gpu.fake import Cuda

CUDA = torch.device("cuda", 0)


def start(rank: int, size: int, way: str, store: str) -> None:
    """End the world that there is, and start another one."""
    dist.destroy_process_group()
    options: dict[str, Any] = {"store": dist.FileStore(store, size), "rank": rank, "world_size": size}
    if way in ("no name", "a mesh"):
        dist.init_process_group(**options)
    else:
        dist.init_process_group(way, **options)
    if way == "a mesh":
        init_device_mesh("cuda", (size,))


@contextmanager
def accelerator() -> Iterator[None]:
    """What torch sees where there is a GPU."""
    if "FAR" not in dist.Backend._plugins:
        dist.Backend.register_backend("far", dist.ProcessGroupGloo, devices=["cuda"])
    with (
        mock.patch.object(torch._C, "_get_accelerator", return_value=torch.device("cuda")),
        mock.patch.object(torch.cuda, "set_device"),
        mock.patch.dict(dist.Backend.default_device_backend_map, {"cuda": "far"}),
        collective("all_reduce"),
        collective("broadcast"),
    ):
        yield


def collective(name: str) -> Any:
    """One of torch's, for the accelerator's memory as well."""
    real = getattr(dist, name)

    def call(tensor: Tensor, *args: Any, group: dist.ProcessGroup, group_src: int = 0) -> None:
        if isinstance(tensor, Cuda):
            backend = group._get_backend(CUDA)
            reduces = name == "all_reduce"
            (backend.allreduce([tensor.inner]) if reduces else backend.broadcast(tensor.inner, group_src)).wait()
        else:
            real(tensor, *args, group=group, **({"group_src": group_src} if name == "broadcast" else {}))

    return mock.patch.object(dist, name, call)
