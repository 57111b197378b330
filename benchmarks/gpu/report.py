"""Format the stored results as Markdown tables."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean

from benchmarks.jsonl import Row
from benchmarks.markdown import markdown, spread

ENGINES = {
    "alone": "no network",
    "one-process": "one process",
    "half-batch": "one process, half of the batch",
    "ddp": "DDP",
    "bf16-hook": "DDP, bf16 hook",
    "powersgd": "DDP, PowerSGD of rank 4",
    "fsdp2": "FSDP2",
    "zero3": "ZeRO-3",
}


def tables(rows: Sequence[Row]) -> str:
    """Return the tables of each device and version of torch."""
    parts = []
    for setup in dict.fromkeys((row["device"], row["torch"]) for row in rows):
        own = [row for row in rows if (row["device"], row["torch"]) == setup]
        parts.append("{device}, torch {torch}, Triton {triton}, NCCL {nccl}".format(**own[0]))
        for kind, table in (("link", _links), ("loss", _loss), ("overhead", _overhead), ("codecs", _codecs)):
            if selected := [row for row in own if row["name"].startswith(kind)]:
                parts.append(markdown(table(selected)))
    return "\n\n".join(parts)


def _links(rows: Sequence[Row]) -> list[dict[str, str]]:
    seeds_of = _by_setup(rows)
    seconds = {name: [row["seconds_per_step"] for row in seeds] for name, seeds in seeds_of.items()}
    lines = []
    for name, seeds in seeds_of.items():
        _, model, engine, method, gbits = name.split(":")
        alone = seconds.get(f"link:{model}:alone:plain:0")
        lines.append(
            {
                "Model": model,
                "Setup": _setup(engine, method),
                "Gbit/s": gbits if int(gbits) else "",
                "Seeds": str(len(seeds)),
                "Step (s)": spread(seconds[name], ".2f"),
                "Speed, of that without a network": f"{fmean(alone) / fmean(seconds[name]):.0%}" if alone else "",
                "Bits per parameter": f"{fmean(row['bits_per_parameter'] for row in seeds):.1f}",
                "Peak GPU memory (GB)": f"{max(row['peak_gpu_bytes'] for row in seeds) / 1e9:.1f}",
            }
        )
    return lines


def _loss(rows: Sequence[Row]) -> list[dict[str, str]]:
    loss_of = {row["name"]: row["loss"] for row in rows}
    lines = []
    for name, seeds in _by_setup(rows).items():
        _, model, engine, method = name.split(":")
        oracles = [loss_of.get(row["name"].replace(name, f"loss:{model}:one-process:plain")) for row in seeds]
        excess = [row["loss"] / oracle - 1 for row, oracle in zip(seeds, oracles, strict=True) if oracle]
        lines.append(
            {
                "Model": model,
                "Setup": _setup(engine, method),
                "Tokens per step": f"{seeds[0]['tokens_per_step']:,}",
                "Seeds": str(len(seeds)),
                "Test loss": spread([row["loss"] for row in seeds], ".4f"),
                "Over that of one process": spread(excess, "+.2%"),
            }
        )
    return lines


def _overhead(rows: Sequence[Row]) -> list[dict[str, str]]:
    lines = []
    for row in rows:
        _, model, engine, method, host_size = row["name"].split(":")
        lines.append(
            {
                "Model": model,
                "Setup": _setup(engine, method),
                "GPUs per host": host_size,
                "Launches": f"{row['launches']:,.0f}",
                "Host (ms)": f"{row['host_ms']:.1f}",
                "Kernels (ms)": f"{row['kernel_ms']:.1f}",
                "PCIe up / down (ms)": f"{row['upload_ms']:.0f} / {row['download_ms']:.0f}",
                "GPU memory (GB)": f"{row['peak_gpu_bytes'] / 1e9:.2f}",
            }
        )
    return lines


def _codecs(rows: Sequence[Row]) -> list[dict[str, str]]:
    times = rows[-1]["ms_per_billion"]
    return [{"Operation": name, "ms per billion values": f"{ms:.1f}"} for name, ms in times.items()]


def _setup(engine: str, method: str) -> str:
    if method == "plain":
        return ENGINES[engine]
    algorithm, _, period = method.partition("-")
    setup = f"{ENGINES[engine]} + `{algorithm}`"
    if not period:
        return setup
    return f"{setup} at 1/{period}" if algorithm == "sparse" else f"{setup} with a period of {period}"


def _by_setup(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """Group the rows whose names differ only in the seed."""
    seeds_of = defaultdict(list)
    for row in rows:
        seeds_of[row["name"].rpartition(":")[0]].append(row)
    return seeds_of
