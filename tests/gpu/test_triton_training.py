"""Training with the real Triton kernels, and with the torch operations that replace them, matches the CPU.

The ranks are processes, so that the race checker sees each one's own synchronization. The cases of `onebit` also
prove that training launches only the kernel variants that were checked before the first step.
"""

from __future__ import annotations

import itertools
import math
import os
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from emulated_gpu.checks import counted
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from decent_opt import Decentralized
from decent_opt.cli.doctor import sharded_runs, training_runs
from decent_opt.compression import lossless
from decent_opt.config import DecentConfig
from decent_opt.native import gpu
from decent_opt.testing import RankPool
from tests.gpu.backends import share_gpu
from tests.gpu.real_kernels import DEVICE, launched
from tests.helpers.combinations import quick

pytestmark = pytest.mark.gpu
LR = 1e-3
EVENT_STEP = 4
SHAPE = (32, 8)


def randn(seed: int) -> Tensor:
    return torch.randn(SHAPE, generator=torch.Generator().manual_seed(seed))


MASK = randn(1001) > -0.5
MASK[0] = False  # a padding row


@dataclass(frozen=True)
class Case:
    event: str = ""
    optimizer: str = "adam"
    dtype: torch.dtype = torch.float32
    workers: int = 3
    steps: int = 7
    options: dict[str, Any] = field(default_factory=dict)


class Result(NamedTuple):
    x: Tensor
    moments: list[Tensor]


def gradient(case: Case, rank: int, step: int) -> Tensor:
    values = randn(10 * step + rank)
    if (case.event, rank, step) == ("not finite", 1, EVENT_STEP):
        values[MASK] = math.nan
    return values if case.event == "mask" else values * MASK


def train(rank: int, case: Case, device: str) -> Result:
    # Uploads between the steps would synchronize, and could hide a race.
    gradients = [gradient(case, rank, step).to(device, case.dtype) for step in range(case.steps)]
    mask, jump = MASK.to(device), (randn(1002) * MASK).to(device)
    x = nn.Parameter((0.1 * randn(1000) * MASK).to(device, case.dtype))
    options = {"algorithm": "onebit", **case.options}
    if case.optimizer == "sgd":
        base: torch.optim.Optimizer = torch.optim.SGD([x], LR, momentum=0.9)
    else:
        is_capturable = (case.optimizer, device) == ("capturable", "cuda")
        lr = torch.tensor(LR, device=device) if is_capturable else LR
        base = torch.optim.AdamW([x], lr, capturable=is_capturable)
    optimizer = Decentralized(base, **options)
    for step, x.grad in enumerate(gradients):
        counts_syncs = (case.optimizer, device) == ("capturable", "cuda") and step >= 3
        if counts_syncs:
            torch.cuda.synchronize()  # The forward and backward passes take time.
        with counted() as counts:
            if case.event == "clipping":
                optimizer.clip_grad_norm_([x], 1.0)
            optimizer.step()
        assert not (counts_syncs and counts.syncs), counts.syncs
        if case.optimizer == "capturable":
            optimizer.param_groups[0]["lr"] *= 0.9  # in place, as a scheduler does
        if case.event == "mask":
            x.detach().mul_(mask)
        if (case.event, step) == ("jump", EVENT_STEP - 1):
            x.detach().copy_(jump)
        if (case.event, step) == ("resume", EVENT_STEP):
            optimizer.load_state_dict(optimizer.state_dict())
    optimizer.close()
    state = optimizer.state[x]
    tensors = [x, *(state[name] for name in ("exp_avg", "exp_avg_sq") if name in state)]
    values = [tensor.detach().cpu().float() for tensor in tensors]
    return Result(values[0], values[1:])


@cache
def lossless_variants() -> set[tuple[str, str]]:
    """Run the self-test that covers the checksum. Its later launches depend on the results of the earlier ones."""
    with launched() as checked:
        assert lossless._self_test(DEVICE)
    return checked


def train_with_triton(rank: int, case: Case, needed: set[str]) -> Result:
    """Train without running the other self-tests, which are slow in the interpreter and synchronize."""
    with mock.patch.object(gpu, "usable", side_effect=lambda device, _: device.type == "cuda") as usable:
        with launched(run=False):
            train(rank, replace(case, steps=0), "cuda")
        with launched(run=False) as checked, mock.patch.object(torch, "allclose", return_value=True):
            for self_test in {call.args[1] for call in usable.call_args_list} - {lossless._self_test}:
                self_test(torch.device("cpu"))
        checked |= lossless_variants()
        with launched() as variants:
            result = train(rank, case, "cuda")
    assert variants <= checked, variants - checked
    assert needed <= {name for name, _ in variants}
    return result


def train_with_torch(rank: int, case: Case, needed: set[str]) -> Result:
    with mock.patch.object(gpu, "usable", return_value=False):
        return train(rank, case, "cuda")


SIGN = {"signs", "pack", "add", "correct"}
INT8 = {"uniform", "measure", "encode", "add"}
CPD = {"algorithm": "cpd-paper", "period": 2}
CASES: dict[str, tuple[Case, set[str]]] = {
    "zeros": (Case("clipping"), SIGN),
    "no host sync": (Case("clipping", "capturable", workers=2), SIGN),
    "bfloat16": (Case(dtype=torch.bfloat16, workers=2), SIGN),
    "float16, SGD": (Case(optimizer="sgd", dtype=torch.float16), SIGN),
    "mask": (Case("mask"), SIGN),
    "jump": (Case("jump"), SIGN),
    "resume": (Case("resume"), SIGN),
    "not finite": (Case("not finite", steps=8), SIGN),
    "CPD-SGDM, sign": (Case(optimizer="sgd", options=CPD | {"compressor": "sign", "period": 1}), {"correct"}),
    "CPD-SGDM, int8": (Case(optimizer="sgd", workers=2, options=CPD | {"compressor": "int8"}), INT8),
}
QUICK = [
    *itertools.product(["zeros", "no host sync", "CPD-SGDM, int8"], [train_with_triton]),
    *itertools.product(["bfloat16", "mask", "jump", "not finite"], [train_with_torch]),
]


@pytest.mark.parametrize(("name", "run"), quick(QUICK, itertools.product(CASES, [train_with_triton, train_with_torch])))
def test_training_matches_cpu(ranks: RankPool, name: str, run: Any) -> None:
    case, needed = CASES[name]
    expected = ranks.run(train, case.workers, (case, "cpu"))
    found = ranks.run(run, case.workers, (case, needed))
    for result, same in zip(found, expected, strict=True):
        assert result.x.isfinite().all()
        if name.startswith("CPD"):  # With this seed, no value is so close to a level that rounding would decide.
            torch.testing.assert_close(result.x, same.x, rtol=0, atol=1e-6)
        if name == "not finite":  # The device restores the worker a round later than the CPU does.
            torch.testing.assert_close(result.x, same.x, rtol=0, atol=10 * LR)
            continue
        assert torch.equal(result.x == 0, same.x == 0)
        assert not result.x[~MASK].any()
        # Means, because a value next to 0 may get the other sign. Torch rounds 16-bit moments after each operation.
        share = 1e-3 if case.dtype == torch.float32 else 0.1
        assert (result.x - same.x).abs().mean() <= share * LR
        for moment, same_moment in zip(result.moments, same.moments, strict=True):
            assert (moment - same_moment).abs().mean() <= share * same_moment.abs().mean()


@mock.patch.multiple(training_runs, STEPS=3, MICRO_BATCHES=1, _LAYERS=1)
def train_fsdp(rank: int) -> tuple[Tensor, Tensor, set[str]]:
    share_gpu(rank)
    mesh = DeviceMesh.from_group(dist.new_group(backend="nccl"), "cuda")  # The pool's default group uses gloo.
    with mock.patch.object(sharded_runs, "init_device_mesh", return_value=mesh), launched() as variants:
        plain = sharded_runs.prepare_fsdp(DEVICE, None, training_runs.sgd).run()
        config = DecentConfig.load({"algorithm": "allreduce", "host_size": 2})
        run = sharded_runs.prepare_fsdp(DEVICE, config, training_runs.sgd).run()
    return run.weights, plain.weights, {name for name, _ in variants}


def kernels_of_correct_run(results: list[tuple[Tensor, Tensor, set[str]]]) -> set[str]:
    """Compare the ranks with each other and with the plain run, and return the kernels that they have launched."""
    weights, plain, _ = results[0]
    assert all(torch.equal(other, weights) for other, _, _ in results)
    assert (weights[-1] - plain[-1]).norm() < 0.15 * (plain[-1] - plain[0]).norm()  # about 0.1 at 4 bits
    return set().union(*(names for _, _, names in results))


def test_fsdp_on_two_hosts_uses_the_hadamard_and_lossless_kernels(ranks: RankPool) -> None:
    needed = {"write_scales", "quantize", "decode_mean", "checksum", "measure_codes", "write_codes", "decode"}
    assert needed <= kernels_of_correct_run(ranks.run(train_fsdp, 4))


@mock.patch.multiple(training_runs, STEPS=2, MICRO_BATCHES=1, _LAYERS=1, WIDTH=64)
def train_ddp(rank: int) -> tuple[Tensor, Tensor, set[str]]:
    with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2)), launched() as variants:
        plain = training_runs.prepare_ddp(DEVICE, None, training_runs.sgd).run()
        run = training_runs.prepare_ddp(DEVICE, DecentConfig.load({"algorithm": "allreduce"}), training_runs.sgd).run()
    return run.weights, plain.weights, {name for name, _ in variants}


def test_ddp_on_two_hosts_uses_the_hadamard_and_mean_kernels(ranks: RankPool) -> None:
    expected = {"checksum", "write_scales", "quantize", "decode_mean", "mean_in_order"}
    assert kernels_of_correct_run(ranks.run(train_ddp, 4)) == expected
