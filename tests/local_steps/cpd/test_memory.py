"""Traffic and memory of CPD-SGDM with models of 25 million parameters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import pytest
import torch
from torch import Tensor

from decent_opt import Decentralized
from decent_opt.communication import Traffic
from decent_opt.compression import Layout, make_compressor
from decent_opt.local_steps.cpd.bucket import Mixable, cut
from decent_opt.local_steps.cpd.gossip import CompressedGossip
from decent_opt.testing import RankPool
from decent_opt.topology import make_topology
from tests.helpers.combinations import each_once
from tests.helpers.memory import peak_mb, return_freed_memory

BUCKET_MB = 25  # the default
ROWS, WIDTH, MATRICES = 1250, 1000, 20  # 25M parameters, 100 MB


class Echo:
    """A transport whose peers are not there: each sends what this worker sends, into the buffer that waits for it."""

    rank = 0

    def __init__(self, size: int) -> None:
        self.size = size

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> Echo:
        for peer, buffer in receives.items():
            buffer.copy_(sends[peer])
            buffer[:40].view(torch.int64)[3] = peer  # the sender in the header
        return self

    def wait(self) -> Traffic:
        return Traffic()

    def average_(self, tensors: Sequence[Tensor]) -> int:
        return 0

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None: ...

    def gather(self, item: object) -> list[object]:
        return [item] * self.size

    def close(self) -> None: ...


def growth_mb(rank: int, topology: str, size: int, spec: str) -> float:
    """By how much wrapping SGD with momentum, and three rounds, raise this process's peak of resident memory."""

    def three_rounds(base: torch.optim.Optimizer) -> None:  # the third would show what grows from round to round
        how = {"algorithm": "cpd-paper", "compressor": spec, "topology": topology, "period": 1, "bucket_mb": BUCKET_MB}
        optimizer = Decentralized(base, transport=Echo(size), **how)
        for _ in range(3):
            optimizer.step()

    return_freed_memory()
    three_rounds(stepped(1, 8))  # what the first round of a process loads is not the model's
    base = stepped(MATRICES, WIDTH)
    before = peak_mb()
    three_rounds(base)
    return peak_mb() - before


def stepped(matrices: int, width: int) -> torch.optim.Optimizer:
    """SGD that has its momentum."""
    parameters = [torch.nn.Parameter(torch.ones(ROWS, width)) for _ in range(matrices)]
    for parameter in parameters:
        parameter.grad = torch.full_like(parameter, 0.1)
    base = torch.optim.SGD(parameters, lr=0.1, momentum=0.9)
    base.step()
    return base


@pytest.mark.parametrize(("spec", "graph"), each_once(["sign", "bf16"], [("ring", 2), ("complete", 7)]))
def test_a_run_holds_two_copies_the_messages_and_two_buckets(spec: str, graph: tuple[str, int]) -> None:
    topology, degree = graph
    with RankPool(timeout=100) as pool:  # a fresh process: a peak is for a process's whole life
        (growth,) = pool.run(growth_mb, 1, (topology, 8, spec))
    layout = Layout.of((ROWS * MATRICES, WIDTH))
    model, encoded = 4e-6 * layout.numel, make_compressor(spec).nbytes(layout, torch.float32) / 1e6
    # One bucket is room for what is being encoded or decoded; the other is left for what libraries take.
    assert growth <= 2 * model + (degree + 1) * encoded + 2 * BUCKET_MB


def transformer() -> list[tuple[int, ...]]:
    """Shapes of a GPT-2 of 25M parameters: 8 blocks of width 432, a vocabulary of 16384, 256 positions."""
    width, shapes = 432, [(16384, 432), (256, 432)]
    block = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
    vectors = [(3 * width,), (width,), (4 * width,), (width,), *[(width,)] * 4]
    return [*shapes, *(block + vectors) * 8]


# Of a vector of n floats, headers included: a bit each; 1 % of the values with 2 bytes for their places; 1/8 without.
MAX_BYTES_PER_ELEMENT = {
    "sign": 1.02 / 8,
    "topk": 0.01 * 6 * 1.05,
    "topk-global": 0.01 * 6 * 1.05,
    "random-blocks": 0.51,
    "randk": 0.501,
    "argmax": 0.21 / 8,
}


@pytest.mark.parametrize("spec", MAX_BYTES_PER_ELEMENT)
def test_message_bytes_for_transformer(spec: str) -> None:
    # `empty` takes no memory before it is written to, and here it never is.
    state = [Mixable(*(torch.empty(shape) for _ in range(3)), make_compressor(spec)) for shape in transformer()]
    gossip = CompressedGossip(Echo(2), make_topology("ring", 2))
    parts = cut(state, BUCKET_MB * 10**6)
    numel = sum(part.bucket.numel for part in parts)
    assert 25e6 < numel < 26e6
    messages = [gossip._codec.buffers(part, 1)[0] for part in parts]
    assert sum(message.nbytes for message in messages) <= MAX_BYTES_PER_ELEMENT[spec] * numel
