"""One case of each method on two processes. The other Horovod tests are long."""

from __future__ import annotations

import pytest

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

from tests.horovod import gather_checks, gossip_checks, quantized_checks, shared_checks
from tests.horovod.pool import HorovodPool
from tests.reference import compressed_runs

Worlds = dict[int, HorovodPool]


def test_gossip_matches_reference(worlds: Worlds) -> None:
    gossip_checks.check_pd_matches_reference(worlds, 2, "sgdm", "ring", {})
    gossip_checks.check_cpd_matches_reference(worlds, 2, "sign", compressed_runs.OPTIONS[0])


def test_quantized_allreduce(worlds: Worlds) -> None:
    quantized_checks.check_mean_estimate(worlds, 2)
    quantized_checks.check_traffic(worlds, 2, 1)
    quantized_checks.check_decentralize(worlds, 2)


def test_compressed_gradients_equal_the_simulation(worlds: Worlds) -> None:
    gather_checks.check_matches_simulation(worlds, "sign", 2, False)
    shared_checks.check_matches_numpy(worlds, 2, shared_checks.BLOCKS, False, {})
