"""The C kernel that adds the consensus term matches torch, with any instruction set."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from torch import Tensor

from decent_opt.compression import Layout, Sign
from decent_opt.local_steps.cpd.fused_ops import CpuSignOps, mix_but_zeros_
from decent_opt.native import build, cpu
from decent_opt.replica.bucket import Bucket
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


def test_mixing_matches_torch_and_keeps_shared_zeros() -> None:
    x, z, copies = pieces(0), pieces(1), pieces(2)
    x[0][3000:9000:7] = 0
    zeros = int((x[0] == 0).sum())
    in_torch = [piece.clone() for piece in x]
    CpuSignOps(Sign(), Layout.join(RUNS)).mix(x, z, 0.7, copies, self_weight=0.5)
    bucket = Bucket(torch.float32, torch.device("cpu"), in_torch, numel=sum(LENGTHS))
    mix_but_zeros_(bucket, torch.empty(bucket.numel), copies, z, 0.7, self_weight=0.5)

    assert torch.allclose(torch.cat(x), torch.cat(in_torch), atol=1e-5)  # torch rounds each product
    assert 0 < int((x[0] == 0).sum()) < zeros  # some zeros stay, others hear enough to move
