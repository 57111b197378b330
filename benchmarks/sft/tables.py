"""The Markdown tables of the manual, from stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from statistics import median

from benchmarks import jsonl
from benchmarks.markdown import markdown, megabytes
from benchmarks.sft.job import DEFAULT, HALF, HOSTS, PLAIN, SPARSE
from benchmarks.sft.studies import STUDIES

LAST_STEPS = 7  # of a run of `sparse`, in which it keeps its final share


def table(study: str, rows: Sequence[jsonl.Row]) -> str:
    """Return the table of a study."""
    found = [jsonl.find(rows, asdict(job)) for job in STUDIES[study]]
    if study == "headline":
        return markdown([_headline(row) for row in found])
    if study == "loss":
        return markdown([_loss(row, plain=found[0]) for row in found])
    if study == "sparse":
        return markdown([_sizes(row) for row in found])
    if study == "shares":
        return markdown([_shares(row) for row in found])
    return markdown([_details(row) for row in found])


def _headline(row: jsonl.Row) -> dict[str, str]:
    return {
        "Setup": _setup(row),
        **_traffic(row),
        "Step, 100 Mbit/s": f"{median(row['slow_seconds']):.0f} s",
        "Step, 1 Gbit/s": f"{median(row['seconds']):.0f} s",
        "Model memory per rank (MB)": _memory(row),
    }


def _details(row: jsonl.Row) -> dict[str, str]:
    seconds = row["seconds"]
    return {
        "Setup": _setup(row),
        **_traffic(row),
        "Bits per weight": _weight_bits(row),
        "Step (s)": f"{median(seconds):.1f} ({min(seconds):.1f}-{max(seconds):.1f})",
        "Model memory (MB)": _memory(row),
    }


def _sizes(row: jsonl.Row) -> dict[str, str]:
    return {
        "Setup": _setup(row),
        "MB per step": megabytes(row["bytes"]),
        "Bits per weight": _weight_bits(row),
        "Model memory (MB)": _memory(row),
    }


def _shares(row: jsonl.Row) -> dict[str, str]:
    bits = 8 * median(row["slow_bytes"][-LAST_STEPS:]) / row["parameters"]
    return {
        "Mbit/s": str(row["slow_mbit"]),
        "Setup": _setup(row),
        "Final `tau`": f"1/{row['slices'][-1]}",
        "Step (s)": f"{median(row['slow_seconds'][-LAST_STEPS:]):.1f}",
        "Bits per parameter": f"{bits:.2f}",
        "All slow steps (s)": f"{sum(row['slow_seconds']):.0f}",
        "All slow steps (MB)": megabytes(sum(row["slow_bytes"])),
        "Loss": "{:.3f} to {:.3f}".format(*row["eval_losses"]),
    }


def _loss(row: jsonl.Row, plain: jsonl.Row) -> dict[str, str]:
    before, after = row["eval_losses"]
    return {
        "Setup": _setup(row),
        "Loss before": f"{before:.4f}",
        "Loss after": f"{after:.4f}",
        "vs. plain": "" if row is plain else f"{after / plain['eval_losses'][-1] - 1:+.2%}",
        "Bits per weight": _weight_bits(row),
    }


def _setup(row: jsonl.Row) -> str:
    names = {PLAIN: "", DEFAULT: " + **decent-opt**", SPARSE: " + **`sparse`**", HALF: " + `sparse`, `tau=0.5`"}
    return row["layout"] + names[row["method"]]


def _traffic(row: jsonl.Row) -> dict[str, str]:
    on_ring = megabytes(row["ring_bytes"]) if row["method"] == PLAIN else ""
    return {"MB per step": megabytes(row["bytes"]), "On a ring": on_ring}


def _weight_bits(row: jsonl.Row) -> str:
    sent_weights = row["trained"] * (HOSTS - 1) / HOSTS
    return f"{8 * row['weight_bytes'] / sent_weights:.2f}" if row["weight_bytes"] else ""


def _memory(row: jsonl.Row) -> str:
    return megabytes(row["memory"]) + (f" + {megabytes(row['cache'])}" if row["cache"] else "")
