"""Saving and resuming change nothing, even next to a step that freezes, unfreezes or adds parameters."""

from __future__ import annotations

import copy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn

from decent_opt import Decentralized, checkpoint
from decent_opt.local_steps.state.param_groups import UNMIXED
from decent_opt.testing import run_ranks

FIRST_CHANGE = 3
SECOND_CHANGE = 6
STEPS = 9
SHAPES = [(8, 16), (8, 16), (8, 16), (12, 16), (16,)]  # equal shapes give different buckets equal layouts

ONEBIT = {"algorithm": "onebit"}
METHODS: dict[str, dict[str, Any]] = {
    "overlapped": ONEBIT,
    "blocking": {**ONEBIT, "order": "fresh"},
    "small-buckets": {**ONEBIT, "bucket_mb": 0.0003},  # some buckets outlast the change
    "period": {**ONEBIT, "period": 2, "parts": 1},
    "parts": {**ONEBIT, "period": 2, "parts": 2},
    "exact-rounds": {**ONEBIT, "global_every": 4},
    "cpd": {"algorithm": "cpd-paper", "compressor": "sign", "topology": "ring", "period": 2},
    "pd": {"algorithm": "pd", "period": 2, "outer_momentum": 0.5},
    "pd-overlapped": {"algorithm": "pd", "period": 2, "overlap_steps": 1},
}
CHANGES = ["freeze-first", "freeze-middle", "freeze-last", "unfreeze", "add-group"]


@dataclass
class Run:
    """One worker's training script, which changes its parameters before the steps FIRST_CHANGE and SECOND_CHANGE."""

    rank: int
    method: str
    base: str
    change: str
    parameters: list[nn.Parameter] = field(init=False)
    optimizer: Decentralized = field(init=False)

    def start(self, step: int, groups: int = 1) -> Run:
        """Create the parameters as they are in this step, and an optimizer with this many groups."""
        generator = torch.Generator().manual_seed(0)
        self.parameters = [nn.Parameter(torch.randn(shape, generator=generator)) for shape in SHAPES]
        self.freeze(step)
        first = self.parameters[:-1] if self.change == "add-group" else self.parameters
        given = [{"params": first}, {"params": self.parameters[-1:]}][:groups]
        if self.base == "adamw":
            base: torch.optim.Optimizer = torch.optim.AdamW(given, lr=0.01)
        else:
            base = torch.optim.SGD(given, lr=0.01, momentum=0.9)
        self.optimizer = Decentralized(base, report=False, **METHODS[self.method])
        return self

    def freeze(self, step: int) -> None:
        if self.change == "unfreeze":
            self.parameters[0].requires_grad_(step >= FIRST_CHANGE)
        elif self.change != "add-group":
            index = {"freeze-first": 0, "freeze-middle": 1, "freeze-last": -1}[self.change]
            self.parameters[index].requires_grad_(not FIRST_CHANGE <= step < SECOND_CHANGE)

    def prepare(self, step: int) -> None:
        self.freeze(step)
        if self.change == "add-group" and step >= FIRST_CHANGE and len(self.optimizer.param_groups) == 1:
            self.optimizer.add_param_group({"params": self.parameters[-1:]})

    def train(self, start: int, stop: int) -> None:
        for step in range(start, stop):
            self.prepare(step)
            generator = torch.Generator().manual_seed(100 * self.rank + step)
            for p in self.parameters:
                p.grad = p.detach() + torch.randn(p.shape, generator=generator) if p.requires_grad else None
            self.optimizer.step()

    def save(self) -> tuple[list[Tensor], dict[str, Any]]:
        state = copy.deepcopy(self.optimizer.state_dict())
        return [p.detach().clone() for p in self.parameters], state

    def load(self, weights: list[Tensor], state: dict[str, Any]) -> None:
        for p, weight in zip(self.parameters, weights, strict=True):
            p.detach().copy_(weight)
        self.optimizer.load_state_dict(copy.deepcopy(state))

    def finish(self, start: int) -> Tensor:
        self.train(start, STEPS)
        self.optimizer.close()
        return nn.utils.parameters_to_vector(self.parameters).detach()


def differing_runs(rank: int, method: str, base: str, change: str, save_steps: list[int]) -> list[str]:
    """Return the saved and the resumed runs that do not end like the uninterrupted run."""
    expected = Run(rank, method, base, change).start(0).finish(0)
    ends = {}
    for step in save_steps:
        is_change = step in (FIRST_CHANGE, SECOND_CHANGE)
        for order in ("before", "after") if is_change else ("before",):
            run = Run(rank, method, base, change).start(0)
            run.train(0, step)
            if order == "after":
                run.prepare(step)
            weights, state = run.save()
            name = f"saved {order} preparing step {step}"
            ends[name] = run.finish(step)
            # A script may set requires_grad before or after it loads the state.
            for built_for in (step - 1, step) if is_change else (0,):
                resumed = Run(rank, method, base, change).start(built_for, len(state["param_groups"]))
                resumed.load(weights, state)
                ends[f"{name}, resumed as in step {built_for}"] = resumed.finish(step)
    return [name for name, end in ends.items() if not torch.equal(end, expected)]


@pytest.mark.parametrize(
    ("workers", "method", "base", "change", "save_steps"),
    [
        (3, "overlapped", "adamw", "freeze-first", [FIRST_CHANGE]),
        (3, "small-buckets", "sgd", "freeze-last", [FIRST_CHANGE]),
        (3, "blocking", "sgd", "unfreeze", [FIRST_CHANGE]),
        (2, "exact-rounds", "sgd", "unfreeze", [FIRST_CHANGE + 1]),
        (2, "overlapped", "adamw", "add-group", [FIRST_CHANGE]),
        (2, "cpd", "sgd", "unfreeze", [FIRST_CHANGE]),
        (2, "pd", "sgd", "freeze-middle", [FIRST_CHANGE]),
    ],
    ids=str,
)
def test_resume_is_bit_exact(workers: int, method: str, base: str, change: str, save_steps: list[int]) -> None:
    assert not any(run_ranks(differing_runs, workers, "loopback", (method, base, change, save_steps), timeout=120))


@pytest.mark.long
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("method", METHODS)
def test_resume_is_bit_exact_for_every_method_and_change(method: str, change: str) -> None:
    # Each method and each change meets all four setups.
    setups = [(3, "adamw"), (2, "sgd"), (3, "sgd"), (2, "adamw")]
    workers, base = setups[(list(METHODS).index(method) + CHANGES.index(change)) % len(setups)]
    save_steps = [FIRST_CHANGE, FIRST_CHANGE + 1, SECOND_CHANGE]
    assert not any(run_ranks(differing_runs, workers, "loopback", (method, base, change, save_steps), timeout=120))


def resumed_from_folder(rank: int, folder: str) -> bool:
    run = Run(rank, "overlapped", "adamw", "freeze-first").start(0)
    run.train(0, FIRST_CHANGE)
    run.prepare(FIRST_CHANGE)
    checkpoint.save(folder, model=nn.ParameterList(run.parameters), optimizer=run.optimizer)
    resumed = Run(rank, "overlapped", "adamw", "freeze-first").start(FIRST_CHANGE)
    checkpoint.load(folder, model=nn.ParameterList(resumed.parameters), optimizer=resumed.optimizer)
    return torch.equal(resumed.finish(FIRST_CHANGE), run.finish(FIRST_CHANGE))


def test_checkpoint_saved_right_after_a_freeze_resumes_bit_exactly(tmp_path: Path) -> None:
    assert all(run_ranks(resumed_from_folder, 3, "loopback", (str(tmp_path / "saved"),), timeout=60))


def saved_while_all_frozen(rank: int) -> bool:
    expected = Run(rank, "overlapped", "adamw", "add-group").start(0).finish(0)
    run = Run(rank, "overlapped", "adamw", "add-group").start(0)
    run.train(0, 2)
    for p in run.parameters:
        p.requires_grad_(False)
    run.save()
    for p in run.parameters:
        p.requires_grad_(True)
    return torch.equal(run.finish(2), expected)


def test_saving_during_a_freeze_between_two_steps_changes_nothing() -> None:
    assert all(run_ranks(saved_while_all_frozen, 3, "loopback", timeout=60))


def resumed_without_record(rank: int) -> bool:
    run = Run(rank, "overlapped", "adamw", "freeze-first").start(0)
    run.train(0, FIRST_CHANGE + 1)
    weights, state = run.save()
    del state["param_groups"][0][UNMIXED]
    resumed = Run(rank, "overlapped", "adamw", "freeze-first").start(FIRST_CHANGE)
    resumed.load(weights, state)
    return torch.equal(resumed.finish(FIRST_CHANGE + 1), run.finish(FIRST_CHANGE + 1))


def test_state_of_an_earlier_release_resumes_with_a_frozen_parameter() -> None:
    assert all(run_ranks(resumed_without_record, 3, "loopback", timeout=60))


def rolled_back_with_dcp(rank: int, folder: Path) -> int:
    run = Run(rank, "pd", "adamw", "freeze-first").start(0)
    run.train(0, 2)
    _, earlier = run.save()
    del earlier["param_groups"][0][UNMIXED]
    dcp.save(earlier, checkpoint_id=folder / str(rank), no_dist=True)
    run.train(2, FIRST_CHANGE)
    template = run.optimizer.state_dict()
    dcp.load(template, checkpoint_id=folder / str(rank), no_dist=True)
    run.optimizer.load_state_dict(template)
    return run.optimizer.decent_step


def test_dcp_loads_a_state_of_an_earlier_release_into_a_trained_optimizer(tmp_path: Path) -> None:
    assert run_ranks(rolled_back_with_dcp, 2, "loopback", (tmp_path,), timeout=60) == [2, 2]
