"""The 1-bit sync behaves on the fake device as on the CPU, with Triton's kernels and without them.

With Triton, each case also proves that training launches only the variants that were checked before the first step.
"""

from __future__ import annotations

import importlib
import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from decent_opt import Decentralized
from decent_opt.algorithms.onebit import rare_rows
from decent_opt.config.default_exchange import DEFAULT_EXCHANGE_WITH_ADAM
from decent_opt.native import gpu
from decent_opt.state.optimizer_state import COPY
from decent_opt.state.param_groups import RARE_ROWS
from decent_opt.testing import run_ranks
from tests.gpu.fake import Cuda, Mode, catch_up, fake_triton, to_cuda
from tests.gpu.fake_training import path as path
from tests.helpers.combinations import quick

triton = pytest.importorskip("triton", reason="there is none for this machine")
pytestmark = [
    pytest.mark.skipif(torch.cuda.is_available(), reason="there is a real one"),
    pytest.mark.filterwarnings("ignore:(divide by zero|invalid value|overflow) encountered"),  # numpy's
]
LR = 1e-3
AT = 4  # the step at which a case's event happens
SHAPE = (32, 8)


def drawn(seed: int, shape: tuple[int, ...] = SHAPE) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


MASK = drawn(1001) > -0.5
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
    copy: Tensor
    moments: list[Tensor]
    restarts: int
    tables: str | None


class Skipping(torch.optim.AdamW):
    def step(self, closure: None = None) -> None:
        if self.param_groups[0]["params"][0].grad.isfinite().all():
            super().step()


def gradient(case: Case, rank: int, step: int) -> Tensor:
    values = drawn(10 * step + rank)
    if case.event == "rare rows":
        return values * (torch.arange(SHAPE[0]) == (3 * step + rank) % SHAPE[0])[:, None]
    if (case.event, rank, step) == ("not finite", 1, AT):
        values[MASK] = math.nan
    return values if case.event == "mask" else values * MASK


def train(rank: int, device: str, case: Case) -> Result:
    def move(tensor: Tensor) -> Tensor:
        return (to_cuda if device == "cuda" else torch.clone)(tensor.to(case.dtype))

    with Mode() if device == "cuda" else nullcontext():
        x = nn.Parameter(move(0.1 * drawn(1000) * MASK))
        if case.optimizer == "sgd":
            base: torch.optim.Optimizer = torch.optim.SGD([x], LR, momentum=0.9)
        else:
            base = (Skipping if case.optimizer == "skipping" else torch.optim.AdamW)([x], LR)
        preset = {} if case.optimizer == "sgd" else DEFAULT_EXCHANGE_WITH_ADAM
        options = case.options if "algorithm" in case.options else {**preset, "waiting_rounds": 2, **case.options}
        optimizer = Decentralized(base, **options)
        for step in range(case.steps):
            x.grad = move(gradient(case, rank, step))
            if device == "cuda":
                catch_up()
            if case.event == "clipping":
                optimizer.clip_grad_norm_([x], 1.0)
            optimizer.step()
            optimizer.before_change()
            with torch.no_grad():
                if case.event == "mask":
                    x.mul_(move(MASK))
                if (case.event, step) == ("jump", AT - 1):
                    x.copy_(move(drawn(1002) * MASK))
            if (case.event, step) == ("resume", AT):
                optimizer.load_state_dict(optimizer.state_dict())
        optimizer.close()
        state = optimizer.state[x]
        tensors = [x, state.get(COPY, x), *(state[name] for name in ("exp_avg", "exp_avg_sq") if name in state)]
        values = [tensor.detach().cpu().float() for tensor in tensors]
    restarts = sum(record.kind == "average" for record in optimizer.monitor.records)
    return Result(values[0], values[1], values[2:], restarts, optimizer.param_groups[0].get(RARE_ROWS))


@cache
def binder(name: str) -> Callable[..., Any]:
    """Return Triton's own function that derives a variant from the arguments of a launch."""
    from triton.backends.compiler import GPUTarget
    from triton.compiler import make_backend
    from triton.runtime.jit import JITFunction, create_function_from_signature

    interpreted = getattr(importlib.import_module("decent_opt.native.triton_kernels"), name)
    compiled = JITFunction(interpreted.fn, **interpreted.kwargs)
    return create_function_from_signature(compiled.signature, compiled.params, make_backend(GPUTarget("cuda", 90, 32)))


@contextmanager
def variants(run: bool) -> Iterator[set[tuple[str, str]]]:
    """Collect the variants that are launched."""
    found = set()
    kernel = gpu.kernel

    class Recorded:
        def __init__(self, name: str) -> None:
            self.name = name

        def __getitem__(self, grid: Any) -> Callable[..., None]:
            def launch(*args: Any, **kwargs: Any) -> None:
                plain = [a.inner if isinstance(a, Cuda) else a for a in args]
                found.add((self.name, str(binder(self.name)(*plain, **kwargs)[1:])))
                if run:
                    kernel(self.name)[grid](*args, **kwargs)

            return launch

    with mock.patch.object(gpu, "kernel", Recorded):
        yield found


@contextmanager
def faster_interpreter() -> Iterator[None]:
    """Triton's interpreter patches its language in each call of a helper. Once per launch and module is enough."""
    from triton.runtime import interpreter

    patched = {}
    patch = interpreter._patch_lang
    execute = interpreter.GridExecutor.__call__

    def patch_once(function: Any) -> Any:
        if function.__module__ not in patched:
            patched[function.__module__] = patch(function)
        return patched[function.__module__]

    def launch(*args: Any, **kwargs: Any) -> None:
        patched.clear()
        execute(*args, **kwargs)

    with (
        mock.patch.object(interpreter, "_patch_lang", patch_once),
        mock.patch.object(interpreter.GridExecutor, "__call__", launch),
    ):
        yield


def train_with_triton(case: Case) -> tuple[list[Result], set[str]]:
    """Return the results and the names of the kernels. Other tests run the self-tests, which are slow here."""
    with fake_triton(), mock.patch.object(gpu, "usable", side_effect=lambda device, _: device.type == "cuda") as usable:
        with variants(run=False):
            run_ranks(train, case.workers, "loopback", ("cuda", replace(case, steps=0)))
        self_tests = {call.args[1] for call in usable.call_args_list}
        with variants(run=False) as checked, mock.patch.object(torch, "allclose", return_value=True):
            for self_test in self_tests:
                self_test(torch.device("cpu"))
        with variants(run=True) as launched, faster_interpreter():
            results = run_ranks(train, case.workers, "loopback", ("cuda", case), timeout=200)
    assert launched <= checked
    return results, {name for name, _ in launched}


ADAM = {"signs", "pack", "add", "correct", "logs_encode", "logs_mean", "average_squares"}
CASES: dict[str, tuple[Case, set[str]]] = {
    "zeros": (Case("clipping"), {*ADAM, "add_squares", "products", "reduce_signs"}),
    "bfloat16": (Case(dtype=torch.bfloat16, workers=2), {*ADAM, "add_squares"}),
    "float16, SGD": (Case(optimizer="sgd", dtype=torch.float16), {"correct", "reduce_signs"}),
    "lookahead": (Case(workers=5, steps=3), {"reduce_signs"}),
    "reducers' momentum": (Case(options={"outer_rate": 1.3, "owner_momentum": 0.4, "momentum_pull": 0.0}), ADAM),
    "mask": (Case("mask"), ADAM),
    "jump": (Case("jump"), ADAM),
    "resume": (Case("resume"), ADAM),
    "skipped step": (Case("not finite", optimizer="skipping"), {*ADAM, "guard_squares"}),
    "not finite": (Case("not finite", steps=8), ADAM),
    "rare rows": (Case("rare rows"), ADAM),
    "int8": (Case(options={"compressor": "int8"}), {"measure", "encode", "add", "correct"}),
    "CPD-SGDM": (Case(optimizer="sgd", options={"algorithm": "cpd", "compressor": "sign", "period": 1}), {"correct"}),
}
QUICK = [
    ("zeros", "triton"),
    *itertools.product(["bfloat16", "mask", "jump", "skipped step", "not finite", "rare rows"], ["torch"]),
]


@pytest.mark.parametrize(("name", "kernels"), quick(QUICK, itertools.product(CASES, ["triton", "torch"])))
@pytest.mark.parametrize("path", ["host"], indirect=True)
def test_training_matches_cpu(path: str, name: str, kernels: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rare_rows, "LOOK_AT", 2)
    monkeypatch.setattr(rare_rows, "LEAST_ROWS", SHAPE[0])
    case, needed = CASES[name]
    expected = run_ranks(train, case.workers, "loopback", ("cpu", case))
    if kernels == "triton":
        found, launched = train_with_triton(case)
        assert needed <= launched
    else:
        with mock.patch.object(gpu, "usable", return_value=False):
            found = run_ranks(train, case.workers, "loopback", ("cuda", case))

    for result, same in zip(found, expected, strict=True):
        assert result.restarts == same.restarts == (case.event == "jump")
        assert result.tables == same.tables == ("0" if case.event == "rare rows" else None)
        assert torch.equal(result.copy, found[0].copy) or name == "CPD-SGDM"
        assert result.x.isfinite().all()
        if name == "not finite":  # the device restores the worker a round later than the CPU does
            torch.testing.assert_close(result.x, same.x, rtol=0, atol=10 * LR)
            continue
        assert torch.equal(result.x == 0, same.x == 0)
        assert not result.x[~MASK].any() or case.event == "rare rows"
        # Means, because a value next to 0 may get the other sign. Torch rounds 16-bit moments after each operation.
        share = 1e-3 if case.dtype == torch.float32 else 0.1
        assert (result.x - same.x).abs().mean() <= share * LR
        for moment, same_moment in zip(result.moments, same.moments, strict=True):
            assert (moment - same_moment).abs().mean() <= share * same_moment.abs().mean()
