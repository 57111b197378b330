"""Training, process groups and the loss of a peer, with NCCL and the other backends of a script that uses GPUs."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt import Decentralized, PeerLost, checkpoint
from decent_opt.allreduce.sharded.group import shard_group
from decent_opt.communication import DistributedTransport
from decent_opt.communication.two_levels import connect_two_levels
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.distributed import all_gather_object, raise_on_all_ranks, shard_ranks
from decent_opt.sparsification import BlockMean
from decent_opt.testing import RankFailed, RankPool, run_ranks
from tests.communication.late_rank import late
from tests.gpu.backends import RunWith, start
from tests.gpu.backends import own_ranks as own_ranks
from tests.gpu.backends import run_with as run_with
from tests.gpu.local_training import STEPS, TOLERANCE, train
from tests.helpers.training import wait_for

pytestmark = pytest.mark.gpu
BACKENDS = ["nccl", "default", "cpu:gloo,cuda:nccl", "cuda:nccl,cpu:gloo", "device mesh", "gloo"]


@pytest.mark.long
@pytest.mark.parametrize("backend", BACKENDS)
def test_every_backend_matches_cpu(ranks: RankPool, run_with: RunWith, backend: str) -> None:
    options = {"algorithm": "onebit", "warmup_steps": 2, "bucket_mb": 1}
    expected = ranks.run(train, 3, ("cpu", options))
    for on_gpu, on_cpu in zip(run_with(backend, train, 3, "cuda", options), expected, strict=True):
        assert sum(on_gpu.rounds) >= 3
        assert torch.allclose(on_gpu.parameters, on_cpu.parameters, atol=TOLERANCE)


def kill_rank_1(rank: int, folder: Path, on_peer_loss: str, at: int) -> None:
    """Kill rank 1 of 3 before a step. The others write their outcome to a file."""

    def before_step(rank: int, step: int, optimizer: Decentralized) -> None:
        if (rank, step) == (1, at):
            for survivor in (0, 2):  # Their step completes the previous round, which still needs this rank.
                wait_for(folder / f"{survivor}-{at}")
            os.kill(os.getpid(), signal.SIGKILL)

    def after_step(rank: int, step: int, optimizer: Decentralized) -> None:
        (folder / f"{rank}-{step}").touch()

    start(rank, 3, "nccl", str(folder / "store"))
    options = {"timeout": 5, "on_peer_loss": on_peer_loss, "before_step": before_step, "after_step": after_step}
    try:
        run = train(rank, "cuda", {"algorithm": "onebit", **options})
        groups = len(dist.distributed_c10d._world.pg_names)
        outcome = f"{sum(run.rounds)} rounds, finite: {bool(run.parameters.isfinite().all())}, {groups} group"
    except PeerLost as error:
        outcome = f"lost rank {error.rank}"
    (folder / f"{rank}.txt").write_text(outcome)


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("on_peer_loss", "at", "outcome"),
    [
        pytest.param("raise", 2, "lost rank 1", marks=pytest.mark.long),
        # An exact average replaces one round.
        pytest.param("continue", 2, f"{STEPS - 1} rounds, finite: True, 1 group", marks=pytest.mark.long),
        ("continue", STEPS - 1, f"{STEPS} rounds, finite: True, 1 group"),
    ],
)
def test_killed_worker_is_reported_or_dropped(tmp_path: Path, on_peer_loss: str, at: int, outcome: str) -> None:
    with pytest.raises(RankFailed) as error:
        run_ranks(kill_rank_1, 3, args=(tmp_path, on_peer_loss, at), timeout=40, patience=25)
    assert list(error.value.reports) == [1], error.value
    assert [(tmp_path / f"{rank}.txt").read_text() for rank in (0, 2)] == [outcome] * 2


def block_mean(rank: int, device: str, aggregation: str) -> Tensor:
    gradient = torch.randn(64, generator=torch.Generator().manual_seed(rank)).to(device)
    return BlockMean(64, 0.5, "error_feedback", block=8, aggregation=aggregation).mean_(gradient).cpu()


@pytest.mark.parametrize("aggregation", ["gather", "server"])
def test_blocks_on_a_gpu_travel_over_gloo(ranks: RankPool, aggregation: str) -> None:
    """gloo's send and receive do not support CUDA tensors."""
    found, expected = (ranks.run(block_mean, 3, (device, aggregation)) for device in ("cuda", "cpu"))
    assert all(torch.equal(mean, found[0]) for mean in found)
    torch.testing.assert_close(found, expected)  # CUDA divides by 3 through its reciprocal.


def test_waits_for_late_rank(run_with: RunWith) -> None:
    assert run_with("nccl", late, 2) == [(0.5, 0.5)] * 2


def on_both_devices(rank: int) -> list[float]:
    """Return a mean and rank 1's value, on the CPU and on the GPU."""
    transport, found = DistributedTransport(timeout=20), []
    for device in ("cpu", "cuda"):
        mean, of_one = torch.full((2, 1), float(rank), device=device)
        transport.average_([mean])
        transport.broadcast_([of_one], source=1)
        found += [mean.item(), of_one.item()]
    transport.close()
    return found


def test_cpu_tensors_work_without_cpu_backend(run_with: RunWith) -> None:
    assert run_with("nccl", on_both_devices, 2) == [[0.5, 1.0] * 2] * 2


def close_twice(rank: int) -> list[str]:
    """Return the calls of `shutdown` and `abort` when the other rank has answered, and when it has not."""
    ends = []
    for answers in (True, False):
        transport = DistributedTransport(timeout=60 if answers else 0.5)
        if answers or rank == 0:
            try:
                transport.gather(rank)
            except PeerLost:
                assert not answers
        ended = {name: mock.patch.object(dist.ProcessGroup, name) for name in ("shutdown", "abort")}
        with ended["shutdown"] as shutdown, ended["abort"] as abort:
            transport.close()
        ends.append(f"{shutdown.call_count} {abort.call_count}")
    return ends


def test_close_does_not_wait_for_lost_peer(run_with: RunWith) -> None:
    """NCCL's regular end needs all ranks."""
    found = run_with("nccl", close_twice, 2)
    assert found == [["1 0", "0 1"], ["1 0", "1 0"]]


def communicators(rank: int, folder: str) -> dict[str, int]:
    """Count the NCCL groups that each operation creates."""

    def agree() -> None:
        with raise_on_all_ranks():
            all_gather_object(shard_ranks(1))

    model = torch.nn.Linear(2, 2)
    operations: dict[str, Callable[[], object]] = {
        "objects": agree,
        "save": lambda: checkpoint.save(folder, model=model),
        "load": lambda: checkpoint.load(folder, model=model),
        "all-reduce": lambda: connect_two_levels(None, 1, 60)[0].close(),
        "unused shards": lambda: shard_group(None, DecentConfig(host_size=1)),
        "shards": lambda: shard_group(None, DecentConfig(host_size=1)).use_device(torch.device("cpu")),
        "different callers": lambda: DistributedTransport(cpu_only=rank == 0).close(),
    }
    counts = {}
    create = dist.distributed_c10d._new_process_group_helper
    for name, operation in operations.items():
        with mock.patch.object(dist.distributed_c10d, "_new_process_group_helper", wraps=create) as spy:
            operation()
        counts[name] = sum("nccl" in call.args[3] for call in spy.call_args_list)
    return counts


def test_only_groups_for_device_tensors_get_a_communicator(run_with: RunWith, tmp_path: Path) -> None:
    found = run_with("nccl", communicators, 2, str(tmp_path / "saved"))
    none = dict.fromkeys(["objects", "save", "load", "unused shards"], 0)
    assert found == [none | {"all-reduce": 1, "shards": 2, "different callers": 1}] * 2
