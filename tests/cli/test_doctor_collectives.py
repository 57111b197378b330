"""The benchmarks of `decent-opt doctor --gpu` on CPU ranks, with a small layer."""

from __future__ import annotations

import os
import re
import time
from typing import Any
from unittest import mock

import pytest
import torch

from decent_opt.allreduce.sharded.all_gather import CachedAllGather
from decent_opt.allreduce.sharded.held import HeldSums
from decent_opt.allreduce.sharded.host import Host
from decent_opt.cli.doctor import collective_benchmarks, gpu_checks
from decent_opt.cli.doctor.outcomes import attempt
from decent_opt.testing import RankPool

INSIDE = "collectives: inside a host"
ACROSS = "collectives: across hosts"
FIGURES = {
    INSIDE: r"all-gather \S+ GB/s \(plain: \S+\); reduce-scatter \S+ GB/s \(plain: \S+\)",
    ACROSS: r"all-gather \S+ ms, cached \S+ \(plain: \S+\); reduce-scatter \S+ ms, held \S+ \(plain: \S+\)",
}
Result = tuple[bool | None, str]


def check(rank: int, name: str, nodes: str, budget: float = 1e9) -> Result:
    with (
        mock.patch.dict(os.environ, GROUP_RANK=nodes[rank]),
        mock.patch.multiple(collective_benchmarks, LAYER_PARAMETERS=2**18, BUDGET_SECONDS=budget, _REPEATS=1),
        mock.patch("decent_opt.allreduce.sharded.group._groups", {}),  # Earlier tests had other hosts.
    ):
        return attempt(dict(gpu_checks.all_checks())[name], torch.device("cpu"))


@pytest.mark.parametrize("world_size", [2, 16, 24, 1024])
def test_sizes_grow_to_one_layer(world_size: int) -> None:
    sizes = collective_benchmarks._shard_sizes(world_size)
    assert sizes == sorted(sizes) and sizes[0] < 2**16
    assert sizes[-1] * world_size == pytest.approx(218e6, rel=0.001)


@pytest.mark.parametrize("name", [INSIDE, ACROSS])
@pytest.mark.parametrize(("nodes", "start"), [("0000", "2 emulated hosts; 0.262M"), ("010", "2 hosts; 0.27M")])
def test_all_ranks_report_the_same_figures(ranks: RankPool, name: str, nodes: str, start: str) -> None:
    ((passed, found),) = set(ranks.run(check, len(nodes), (name, nodes)))
    assert passed and re.fullmatch(f"{start} parameters; {FIGURES[name]}", found), found


def test_hosts_of_one_rank_skip_the_check_inside_a_host(ranks: RankPool) -> None:
    reason = "needs a host with two or more ranks, got 2 emulated hosts with one each"
    assert ranks.run(check, 2, (INSIDE, "00")) == [(None, reason)] * 2


def check_with_a_slow_clock_on_rank_1(rank: int) -> Result:
    clock = mock.Mock(perf_counter=lambda: time.perf_counter() * (1e9 if rank else 1))
    with mock.patch.object(collective_benchmarks, "time", clock):
        return check(rank, ACROSS, "00", budget=1e3)


def test_all_ranks_stop_growing_if_one_is_slow(ranks: RankPool) -> None:
    ((passed, found),) = set(ranks.run(check_with_a_slow_clock_on_rank_1, 2))
    assert passed and "; 0.0655M parameters (limited by time); " in found, found


def strict_all_gathers(rank: int) -> int:
    strict = CachedAllGather._update_strictly_
    with mock.patch.object(CachedAllGather, "_update_strictly_", autospec=True, side_effect=strict) as spy:
        check(rank, ACROSS, "00", budget=0)
    return spy.call_count


def test_only_the_all_gather_that_fills_the_cache_is_strict(ranks: RankPool) -> None:
    assert ranks.run(strict_all_gathers, 2) == [1, 1]


def check_with_a_fault_on_rank_1(rank: int, name: str, owner: type, method: str) -> Result:
    original = getattr(owner, method)

    def faulty(self: Any, *args: Any, **options: Any) -> None:
        original(self, *args, **options)
        if rank == 1 and owner is HeldSums:
            for buffer in self._buffers.values():
                buffer.zero_()
        elif rank == 1 and owner is CachedAllGather:
            args[0][0] += 1  # in rank 0's shard, which this rank's own checksums do not cover
        elif rank == 1:
            args[0].mul_(1.5)

    with mock.patch.object(owner, method, faulty):
        return check(rank, name, "0000")


@pytest.mark.parametrize(
    ("name", "owner", "method", "message"),
    [
        (INSIDE, Host, "all_gather_", "should be bit-identical"),
        (INSIDE, Host, "reduce_scatter_", "expected at most 0.02"),
        (ACROSS, CachedAllGather, "gather_", "should be bit-identical"),
        (ACROSS, HeldSums, "add", "expected at most 0.12"),
    ],
)
def test_wrong_results_fail_the_check(ranks: RankPool, name: str, owner: type, method: str, message: str) -> None:
    results = ranks.run(check_with_a_fault_on_rank_1, 4, (name, owner, method))
    assert any(passed is False and message in found for passed, found in results), results
