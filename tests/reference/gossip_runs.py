"""Run uncompressed gossip and its reference implementation on the same GPT-2."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from decent_opt import PDSGDM, Decentralized, LocalAdamW
from decent_opt.topology import make_topology
from tests.reference import gpt2
from tests.reference.matrix import PeriodicSimulator
from tests.reference.rules import SGDM, AdamW
from tests.reference.second_moment import WarmupMomentAdamW

STEPS, FEW_STEPS = 30, 15  # the few are five rounds, more than any schedule is long
LR = {"sgdm": 0.05, "adamw": 2e-3, "trend": 2e-3, "frozen": 2e-3, "refreshed": 2e-3}
DTYPE = {rule: torch.float32 if rule == "sgdm" else torch.float64 for rule in LR}
# SGDM in float32: the sums of W x are taken in another order (1e-7 each) and the trajectory amplifies it a little.
TOLERANCE = {rule: 1e-6 if rule == "sgdm" else 1e-10 for rule in LR}


def optimizer_of(rule: str, model: torch.nn.Module, topology: Any, options: dict[str, Any]) -> Decentralized:
    # A bucket limit of 3000 bytes is below the embedding and the MLP, so that tensors are cut.
    options = {"algorithm": "pd", "period": 3, "bucket_mb": 3e-3, "topology": topology, "model": model, **options}
    if "overlap_steps" in options:
        options["gamma"] = 1.0  # the simulator adds corrections as they are
    if rule == "sgdm":
        return PDSGDM(gpt2.groups(model, LR[rule]), momentum=0.9, **options)
    if rule == "adamw":
        return Decentralized(torch.optim.AdamW(gpt2.groups(model, LR[rule])), **options)
    return LocalAdamW(gpt2.groups(model, LR[rule]), second_moment=rule, **options)  # type: ignore[arg-type]


def train(rank: int, rule: str, topology: Any, options: dict[str, Any], steps: int = STEPS) -> np.ndarray:
    """One worker; its parameters after every step: (steps, d)."""
    model = gpt2.build(DTYPE[rule])
    optimizer = optimizer_of(rule, model, topology, options)
    pointers = [p.data_ptr() for p in model.parameters()]
    path = []
    for step in range(1, steps + 1):
        gpt2.backward(model, rank, step)
        optimizer.step()
        path.append(gpt2.flatten(model).numpy().copy())
    assert pointers == [p.data_ptr() for p in model.parameters()]
    optimizer.close()
    return np.stack(path)


def simulator(rule: str, n: int, topology: Any, options: dict[str, Any], steps: int = STEPS) -> np.ndarray:
    """All workers in one array: (steps, n, d)."""
    model = gpt2.build(DTYPE[rule])
    rates, decays = gpt2.coordinates(model, LR[rule], DTYPE[rule])
    local: Any
    if rule == "sgdm":
        local = SGDM(lr=rates, weight_decay=decays, momentum=0.9)
    elif rule == "adamw":
        local = AdamW(lr=rates, weight_decay=decays)
    else:
        sizes = [p.numel() for p in model.parameters()]
        local = WarmupMomentAdamW(lr=rates, weight_decay=decays, sizes=sizes, second_moment=rule)
    options = {"period": 3, **options}
    oracle = gpt2.gradient_oracle(DTYPE[rule])
    matrix_form = PeriodicSimulator(gpt2.flatten(model), oracle, local, make_topology(topology, n), **options)
    path = []
    for _ in range(steps):
        matrix_form.step()
        path.append(matrix_form.X.numpy().copy())
    return np.stack(path)


def worst_error(path: np.ndarray, reference: np.ndarray) -> float:
    """max over steps and workers of ||x - x_simulated|| / ||x_simulated||."""
    error = np.linalg.norm(path - reference, axis=-1) / np.linalg.norm(reference, axis=-1)
    return float(error.max())


OPTIONS: dict[str, dict[str, Any]] = {
    "warmup": {"warmup_steps": 7, "period": 3},
    "outer": {"outer_momentum": 0.5, "period": 4},
    "warmup and outer": {"warmup_steps": 8, "outer_momentum": 0.6, "period": 4},
    "global": {"global_every": 3},
    "momentum": {"momentum_sync": "average"},
    "segments": {"period": [(0, 1), (6, 4), (19, 3)]},
    "overlap 1": {"overlap_steps": 1, "period": 3},
    "overlap whole period": {"overlap_steps": 4, "period": 4},
    "overlap and more": {
        "overlap_steps": 2, "period": [(0, 2), (14, 5)], "warmup_steps": 6, "outer_momentum": 0.4, "global_every": 4,
    },
    "everything": {
        "period": [(0, 2), (14, 5)], "warmup_steps": 6, "outer_momentum": 0.4, "global_every": 4,
        "momentum_sync": "average",
    },
}  # fmt: skip
