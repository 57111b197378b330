"""Compare PD-SGDM and CPD-SGDM over Horovod with their reference implementations."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from decent_opt.integrations.horovod import HorovodTransport
from tests.horovod.pool import HorovodPool
from tests.reference import compressed_runs, gossip_runs

Worlds = dict[int, HorovodPool]


def gossip(rank: int, rule: str, topology: Any, options: dict[str, Any]) -> np.ndarray:
    return gossip_runs.train(rank, rule, topology, {**options, "transport": HorovodTransport()})


def check_pd_matches_reference(worlds: Worlds, n: int, rule: str, topology: str, options: dict[str, Any]) -> None:
    path = np.stack(worlds[n].run(gossip, rule, topology, options), axis=1)
    # the tolerance of the same comparison over torch.distributed: 1e-6 in float32, 1e-10 in float64
    assert (
        gossip_runs.worst_error(path, gossip_runs.simulator(rule, n, topology, options)) <= gossip_runs.TOLERANCE[rule]
    )


def compressed_gossip(rank: int, n: int, steps: int, dtype: torch.dtype, options: dict[str, Any]) -> torch.Tensor:
    return compressed_runs.train(rank, n, steps, dtype, {**options, "transport": HorovodTransport()})


def check_cpd_matches_reference(worlds: Worlds, n: int, spec: str, options: dict[str, Any]) -> None:
    gamma = 0.4
    run: dict[str, Any] = {"period": 3, "topology": "ring", "compressor": spec, "gamma": gamma, **options}
    found = worlds[n].run(compressed_gossip, n, 24, torch.float64, run)
    expected = compressed_runs.simulated_rows(n, 24, spec, torch.float64, {**options, "gamma": gamma})
    assert compressed_runs.worst(found, expected) <= 1e-6
