"""A correction that is decoded on the fly is bit-identical to a stored one, which a resumed run uses."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from torch import Tensor

from decent_opt.algorithms.onebit.first_moment import _pull_in_torch_
from decent_opt.algorithms.onebit.sgd_momentum import _follow_in_torch_
from decent_opt.buckets.bucket import Bucket
from decent_opt.buckets.fused_ops import CpuSignOps
from decent_opt.buckets.message import HEADER_BYTES
from decent_opt.compression import Key, Layout, Sign
from decent_opt.native import build, cpu
from decent_opt.native.cpu import Drift, Moments
from tests.helpers.portable_kernels import portable_library

pytestmark = pytest.mark.skipif(not cpu.available(), reason="no compiled code on this machine")

# Rows that are no multiple of a register, more than a segment, and small tensors that share a chunk.
RUNS = [(3 * 50_021, 50_021), (70 * 129, 129), (5000, 1), (3, 1), (17, 1)]
LENGTHS = [numel for numel, _ in RUNS]


@pytest.fixture(scope="module", params=["this processor's", "any processor's"], autouse=True)
def instructions(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        library = portable_library() if request.param == "any processor's" else build.load()
        patch.setattr(cpu, "library", lambda: library)
        yield


def pieces(seed: int) -> list[Tensor]:
    return list(torch.randn(sum(LENGTHS), generator=torch.Generator().manual_seed(seed)).split(LENGTHS))


def start(kind: str) -> tuple[list[Tensor], list[Moments | Drift | None]]:
    """x, with zeros in a few blocks, and what its pieces have; one has nothing."""
    x = pieces(0)
    x[0][3000:9000:7] = 0
    found = {
        "adam": [Moments(m, v.square(), 2.0, 1.5, None, 0.3, 0.8) for m, v in zip(pieces(1), pieces(2), strict=True)],
        "drift": [Drift(u, 0.9, 0.5, 0.2) for u in pieces(1)],
    }[kind]
    return x, [None if place == 2 else one for place, one in enumerate(found)]


def flat(x: list[Tensor], moments: list[Moments | Drift | None]) -> Tensor:
    return torch.cat([*x, *(one[0] for one in moments if one is not None)])


@pytest.mark.parametrize("kind", [pytest.param("adam", marks=pytest.mark.long), "drift"])
@pytest.mark.parametrize("terms", [0, 2, 3, 5])  # a table holds the sums of 2 or 3
def test_fused_decoding_is_bit_identical_to_stored_correction(kind: str, terms: int) -> None:
    sign, layout, copies = Sign(chunk=256), Layout.join(RUNS), pieces(3)
    passes, weights = CpuSignOps(sign, layout), [0.7, -1.0, 0.31, 0.2, -0.1][:terms]
    messages = [torch.zeros(HEADER_BYTES + sign.nbytes(layout, torch.float32), dtype=torch.uint8) for _ in weights]
    for seed, message in enumerate(messages, 4):
        passes.encode(pieces(seed), [], 0.0, [], message, Key(), update_copies=False)
    z = [torch.zeros(length) for length in LENGTHS]
    passes.accumulate(z, messages, weights)

    (x, moments), stored, in_torch = (start(kind) for _ in range(3))
    assert passes.mix_messages(x, messages, weights, copies, moments)
    for its_x, _ in (stored, in_torch):
        passes.mix(its_x, z, 1.0, copies, self_weight=0.0)
    cpu.pull_moments_(stored[1], z, stored[0])
    bucket = Bucket(torch.float32, torch.device("cpu"), in_torch[0], numel=sum(LENGTHS))
    (_pull_in_torch_ if kind == "adam" else _follow_in_torch_)(in_torch[1], z, bucket)

    assert torch.equal(flat(x, moments), flat(*stored))
    assert torch.allclose(flat(x, moments), flat(*in_torch), atol=1e-5)  # torch rounds each product
    before, after = (int((one[0] == 0).sum()) for one in (start(kind)[0], x))
    assert 0 < after < before if terms else after == before  # some zeros stay, others hear enough to move
