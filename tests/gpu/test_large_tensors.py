"""Triton compiles another variant of a kernel for lengths above 2 GiB, which no self-test reaches.

The emulated GPU runs the kernel's stand-in here, because Triton's interpreter is too slow for this size.
"""

from __future__ import annotations

import pytest
import torch

from decent_opt.compression import lossless, lossless_reference
from decent_opt.native import lossless_gpu


@pytest.mark.gpu
@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_checksum_above_2_gib_matches_the_reference() -> None:
    numel = 2**29 + lossless_reference.BLOCK_BYTES + 1  # Whole blocks and a partial word lie beyond 2 GiB.
    weights = torch.rand(numel, generator=torch.Generator().manual_seed(0))
    expected = lossless_reference.checksum(weights.view(torch.uint8))  # on the CPU, in pieces
    weights = weights.cuda()
    assert lossless._implementation(weights.device) is lossless_gpu
    assert int(lossless.checksum(weights)) == int(expected)
    del weights
    torch.cuda.empty_cache()  # The ranks of later tests share this GPU.
