"""On a GPU, the local-step methods match the CPU, have no race, and rarely make the host wait."""

from __future__ import annotations

import itertools
import math
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from emulated_gpu import kernels
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from decent_opt import Decentralized
from decent_opt.communication.message_thread import MessageThread
from decent_opt.compression import names
from decent_opt.replica.bucket import not_finite
from decent_opt.testing import RankPool, run_ranks
from tests.gpu.local_training import STEPS, TOLERANCE, let_device_finish, poison_rank_1, train
from tests.helpers.combinations import quick

pytestmark = pytest.mark.gpu
SIGN = {"algorithm": "cpd-paper", "compressor": "sign"}
ONEBIT = {"algorithm": "onebit"}
NEIGHBORS = {**SIGN, "gamma": 0.8, "period": 1, "topology": "auto"}  # without scale_steps
PD = {"algorithm": "pd", "period": 2}
OVERLAP = {**PD, "overlap_steps": 1}
METHODS: dict[str, dict[str, Any]] = {
    "1-bit, AdamW": {"base": "AdamW", **ONEBIT},
    "neighbors": NEIGHBORS,
    "dense": PD,
    "overlap": OVERLAP,
    "overlap, AdamW": {"base": "AdamW", **OVERLAP},
    "16 bits": {**PD, "message_dtype": "bfloat16"},
    "outer momentum": {**PD, "outer_momentum": 0.4, "global_every": 2},
    "warm-up": {"base": "AdamW", **PD, "warmup_steps": 2, "outer_momentum": 0.5},
    "capturable": {"base": "capturable AdamW", **PD},
    "fused": {"base": "fused AdamW", **PD},
    "LocalAdamW": {"base": "LocalAdamW", "period": 2, "warmup_steps": 2, "second_moment": "trend"},
    "fresh": {"period": 2, "order": "fresh", **SIGN},
    "auto": {"period": 1, "gamma": "auto", **SIGN},
    **{name: {"period": 2, "algorithm": "cpd-paper", "compressor": name} for name in names()},
}


def assert_close(found: list[Tensor], expected: list[Tensor]) -> None:
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=TOLERANCE)


def save(rank: int, step: int, optimizer: Decentralized) -> None:
    """Read the state after the fourth step, as a checkpoint does."""
    if step == 3:
        tree_map_only(Tensor, torch.clone, optimizer.state_dict())


def parameters(rank: int, device: str, options: dict[str, Any], triton: bool = False) -> Tensor:
    with kernels.triton() if triton else nullcontext():
        return train(rank, device, {**options, "after_step": save}).parameters


@pytest.mark.parametrize(
    ("path", "method"),
    quick([("host", "int8"), ("host", "1-bit, AdamW")], itertools.product(["host", "device"], METHODS)),
)
def test_matches_cpu(ranks: RankPool, path: str, method: str) -> None:
    options = {**METHODS[method], "message_path": path}
    assert_close(*(ranks.run(parameters, 3, (device, options)) for device in ("cuda", "cpu")))


@pytest.mark.long
@pytest.mark.parametrize("method", ["1-bit, AdamW", "overlap, AdamW", "warm-up"])
def test_two_virtual_ranks_match_cpu(method: str) -> None:
    runs = (run_ranks(train, 2, "loopback", (device, METHODS[method])) for device in ("cuda", "cpu"))
    assert_close(*([run.parameters for run in of_device] for of_device in runs))


@pytest.mark.long
@pytest.mark.parametrize(("workers", "triton"), [(2, False), (3, True)], ids=["torch", "Triton"])
def test_onebit_variants_have_no_race(ranks: RankPool, workers: int, triton: bool) -> None:
    if triton:
        pytest.importorskip("triton")
    options = {**METHODS["1-bit, AdamW"], "steps": 4}
    assert all(x.isfinite().all() for x in ranks.run(parameters, workers, ("cuda", options, triton)))


# The options, the host synchronizations per round, and the launches that each bucket adds to a round.
BUDGETS: dict[str, tuple[dict[str, Any], int, int]] = {
    "neighbors": (NEIGHBORS, 0, 60),
    "neighbors, buffers": ({**NEIGHBORS, "buffers": "average"}, 0, 60),
    "neighbors, 16 bits": ({**NEIGHBORS, "dtype": torch.bfloat16}, 0, 60),
    "auto": ({"period": 1, "gamma": "auto", "steps": 11, **SIGN}, 0, 60),
    "capturable": ({"base": "capturable AdamW", "period": 1, "averaged_moment": True, **SIGN}, 0, 60),
    # The samples of scale_steps add no launch per bucket.
    "1-bit": ({"base": "AdamW", **ONEBIT}, 0, 60),
    "1-bit, capturable": ({"base": "capturable AdamW", **ONEBIT}, 0, 60),
    "overlap": (OVERLAP, 0, 40),
    "dense": (PD, 1, 40),
    "dense, buffers": ({**PD, "buffers": "average"}, 1, 40),
    "exact": ({**PD, "global_every": 1}, 1, 40),
    "warm-up": ({**ONEBIT, "warmup_steps": 9}, 0, 40),
}


@pytest.mark.emulated
@pytest.mark.parametrize(("path", "case"), quick([("host", "exact")], itertools.product(["host", "device"], BUDGETS)))
def test_host_syncs_and_launches_are_few(ranks: RankPool, path: str, case: str) -> None:
    options, syncs, launches = BUDGETS[case]
    options = {**options, "nccl": True, "message_path": path, "before_step": let_device_finish}
    megabytes = 1e-6 * options.get("dtype", torch.float32).itemsize
    one, four = (ranks.run(train, 3, ("cuda", {**options, "bucket_mb": megabytes * size}))[0] for size in (2244, 640))
    first = next((step for step, rounds in enumerate(one.rounds) if rounds), None)  # It looks for huge entries.
    for step in range(3 if path == "device" else 0, len(one.rounds)):
        for counts in (one.counts[step], four.counts[step]):
            assert counts.syncs.total() <= (syncs if one.rounds[step] else 0) + (step == first), (step, counts.syncs)
        if path == "host" and step > 2:  # The first rounds also compare the replicas.
            assert (four.counts[step].launches - one.counts[step].launches) / 3 <= launches


def forbid_syncs(rank: int, step: int, optimizer: Decentralized) -> None:
    """Make steps 5 to 10 raise if the host waits for anything but an event. The first rounds compare the replicas."""
    torch.cuda.set_sync_debug_mode("error" if 4 <= step < 10 else "default")


@pytest.mark.long
@pytest.mark.parametrize("options", [ONEBIT, OVERLAP], ids=["1-bit", "overlap"])
def test_no_stream_sync_over_gloo(ranks: RankPool, options: dict[str, Any]) -> None:
    ranks.run(train, 2, ("cuda", {**options, "base": "AdamW", "steps": 11, "after_step": forbid_syncs}))


NONFINITE = {
    "1-bit": ONEBIT,
    "dense": PD,
    "overlap": OVERLAP,
    "saved in the last round": {"after_step": save, **OVERLAP, "period": 4},
}


@pytest.mark.parametrize(
    ("path", "case"),
    quick(
        [("host", "saved in the last round"), ("device", "saved in the last round")],
        itertools.product(["host", "device"], NONFINITE),
    ),
)
def test_nonfinite_worker_is_restored(ranks: RankPool, path: str, case: str) -> None:
    for run in ranks.run(train, 3, ("cuda", {**NONFINITE[case], "before_step": poison_rank_1, "message_path": path})):
        assert run.parameters.isfinite().all()


def test_empty_tensor_is_finite() -> None:
    assert not_finite([torch.zeros(0, 3).cuda(), torch.tensor([1.0, math.nan]).cuda()]).tolist() == [False, True]


def partly_on_cpu(rank: int, device: str, options: dict[str, Any]) -> Tensor:
    """Train like a model that keeps a large table in host memory."""
    weights = [nn.Parameter(torch.ones(40, device=place)) for place in (device, "cpu", device)]
    optimizer = Decentralized(torch.optim.SGD(weights, lr=0.1), bucket_mb=1e-4, **options)
    for _ in range(STEPS):
        for weight in weights:
            weight.grad = weight.detach() - rank
        optimizer.step()
    optimizer.close()
    return torch.cat([weight.detach().cpu() for weight in weights])


@pytest.mark.long
@pytest.mark.parametrize("method", ["neighbors", "dense", "overlap"])
def test_mixed_cpu_and_gpu_parameters(ranks: RankPool, method: str) -> None:
    assert_close(*(ranks.run(partly_on_cpu, 3, (device, METHODS[method])) for device in ("cuda", "cpu")))


@pytest.mark.emulated
def test_message_thread_uses_callers_device(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    with torch.cuda.device(3):
        assert MessageThread()(torch.cuda.current_device).result() == 3
