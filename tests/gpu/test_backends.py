"""Messages from an emulated accelerator are staged in host memory with any backend.

`far` stands in for NCCL: it only supports accelerator tensors.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt import Decentralized, PeerLost
from decent_opt.sparsification import BlockMean
from decent_opt.testing import RankFailed, RankPool, run_ranks
from tests.gpu.backends import accelerator, start
from tests.gpu.fake import Cuda, Mode, fake_cuda, to_cuda
from tests.gpu.fake_training import STEPS, train
from tests.helpers.combinations import quick
from tests.integrations.ddp.small_ddp import wait_for

WAYS = ["far", "no name", "cpu:gloo,cuda:far", "cuda:far,cpu:gloo", "a mesh", "gloo"]


@pytest.fixture(scope="module")
def own_ranks() -> Iterator[RankPool]:
    """Yield a pool of ranks whose default process group each test reinitializes."""
    with RankPool(timeout=60, patience=5) as pool:
        yield pool


def in_world(rank: int, size: int, way: str, store: str, options: dict[str, Any]) -> Tensor:
    with accelerator():
        start(rank, size, way, store)
        with fake_cuda():
            return train(rank, "cuda", options)[0]


@pytest.mark.long
@pytest.mark.parametrize("way", quick(["far", "a mesh"], WAYS))
def test_every_backend_matches_cpu(ranks: RankPool, own_ranks: RankPool, tmp_path: Path, way: str) -> None:
    options = {"warmup_steps": 2, "bucket_mb": 1}
    expected = ranks.run(train, 3, ("cpu", options))
    found = own_ranks.run(in_world, 3, (3, way, str(tmp_path / "store"), options))
    for x, (same, rounds) in zip(found, expected, strict=True):
        assert sum(done for done, *_ in rounds) >= 3
        assert torch.allclose(x, same, atol=1e-6)


class Gloo(dist.ProcessGroupGloo):
    """The survivors' group: gloo carries the accelerator's memory as well, where torch is built for one."""

    def allreduce(self, tensors: list[Tensor], *args: Any) -> dist.Work:
        return super().allreduce([t.inner if isinstance(t, Cuda) else t for t in tensors], *args)


def lose(rank: int, folder: str, on_peer_loss: str, at: int) -> None:
    """Rank 1 of 3 dies at this step; the others write down whom they miss, or what they end with."""

    def step(optimizer: Decentralized) -> None:
        steps.append(1)
        if rank == 1 and len(steps) == at:
            for survivor in (0, 2):  # Their step completes the previous round, which still needs this rank.
                wait_for(Path(folder, f"{survivor}-{at}"))
            os.kill(os.getpid(), signal.SIGKILL)
        original_step(optimizer)
        Path(folder, f"{rank}-{len(steps)}").touch()

    original_step = Decentralized.step
    steps: list[int] = []
    with accelerator():
        start(rank, 3, "far", f"{folder}/store")
        with (
            fake_cuda(),
            mock.patch.object(dist, "ProcessGroupGloo", Gloo),
            mock.patch.object(Decentralized, "step", step),
        ):
            try:
                x, rounds = train(rank, "cuda", {"timeout": 5, "on_peer_loss": on_peer_loss})
                groups = len(dist.distributed_c10d._world.pg_names)
                said = f"{sum(done for done, *_ in rounds)} rounds, finite: {bool(x.isfinite().all())}, {groups} group"
            except PeerLost as error:
                said = f"lost rank {error.rank}"
    Path(folder, f"{rank}.txt").write_text(said)


@pytest.mark.parametrize(
    ("on_peer_loss", "at", "said"),
    [
        pytest.param("raise", 4, "lost rank 1", marks=pytest.mark.long),
        pytest.param(
            "continue", 4, f"{STEPS - 1} rounds, finite: True, 1 group", marks=pytest.mark.long
        ),  # an exact average instead
        ("continue", STEPS, f"{STEPS} rounds, finite: True, 1 group"),
    ],
)
def test_killed_worker_is_reported_or_dropped(tmp_path: Path, on_peer_loss: str, at: int, said: str) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(lose, 3, args=(str(tmp_path), on_peer_loss, at), timeout=40, patience=25)
    assert list(error.value.reports) == [1], error.value
    assert {rank: Path(tmp_path, f"{rank}.txt").read_text() for rank in (0, 2)} == {0: said, 2: said}


def blocks(rank: int, device: str) -> list[Tensor]:
    """The estimates of a mean gradient from m/n blocks, all to all and by way of a server."""
    # What gloo's own sends would say of an accelerator's address.
    refused = mock.patch.object(dist, "batch_isend_irecv", side_effect=RuntimeError("Bad address"))
    with refused, fake_cuda() if device == "cuda" else nullcontext(), Mode() if device == "cuda" else nullcontext():
        found = []
        for aggregation in ("gather", "server"):
            gradient = torch.randn(64, generator=torch.Generator().manual_seed(rank))
            gradient = to_cuda(gradient) if device == "cuda" else gradient
            mean = BlockMean(64, 0.5, "error_feedback", block=8, aggregation=aggregation).mean_(gradient)
            found.append(mean.inner if isinstance(mean, Cuda) else mean)
        return found


def test_blocks_on_an_accelerator_travel_over_gloo(ranks: RankPool) -> None:
    for found, expected in zip(ranks.run(blocks, 3, ("cuda",)), ranks.run(blocks, 3, ("cpu",)), strict=True):
        assert all(torch.equal(x, same) for x, same in zip(found, expected, strict=True))
