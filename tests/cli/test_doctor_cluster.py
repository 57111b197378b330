"""`decent-opt doctor` on several hosts: the report, and the verdict."""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path
from unittest import mock

import pytest
import torch

from benchmarks.cluster import Cluster, wait_for, why_not
from decent_opt.cli import quantities
from decent_opt.cli.doctor import cluster_checks, host_checks
from decent_opt.collectives import memory
from decent_opt.communication.bandwidth_test import FAST_BITS_PER_GPU, UNCERTAIN_BITS_PER_GPU, Bandwidth
from decent_opt.testing import RankPool

ROOT = Path(__file__).parents[2]


def report_of(rank: int, nodes: str, versions: dict[str, str]) -> tuple[bool, str]:
    """Run the check with each rank on its node. Node 1 has other versions and an unused adapter."""
    is_odd = nodes[rank] == "1"
    with (
        mock.patch.dict(os.environ, GROUP_RANK=nodes[rank]),
        mock.patch.object(host_checks, "versions", return_value=host_checks.versions() | (versions if is_odd else {})),
        mock.patch.object(host_checks, "rdma_obstacles", return_value=["Plug it in."] * is_odd),
        mock.patch.object(cluster_checks, "LARGEST", 2**16),
        mock.patch.object(cluster_checks.bandwidth_test, "_SIZES", (2**20,)),
        redirect_stdout(io.StringIO()) as output,
    ):
        return cluster_checks.report(torch.device("cpu")), output.getvalue()


@pytest.mark.parametrize("nodes", ["0011", "001"])
def test_rdma_comes_first_and_the_verdict_last(ranks: RankPool, nodes: str) -> None:
    (passed, output), *others = ranks.run(report_of, len(nodes), (nodes, {"torch": "2.9.1"}))
    assert passed and set(others) == {(True, "")}
    assert re.match(r"On \S+ \(node 1\): NCCL would not use the RDMA adapter.*\n  \* Plug it in\.", output)
    assert re.search(r"\ntorch +\S+ \(node 0\): \S+\n +\S+ \(node 1\): 2\.9\.1\n", output)
    for row in ("interface .* for gloo", "host memory .* the cache may take", "all-gather .*bit/s per host"):
        assert re.search(f"^{row}", output, re.MULTILINE)
    for row in ("send and receive", "latency"):
        assert re.search(f"^{row} +{'[0-9]' if nodes == '0011' else 'not measured, because'}", output, re.MULTILINE)
    *_, measured = map(quantities.BANDWIDTH.read, re.findall(r"(\S+ \S+bit/s) per host", output))
    assert quantities.BANDWIDTH.read(re.search(r"`--bandwidth (\S+)`", output)[1]) == measured
    assert re.fullmatch(r"Verdict: .*--compare.* The hosts differ in torch; .*", output.splitlines()[-1])


def test_different_versions_of_this_package_fail(ranks: RankPool) -> None:
    (passed, output), other = ranks.run(report_of, 2, ("01", {"decent-opt": "0.0.1"}))
    assert not passed and other == (False, "")
    assert output.endswith("cannot train together. Install the same version of decent-opt on all hosts.\n")


@pytest.mark.parametrize(
    ("bits", "has_nccl", "has_unused_rdma", "expected"),
    [
        (None, True, False, "all ranks are on one host"),
        (1e9, True, False, "the network is slow (1 Gbit/s per GPU)"),
        (1e9, True, True, "fix RDMA first"),
        (1e8, False, True, "the network is slow (100 Mbit/s per rank)"),
        (0.99 * FAST_BITS_PER_GPU, True, False, "times plain and compressed steps"),
        (UNCERTAIN_BITS_PER_GPU, True, False, "times plain and compressed steps"),
        (0.99 * UNCERTAIN_BITS_PER_GPU, True, False, "Below 5 Gbit/s, `decent-opt run` always compresses"),
        (FAST_BITS_PER_GPU, True, False, "trains uncompressed unless you name a method"),
        (FAST_BITS_PER_GPU, False, False, "With gloo, `decent-opt run` always compresses"),
    ],
)
def test_verdict(bits: float | None, has_nccl: bool, has_unused_rdma: bool, expected: str) -> None:
    assert expected in cluster_checks.verdict(bits and Bandwidth(bits), has_nccl, has_unused_rdma, [])


@pytest.mark.parametrize(
    ("bits", "link_bits", "ranks", "backend", "flags"),
    [
        (238e6, 191e6, 1, "gloo", "--bandwidth 191mbit"),
        (55e6, 96e6, 2, "gloo", "--bandwidth 192mbit"),
        (90e6, 0.0, 2, "gloo", "--bandwidth 180mbit"),
        (3e9, 1e9, 8, "sockets", "--bandwidth 24gbit"),
        (11e9, 1e9, 8, "rdma", "--network rdma --bandwidth 88gbit"),  # The planner would assume TCP.
    ],
)
def test_the_advised_bandwidth_was_reached(bits: float, link_bits: float, ranks: int, backend: str, flags: str) -> None:
    with mock.patch.object(cluster_checks, "nccl_may_use_rdma", return_value=backend != "sockets"):
        assert f"`{flags}`" in cluster_checks.planner_flags(Bandwidth(bits), link_bits, ranks, backend != "gloo")


def test_a_lower_bound_does_not_make_a_network_slow() -> None:
    text = cluster_checks.verdict(Bandwidth(1e9, is_lower_bound=True), True, False, [])
    assert text.startswith("with at least 1 Gbit/s per GPU, the gain depends")


def test_the_reported_budget_is_that_of_the_cache() -> None:
    assert host_checks.CACHE_SHARE == memory._SHARE


def test_a_faster_interface_is_pointed_out() -> None:
    with (
        mock.patch.multiple(host_checks, interface_speeds=lambda: {"eno1": 1000, "ens5": 25000}),
        mock.patch.multiple(host_checks, gloo_interface=lambda: "eno1"),
        mock.patch.object(host_checks.dist, "get_backend", return_value="gloo"),
    ):
        assert host_checks.host_facts()["interface"].startswith("eno1 (1 Gbit/s) for gloo; if ens5 (25 Gbit/s) reaches")


def test_a_wrong_interface_is_named_before_connecting(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "nosuch0")
    assert not cluster_checks.run()
    assert "got 'nosuch0'" in capsys.readouterr().err


@pytest.mark.long
def test_under_torchrun_on_one_host() -> None:
    words = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(
        [*words, "-m", "decent_opt.cli", "doctor"], env=environment, capture_output=True, text=True, timeout=280
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1].startswith("Verdict: all ranks are on one host")


@pytest.mark.long
def test_the_bandwidth_is_that_of_the_link(tmp_path: Path) -> None:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    command = ["sh", "-c", f"exec {sys.executable} -m decent_opt.cli doctor > {tmp_path}/$RANK"]
    with Cluster(2, rate=5 * 10**7, name=f"do{os.getpid()}d") as cluster:
        size = {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "PYTHONPATH": str(ROOT)}
        started = [
            cluster.start(
                rank // 2, command, **size, RANK=str(rank), LOCAL_RANK=str(rank % 2), GROUP_RANK=str(rank // 2)
            )
            for rank in range(4)
        ]
        assert wait_for(started, 250) == [0] * 4
    said = (tmp_path / "0").read_text("utf-8")
    rates = re.findall(r"([0-9.]+) Mbit/s per host", said)
    assert len(rates) == 2 and all(25 < float(rate) < 55 for rate in rates), said
    assert "Verdict: the network is slow" in said
    assert float(re.search(r"--bandwidth ([0-9.]+)mbit", said)[1]) <= 50


@pytest.mark.parametrize(
    ("bandwidth", "link_bits", "has_nccl", "expected"),
    [
        (Bandwidth(327e6), 5.44e9, False, "only 327 Mbit/s per rank, but send and receive 5.44 Gbit/s"),
        (Bandwidth(3e9), 20e9, False, "busy CPUs"),
        (Bandwidth(1e9), 10e9, True, "NCCL_SOCKET_IFNAME"),
        (Bandwidth(UNCERTAIN_BITS_PER_GPU), 25e9, True, "NCCL_SOCKET_IFNAME"),
        (Bandwidth(1e9), 2e9, False, "the network is slow"),
        (Bandwidth(2e7), 1e8, False, "the network is slow"),  # by either measurement
        (Bandwidth(1e9, is_lower_bound=True), 10e9, False, "the gain depends"),
    ],
)
def test_verdict_names_a_gap_between_its_measurements(
    bandwidth: Bandwidth, link_bits: float, has_nccl: bool, expected: str
) -> None:
    assert expected in cluster_checks.verdict(bandwidth, has_nccl, False, [], link_bits)
