"""What `decent-opt plan` says about its recommendation: its costs, its assumptions, and idle GPUs."""

from __future__ import annotations

from collections.abc import Sequence

from decent_opt.cli.tables import rounded
from decent_opt.cli.topology_report import in_bytes
from decent_opt.theory import message_sizes
from decent_opt.theory.methods import DEFAULT_BITS
from decent_opt.theory.plan import Row, default_row
from decent_opt.theory.time import Job

MOSTLY_IDLE = 0.5  # of a step


def tradeoff(rows: Sequence[Row]) -> str:
    """Return what a recommended method gains over the launcher's default and what it costs, or "" for the default."""
    best = rows[0]
    method = best.method
    default = default_row(rows)
    if default is None or best is default or method.baseline:
        return ""
    costs = []
    if best.needs > 1.01 * default.needs:
        costs.append(f"{in_bytes(best.needs - default.needs)} more memory per GPU")
    if method.mixes == "shards":
        costs.append("a different shard layout, also in checkpoints")
    if method.local_steps:
        costs.append("replicas that differ, and possibly a higher loss")
    elif method.options.get("bits", DEFAULT_BITS) < DEFAULT_BITS:
        costs.append("noisier gradients")
    gain = f"That is {rounded(default.to_loss / best.to_loss)}x as fast as the default."
    if default.too_large:
        gain = "The default does not fit."
    return f"{gain} The cost: {'; '.join(costs)}." if costs else gain


def host_costs(row: Row) -> str:
    """Return a row's host memory and PCIe time, or "" if it uses neither."""
    if not row.host_bytes:
        return ""
    text = f"Each host needs {in_bytes(row.host_bytes)} of memory"
    if row.cache_bytes:
        share = "for the cache" if row.cache_bytes == row.host_bytes else f"({in_bytes(row.cache_bytes)} for the cache)"
        text += f" {share}; set cache_gb (per rank) if the cache exceeds half of what is free"
    return f"{text}. PCIe copies take {rounded(row.pcie_seconds)} s per step." if row.pcie_seconds else f"{text}."


def idle_warning(row: Row) -> str:
    """Return a warning with the remedy if the devices would wait for most of each step, and otherwise ""."""
    if 1 - row.trains <= MOSTLY_IDLE:
        return ""
    if row.micro_batch_wait > row.seconds * (1 - row.trains) / 2:
        cause = "in every micro-batch. Raise --micro-batch if memory allows"
    else:
        cause = "once per step. Use more tokens per step, or a faster network"
    return f"Warning: the GPUs would idle {min(0.99, 1 - row.trains):.0%} of the time, mostly waiting {cause}."


def weight_range(rows: Sequence[Row], job: Job) -> str:
    """Return how the default's traffic depends on the learning rate, or "" if it sends no weights."""
    default = default_row(rows)
    if default is None or default.sent_between is None:
        return ""
    if job.precision == "fp32":
        return "The default sends float32 weights uncompressed; gather them in bf16 (--precision)."
    least, most = map(in_bytes, default.sent_between)
    assumed = f"--learning-rate {message_sizes.learning_rate(job):g}"
    if not job.lora_rank:
        assumed += f" and --weight-rms {job.weight_rms:g}"
    return f"The default sends {least} to {most}, depending on how much the weights change; the table has {assumed}."
