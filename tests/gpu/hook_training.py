"""Steps of the DDP hooks that decode in a future's callback, for one of several workers that all send the same."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt.integrations import ddp_compressed
from decent_opt.integrations._internal.ddp import block_routes, hook_state
from decent_opt.integrations.ddp_blocks import BlockSparseState, block_sparse_hook
from decent_opt.integrations.ddp_compressed import CompressedState, compressed_hook
from tests.gpu.fake import Log, inner, module_to_cuda, to_cuda
from tests.gpu.streams import Future, Stream, current_stream, on_stream

WORKERS = 3
HOOKS: dict[str, tuple[Callable[[nn.Module], Any], Callable[..., Any]]] = {
    "signs": (lambda model: CompressedState("sign", model=model), compressed_hook),
    "int8": (lambda model: CompressedState("int8", model=model), compressed_hook),
    "top k": (lambda model: CompressedState("topk:share=0.1", model=model), compressed_hook),
    "blocks": (lambda model: BlockSparseState(0.25, "error_feedback", model=model), block_sparse_hook),
    "server": (lambda model: BlockSparseState(0.25, aggregation="server", model=model), block_sparse_hook),
}


def bucket_of(parameters: list[Tensor], buffer: Tensor, index: int, count: int) -> Any:
    """Return what DDP gives to a hook."""
    return SimpleNamespace(
        parameters=lambda: parameters, buffer=lambda: buffer, index=lambda: index, is_last=lambda: index == count - 1
    )


def gradients(kind: str, device: str, layers: int, dtype: torch.dtype = torch.float32) -> tuple[list[Tensor], Log]:
    """Return the gradients of two buckets in three steps, and the log of the last hook. CUDA needs `checked()`."""
    model = nn.Sequential(*[nn.Linear(16, 16, dtype=dtype) for _ in range(layers)])
    if device == "cuda":
        module_to_cuda(model)
    make, hook = HOOKS[kind]
    generator = torch.Generator().manual_seed(0)
    found = []
    with _equal_workers():
        state = make(model)
        for _ in range(3):
            futures = []
            for index in range(2):
                parameters = list(model[index::2].parameters())
                buffer = torch.randn(sum(map(Tensor.numel, parameters)), generator=generator).to(dtype)
                bucket = bucket_of(parameters, to_cuda(buffer) if device == "cuda" else buffer, index, 2)
                log = Log.begin()
                futures.append(hook(state, bucket))
            Log.begin()
            found += [inner(future.wait().clone()) for future in futures]
    return found, log


@contextmanager
def _equal_workers() -> Iterator[None]:
    transport = SimpleNamespace(rank=0, size=WORKERS, gather=lambda item: [item] * WORKERS, close=lambda: None)

    def all_gather(out: Tensor, message: Tensor, **_: object) -> Any:
        return _collective(message, list(out.view(WORKERS, -1)))

    with (
        mock.patch.object(hook_state, "DistributedTransport", return_value=transport),
        mock.patch.object(ddp_compressed, "all_gather", all_gather),
        mock.patch.multiple(block_routes, all_gather=all_gather, new_group=mock.DEFAULT, time_limit=mock.DEFAULT),
        mock.patch.object(dist, "is_initialized", return_value=True),
        mock.patch.object(dist, "gather", lambda message, rows, **_: _collective(message, rows)),
        mock.patch.object(dist, "broadcast", lambda tensor, **_: _collective(tensor, [tensor])),
    ):
        yield


def _collective(source: Tensor, targets: list[Tensor]) -> Any:
    """Copy a tensor like an asynchronous collective of NCCL: on another stream, with a future that is done at once."""
    future: Future[list[Tensor]] = Future(devices=[source.device] if source.is_cuda else [])
    stream = Stream()
    stream.wait_stream(current_stream())
    with on_stream(stream):
        for target in targets:
            target.copy_(source)
        future.set_result(targets)
    if source.is_cuda:
        source.record_stream(stream)
    return SimpleNamespace(get_future=lambda: future)
