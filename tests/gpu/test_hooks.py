"""Gradient hooks on the fake CUDA device, with collectives that behave like NCCL's."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from importlib.util import find_spec
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt.integrations._internal.ddp import block_routes, hook_state
from decent_opt.integrations.ddp_blocks import BlockSparseState, block_sparse_hook
from decent_opt.integrations.ddp_compressed import CompressedState, compressed_hook
from decent_opt.testing import RankPool, seeded
from tests.gpu import fake
from tests.gpu.fake import Cuda, Log, Mode, fake_cuda, fake_triton, module_to_cuda, to_cuda
from tests.helpers.combinations import quick

WORKERS = 3
HOOKS: dict[str, tuple[Callable[[nn.Module], Any], Callable[..., Any]]] = {
    "signs": (lambda model: CompressedState("sign", model=model), compressed_hook),
    "int8": (lambda model: CompressedState("int8", model=model), compressed_hook),
    "top k": (lambda model: CompressedState("topk:share=0.1", model=model), compressed_hook),
    "blocks": (lambda model: BlockSparseState(0.25, "error_feedback", model=model), block_sparse_hook),
}


class AsNCCL:
    """A collective whose future is done at once, and whose callback runs on a stream of its own.

    Attributes:
        unsaid: operations of callbacks on memory that was made on the training's stream, and of which nobody said with
            `record_stream` that another one uses it: it may be given away while they run.
    """

    def __init__(self) -> None:
        self.unsaid: list[str] = []
        self.lasting: set[int] = set()
        self._made: dict[int, object] = {}
        self._said: set[int] = set()
        self._in_callback = False

    def all_gather(self, out: Tensor, message: Tensor, group: object = None, async_op: bool = False) -> AsNCCL:
        """All workers send what this one sends."""
        out.view(WORKERS, -1).copy_(message.expand(WORKERS, -1))
        return self

    def get_future(self) -> AsNCCL:
        return self

    def wait(self) -> None:
        pass

    def then(self, callback: Callable[[Any], Tensor]) -> Tensor:
        self._in_callback = True
        gradient = callback(self)
        self._in_callback = False
        return gradient

    @contextmanager
    def watched(self) -> Iterator[None]:
        run = fake._run

        def watch(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
            result = run(func, args, kwargs)
            for tensor in torch.utils._pytree.tree_leaves((args, kwargs, result)):
                if isinstance(tensor, Cuda) and func._schema.name.removeprefix("aten::") not in fake.VIEWS:
                    self._see(str(func), tensor)
            return result

        said = mock.patch.object(Cuda, "record_stream", lambda tensor, stream: self._said.add(address(tensor)))
        with mock.patch.object(fake, "_run", watch), said:
            yield

    def _see(self, operation: str, tensor: Cuda) -> None:
        if not self._in_callback:
            self._made[address(tensor)] = tensor.inner  # kept, so that no address is used twice
        elif address(tensor) in self._made.keys() - self._said - self.lasting:
            self.unsaid.append(operation)


def address(tensor: Cuda) -> int:
    return tensor.inner.untyped_storage().data_ptr()


class Many:
    """A transport among workers that all say the same."""

    def __init__(self, group: object) -> None:
        self.rank, self.size = 0, WORKERS

    def gather(self, item: object) -> list[object]:
        return [item] * self.size

    def close(self) -> None:
        pass


class Bucket:
    """What DDP gives to a hook: all gradients in one buffer."""

    def __init__(self, parameters: list[Tensor], gradients: list[Tensor]) -> None:
        buffer = torch.cat(gradients)
        self.parameters, self.buffer = lambda: parameters, lambda: buffer
        self.index, self.is_last = lambda: 0, lambda: True


def gradients(
    rank: int, kind: str, device: str, layers: int, launches: bool = False
) -> tuple[list[Tensor], list[str], Log]:
    """The gradients of three steps; unsaid uses of memory; what the last step did.

    Args:
        launches: there is Triton, whose kernels are counted and not run.
    """
    with seeded(0):
        model = nn.Sequential(*[nn.Linear(16, 16) for _ in range(layers)])
    make, hook = HOOKS[kind]
    nccl, found = AsNCCL(), []
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(hook_state, "DistributedTransport", Many))
        for module in (block_routes, __import__(compressed_hook.__module__, fromlist=[""])):
            stack.enter_context(mock.patch.object(module, "all_gather", nccl.all_gather))
        if device == "cuda":
            stack.enter_context(fake_cuda())
            if launches:
                stack.enter_context(fake_triton(run=False))
            stack.enter_context(Mode())
            module_to_cuda(model)
        state, parameters = make(model), list(model.parameters())
        for step in range(3):
            generator = torch.Generator().manual_seed(step)
            grads = [torch.randn(p.numel(), generator=generator) for p in parameters]
            bucket = Bucket(parameters, [to_cuda(g) for g in grads] if device == "cuda" else grads)
            if device == "cuda":
                memories = [m for p in parameters for m in state.memory_of(p).values()]
                nccl.lasting |= {address(tensor) for tensor in (*memories, bucket.buffer())}
            log = Log.begin()
            with nccl.watched() if device == "cuda" else nullcontext():
                gradient = hook(state, bucket)
            found.append(gradient.inner if isinstance(gradient, Cuda) else gradient)
    return found, nccl.unsaid, log


@pytest.mark.parametrize("kind", quick(["blocks"], HOOKS))
def test_gradients_match_cpu_and_memory_is_not_freed_early(ranks: RankPool, kind: str) -> None:
    ((expected, _, _),) = ranks.run(gradients, 1, (kind, "cpu", 4))
    ((found, unsaid, log),) = ranks.run(gradients, 1, (kind, "cuda", 4))
    assert all(torch.allclose(x, same, atol=1e-6) for x, same in zip(found, expected, strict=True))
    assert unsaid == []
    assert not log.stops


@pytest.mark.skipif(find_spec("triton") is None, reason="there is none for this machine")
def test_signs_take_as_many_kernels_for_many_parameters_as_for_few(ranks: RankPool) -> None:
    logs = [ranks.run(gradients, 1, ("signs", "cuda", layers, True))[0][2] for layers in (2, 20)]
    assert logs[0].kernels == logs[1].kernels < 100
