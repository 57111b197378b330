"""`decent-opt plan` reads everyday spellings, and never takes bytes for bits."""

from __future__ import annotations

from dataclasses import replace

import pytest
from typer.testing import CliRunner

from decent_opt.cli import app, quantities
from decent_opt.cli.plan.options import read_gpu
from decent_opt.errors import ConfigError
from decent_opt.planner.workload import GPU_MODELS


@pytest.mark.parametrize(
    ("quantity", "value", "spellings"),
    [
        (quantities.BANDWIDTH, 1e10, "10G|10g|10Gb|10Gb/s|10 Gbps|10GbE|10GigE|10 Gbits/sec|10GBit/s|10000M|.01Tbps"),
        (quantities.MEMORY, 80e9, "80G|80GB|80 gb|0.08T"),
        (quantities.HOST_MEMORY, 2**40, "1TiB|1024Gi"),
        (quantities.STEP, 90, "90|90s|90 sec|1.5min"),
        (quantities.STEP, 1e-5, "10us|1e-5"),
        (quantities.LATENCY, 5e-5, "50us|50 \u00b5s|50\u03bcs|.05ms"),
        (quantities.TOKENS, 1048576, "1,048,576|1_048_576|1.048576E6"),
    ],
    ids=lambda value: getattr(value, "field", ""),
)
def test_quantities(quantity: quantities.Quantity, value: float, spellings: str) -> None:
    for text in spellings.split("|"):
        assert quantity.read(text) == pytest.approx(value), text


def test_a_decimal_with_a_unit_is_exact() -> None:
    assert quantities.STEPS.read("16.1K") == 16_100
    assert quantities.PARAMETERS.read("4.1M") == 4_100_000


@pytest.mark.parametrize(
    ("text", "bits"),
    [
        ("10GB/s", "80gbit"),
        ("10 GBps", "80gbit"),
        ("10GB", "80gbit"),
        ("125MB/s", "1000mbit"),
        ("1GiB/s", "8.58993gbit"),
    ],
)
def test_a_rate_in_bytes_is_answered_with_the_rate_in_bits(text: str, bits: str) -> None:
    with pytest.raises(ConfigError, match=f"must be in bits, .*; write {bits}, or "):
        quantities.BANDWIDTH.read(text)


@pytest.mark.parametrize(
    ("quantity", "text"), [(quantities.MEMORY, "80gbit"), (quantities.BANDWIDTH, "2,500G"), (quantities.STEP, "0,250")]
)
def test_ambiguous_quantities_are_rejected(quantity: quantities.Quantity, text: str) -> None:
    with pytest.raises(ConfigError, match=f"--{quantity.field} must be"):
        quantity.read(text)


@pytest.mark.parametrize(
    ("name", "key"),
    [
        *((key, key) for key in GPU_MODELS),
        ("A100-80GB", "a100"),
        ("a100_80g", "a100"),
        ("NVIDIA A100-SXM4-40GB", "a100-40gb"),
        ("NVIDIA H100 80GB HBM3", "h100"),
        ("H100 SXM", "h100"),
        ("NVIDIA H100 PCIe", "h100-pcie"),
        ("NVIDIA GeForce RTX 4090", "rtx4090"),
        ("NVIDIA RTX A6000", "a6000"),
        ("L40S 48 GB", "l40s"),
    ],
)
def test_gpu_names(name: str, key: str) -> None:
    assert read_gpu(name) == GPU_MODELS[key]


def test_a_pcie_card_has_no_nvlink() -> None:
    assert read_gpu("NVIDIA A100 80GB PCIe") == replace(GPU_MODELS["a100"], interconnect="pcie")


@pytest.mark.parametrize("name", ["A10G", "H100 NVL", "H100-94GB", "RTX 3090 Ti", "RTX 6000", "L40", ""])
def test_another_gpu_is_not_taken_for_a_similar_one(name: str) -> None:
    with pytest.raises(ConfigError, match="--gpu must be one of"):
        read_gpu(name)


def test_everyday_spellings_give_the_same_plan() -> None:
    job = "plan --parameters 1B --tokens 64K --hosts 2 --gpus-per-host 2 --json --bandwidth"
    exact = "10gbit --gpu a100 --network rdma --engine zero3 --precision bf16 --optimizer adamw8bit --inside pcie"
    everyday = (
        "10G --gpu A100-80GB --network InfiniBand --engine ZeRO-3 --precision bfloat16 --optimizer adamw_8bit "
        "--inside PCI-E --device cuda"
    )
    first, second = (CliRunner().invoke(app, f"{job} {options}".split()) for options in (exact, everyday))
    assert first.exit_code == 0, first.output
    assert second.output == first.output
    wrong = CliRunner().invoke(app, f"{job} 10G --gpu a100 --network pigeon".split())
    assert (wrong.exit_code, wrong.stderr) == (2, "decent-opt: --network must be one of tcp, rdma, got 'pigeon'\n")
