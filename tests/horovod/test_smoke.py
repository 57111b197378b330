"""Gossip and each kind of compressed gradients, once, on two processes: what CI runs. The rest here is long."""

from __future__ import annotations

import pytest

pytest.importorskip("horovod.torch", reason="Horovod is not installed; run `make horovod`")

from tests.horovod import test_gather, test_gossip, test_quantized, test_shared
from tests.horovod.pool import HorovodPool
from tests.reference import test_compressed as compressed_twin

Worlds = dict[int, HorovodPool]


def test_gossip_equals_the_twin(worlds: Worlds) -> None:
    test_gossip.test_pd_equals_the_twin(worlds, 2, "sgdm", "ring", {})
    test_gossip.test_cpd_equals_the_twin(worlds, 2, "sign", compressed_twin.OPTIONS[0])


def test_quantized_allreduce(worlds: Worlds) -> None:
    test_quantized.test_all_ranks_get_the_same_estimate_of_the_mean(worlds, 2)
    test_quantized.test_traffic(worlds, 2, 1)
    test_quantized.test_decentralize_gives_the_same_model(worlds, 2)


def test_compressed_gradients_equal_the_simulation(worlds: Worlds) -> None:
    test_gather.test_equals_the_plain_simulation(worlds, "sign", 2, False)
    test_shared.test_equals_numpy(worlds, 2, test_shared.BLOCKS, False, {})
