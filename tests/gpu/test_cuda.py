"""On one real GPU: the values of the CPU, and a host that does not wait.

Two processes share the GPU. NCCL allows that from 2.30 on; tests of its own ways are skipped where it does not.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from decent_opt import Decentralized, LocalAdamW
from decent_opt.compression import Key, make_compressor, names
from decent_opt.integrations.ddp_blocks import BlockSparseState, block_sparse_hook
from decent_opt.integrations.ddp_compressed import CompressedState, compressed_hook
from decent_opt.testing import RankFailed, RankPool, run_ranks
from tests.gpu.backends import start
from tests.gpu.small_cuda import batch, net, no_waits

pytestmark = pytest.mark.gpu
WAYS = ["nccl", "no name", "cpu:gloo,cuda:nccl", "cuda:nccl,cpu:gloo", "a mesh", "gloo"]
OPTIONS: dict[str, dict[str, Any]] = {
    "unasked": {},
    "overlap": {"period": 2, "overlap_steps": 1},
    "dense": {"period": 2, "warmup_steps": 4, "outer_momentum": 0.5},
    "capturable": {"period": 2},
    "fused": {"period": 2},
    "LocalAdamW": {"period": 2, "warmup_steps": 4},
}


@pytest.fixture(scope="module")
def own_ranks() -> Iterator[RankPool]:
    """Yield a pool of ranks whose default process group each test reinitializes."""
    with RankPool(timeout=100) as pool:
        yield pool


def train(rank: int, device: str, kind: str, strict: bool = False) -> Tensor:
    """Parameters after 12 steps; with `strict`, an error where `step` makes the host wait for the device."""
    model = net(device)
    options = {"model": model, **OPTIONS[kind]}
    if kind == "LocalAdamW":
        optimizer: Decentralized = LocalAdamW(model.parameters(), lr=0.01, **options)
    else:
        flags = {kind: True} if device == "cuda" and kind in ("fused", "capturable") else {}
        optimizer = Decentralized(torch.optim.AdamW(model.parameters(), lr=0.01, **flags), **options)
    for step in range(12):
        optimizer.zero_grad()
        model(batch(rank, step, device)).square().mean().backward()
        # In the first rounds the workers compare what they hold.
        with no_waits() if strict and step >= 5 else nullcontext():
            optimizer.step()
    optimizer.consensus_()
    optimizer.close()
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]).cpu()


def alike(found: list[Tensor], expected: list[Tensor]) -> bool:
    # Adam divides by square roots of small numbers, which makes 1e-7 of float32 some 1e-5.
    return all(torch.allclose(x, same, atol=1e-4) for x, same in zip(found, expected, strict=True))


@pytest.mark.parametrize("kind", OPTIONS)
def test_virtual_ranks_match_cpu(kind: str) -> None:
    on_cpu, on_cuda = (run_ranks(train, 3, "loopback", (device, kind)) for device in ("cpu", "cuda"))
    assert alike(on_cuda, on_cpu)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("spec", names())
def test_compressors_match_cpu(spec: str, dtype: torch.dtype) -> None:
    x = torch.randn(300, 700, generator=torch.Generator().manual_seed(0)).to(dtype)
    compressor, key = make_compressor(spec), Key(3)
    said = [compressor.decompress(compressor.compress(y, key), y.shape, dtype, key).cpu() for y in (x, x.cuda())]
    # Sums on the GPU have another order; a value on the edge of two levels may then fall to the other side.
    off = (said[0] - said[1]).abs() > 1e-2 * x.abs().max()
    assert float(off.float().mean()) < 1e-3


def in_world(rank: int, way: str, store: str, kind: str, strict: bool) -> Tensor:
    _start(rank, way, store)
    return train(rank, "cuda", kind, strict)


def _start(rank: int, way: str, store: str) -> None:
    os.environ["NCCL_MULTI_RANK_GPU_ENABLE"] = "1"
    torch.cuda.set_device(0)
    start(rank, 2, way, store)


def on_one_gpu(pool: RankPool, function: Any, *args: Any) -> list[Any]:
    try:
        return pool.run(function, 2, args)
    except RankFailed as error:
        if "Duplicate GPU" in str(error):
            pytest.skip("this version of NCCL takes one rank per GPU")
        raise


@pytest.mark.parametrize("way", WAYS)
def test_every_backend_configuration(ranks: RankPool, own_ranks: RankPool, tmp_path: Path, way: str) -> None:
    found = on_one_gpu(own_ranks, in_world, way, str(tmp_path / "store"), "unasked", False)
    assert alike(found, ranks.run(train, 2, ("cpu", "unasked")))


@pytest.mark.parametrize("kind", ["unasked", "overlap"])
def test_no_host_sync_in_overlapped_rounds(own_ranks: RankPool, tmp_path: Path, kind: str) -> None:
    on_one_gpu(own_ranks, in_world, "gloo", str(tmp_path / "store"), kind, True)


def hooked(rank: int, device: str, kind: str, store: str) -> Tensor:
    """Gradients by way of a hook while the host runs ahead, takes memory and gives it back."""
    _start(rank, "nccl", store) if device == "cuda" else None
    ddp = DistributedDataParallel(net(device), bucket_cap_mb=0.01)
    if kind == "signs":
        ddp.register_comm_hook(CompressedState("sign", model=ddp), compressed_hook)
    else:
        ddp.register_comm_hook(BlockSparseState(0.25, "error_feedback", model=ddp), block_sparse_hook)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    for step in range(8):
        optimizer.zero_grad()
        if device == "cuda":
            torch.cuda._sleep(10_000_000)  # so that the host runs ahead of the device
        ddp(batch(rank, step, device)).square().mean().backward()
        taken = [torch.full((n,), torch.nan, device=device) for n in (1 << 10, 1 << 14, 1 << 18)]
        del taken
        optimizer.step()
    return torch.cat([p.detach().reshape(-1) for p in ddp.parameters()]).cpu()


@pytest.mark.parametrize("kind", ["signs", "blocks"])
def test_gradient_hooks_over_nccl(ranks: RankPool, own_ranks: RankPool, tmp_path: Path, kind: str) -> None:
    found = on_one_gpu(own_ranks, hooked, "cuda", kind, str(tmp_path / "store"))
    assert alike(found, ranks.run(hooked, 2, ("cpu", kind, "")))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("processes", [1, 2])
def test_doctor_passes_alone_and_under_torchrun(processes: int) -> None:
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"] if processes == 2 else []
    command = [sys.executable, *torchrun, "-m", "decent_opt.cli", "doctor", "--gpu"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=500, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("ok     training: ") == 2
    assert ("2 ranks on 1 host" if processes == 2 else "2 virtual workers") in done.stdout
