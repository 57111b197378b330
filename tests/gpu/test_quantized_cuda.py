"""The quantized all-reduce on one real GPU, which its ranks share. `test_hadamard_triton.py` checks the kernels."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from decent_opt import QuantizedState, quantized_hook
from decent_opt.compression import hadamard
from decent_opt.native import hadamard_gpu
from decent_opt.testing import RankFailed, RankPool
from tests.gpu.backends import start
from tests.gpu.small_cuda import batch, net, no_waits

pytestmark = pytest.mark.gpu


@pytest.fixture(scope="module")
def own_ranks() -> Iterator[RankPool]:
    """Yield a pool of ranks whose default process group each test reinitializes."""
    with RankPool(timeout=200) as pool:
        yield pool


@pytest.mark.parametrize("dtype", hadamard_gpu.DTYPES, ids=str)
@pytest.mark.parametrize("bits", hadamard.BITS)
def test_the_kernels_pass_their_self_test(bits: int, dtype: torch.dtype) -> None:
    assert hadamard._uses_triton(torch.empty(1, dtype=dtype, device="cuda"), bits)


def gradients(rank: int, size: int, host_size: int, backend: str | None, store: str) -> Tensor:
    """Return the averaged gradients of six steps, in which the host runs ahead of the GPU and reuses memory."""
    device = "cpu" if backend is None else "cuda"
    if backend is not None:
        os.environ["NCCL_MULTI_RANK_GPU_ENABLE"] = "1"
        os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"
        torch.cuda.set_device(0)
        start(rank, size, backend, store)
    ddp = DistributedDataParallel(net(device), bucket_cap_mb=0.01)
    state = QuantizedState(host_size=host_size)
    ddp.register_comm_hook(state, quantized_hook)
    results = []
    for step, inputs in enumerate([batch(rank, step, device) for step in range(6)]):
        ddp.zero_grad()
        loss = ddp(inputs).square().mean()
        if backend is not None:
            torch.cuda._sleep(10_000_000)
        # The self-test blocks in the first step, and DDP rebuilds its buckets in the second.
        with no_waits() if backend == "nccl" and step >= 2 else nullcontext():
            loss.backward()
        overwritten = [torch.full((n,), torch.nan, device=device) for n in (1 << 10, 1 << 14, 1 << 18)]
        del overwritten
        results.append(torch.cat([parameter.grad.flatten() for parameter in ddp.parameters()]))
    averaged = torch.stack(results).cpu()
    state.close()
    return averaged


@pytest.mark.parametrize("backend", ["nccl", "gloo"])
@pytest.mark.parametrize(("size", "host_size"), [(2, 1), (3, 1), (4, 2)])
def test_the_hook_gives_all_ranks_the_same_gradients(
    ranks: RankPool, own_ranks: RankPool, tmp_path: Path, backend: str, size: int, host_size: int
) -> None:
    try:
        results = own_ranks.run(gradients, size, (size, host_size, backend, str(tmp_path / "store")))
    except RankFailed as error:
        if "Duplicate GPU" in str(error):
            pytest.skip("this version of NCCL takes one rank per GPU")
        raise
    assert all(torch.equal(result, results[0]) for result in results)
    expected = ranks.run(gradients, size, (size, host_size, None, ""))[0]
    # The GPU rounds the gradients differently, which changes the seeds, so both carry their own quantization error.
    assert ((results[0] - expected).norm(dim=1) < 0.3 * expected.norm(dim=1)).all()
