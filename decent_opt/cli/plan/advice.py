"""What `decent-opt plan` advises: a method, its command and its costs, and how to make a job fit."""

from __future__ import annotations

import json
import math
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from decent_opt.cli.tables import in_bytes, rounded
from decent_opt.communication.bandwidth_test import FAST_BITS_PER_GPU, UNCERTAIN_BITS_PER_GPU
from decent_opt.integrations._internal.launcher.comparison import CERTAIN_GAIN, CLEAR_GAIN, PLAIN_STEPS
from decent_opt.theory import message_sizes
from decent_opt.theory.host_memory import SLAB, cache_budget
from decent_opt.theory.methods import BF16_HOOK, CPD, DEFAULT_BITS, MEGATRON_INSTANCES, SHARDED_DDP, Method, methods
from decent_opt.theory.plan import memory_per_gpu, memory_per_host, missing_resources, split_micro_batches
from decent_opt.theory.recommendation import (
    ERROR,
    WORTH_IT,
    Row,
    Verdict,
    best_baseline,
    default_row,
    is_clearly_faster,
    own_baseline,
    verdict,
)
from decent_opt.theory.time import Job
from decent_opt.theory.workload import ModelShape

WIDTH = 100  # columns of everything that `decent-opt plan` prints

BASELINE_SETUP = {
    BF16_HOOK: "Add to your script: model.register_comm_hook(None, default_hooks.bf16_compress_hook)",
    SHARDED_DDP: "Call fully_shard with a (replicas, GPUs per shard group) mesh.",
    MEGATRON_INSTANCES: "Set Megatron's num_distributed_optimizer_instances to the number of hosts.",
}
ENGINES = {None: "FSDP2", "fsdp2": "FSDP2", "zero3": "ZeRO-3", "zero2": "ZeRO-2", "megatron": "Megatron"}


def command(method: Method, job: Job, compare: bool = False, always: bool = False) -> str:
    """Return the shell command that starts `train.py` with a baseline or with a method that the launcher supports.

    Args:
        compare: Whether the launcher also times plain steps.
        always: Whether to name the method, so that the launcher does not step aside on a fast network.
    """
    if job.single_host:
        torchrun = f"torchrun --standalone --nproc-per-node {job.workers} train.py"
    else:
        torchrun = (
            f"torchrun --nnodes {job.hosts} --nproc-per-node {job.gpus_per_host} \\\n"
            "    --node-rank $NODE_RANK --master-addr $MASTER_ADDR train.py"
        )
    if method.baseline:
        return torchrun
    launcher = f"decent-opt run {'--compare ' * compare}{_config_flag(method, always)}--"
    if len(launcher) + len(torchrun.splitlines()[0]) < WIDTH - 2:
        return f"{launcher} {torchrun}"
    # Only JSON text is long enough to be wrapped, and it may contain line breaks.
    lines = textwrap.wrap(launcher, WIDTH - 10, subsequent_indent="    ", break_on_hyphens=False)
    last = lines.pop()
    if last.strip() == "--":
        last = f"{lines.pop()} --"
    return "\n".join([*lines, f"{last} \\", f"    {torchrun}"])


def launcher_options(method: Method) -> dict[str, Any]:
    """Return a method's options for `decent-opt run`. With local steps, only `cpd` detects hosts."""
    needs_hosts = method.local_steps and method.mixes == "hosts" and method.key != CPD
    return method.options | ({"host_size": "auto"} if needs_hosts else {})


def _config_flag(method: Method, always: bool) -> str:
    """Return the shortest `--config` that selects a method, followed by a space; nothing for the default."""
    if method.quantized:  # the default, which detects hosts itself
        implied: dict[str, object] = {"algorithm": "allreduce", "bits": DEFAULT_BITS, "host_size": "auto"}
        needed = {name: value for name, value in method.options.items() if implied.get(name) != value}
        options = {"algorithm": "allreduce"} | needed if always else needed
    else:
        options = launcher_options(method)
    if not options:
        return ""
    if options.keys() == {"algorithm"}:
        return f"--config {options['algorithm']} "
    return f"--config '{json.dumps(options)}' "


def setup(method: Method, job: Job | None = None) -> str:
    """Return what the script must do for the command to match the plan, or "" if any DDP script will do."""
    if not method.sharded:
        return BASELINE_SETUP.get(method.name, "")
    if job is not None and job.uses_megatron:
        return BASELINE_SETUP.get(method.name, "Your script must set use_distributed_optimizer.")
    engine = "FSDP2" if job is None or method.name == SHARDED_DDP else ENGINES[job.engine]
    if method.mixes == "world":
        text = f"Your script must shard the model over all GPUs with {engine}."
        if "micro_batches" in method.options:
            text += " Set micro_batches to its gradient accumulation steps; with the Trainer, plan with --trainer."
        return text
    text = BASELINE_SETUP.get(method.name, f"Your script must use {engine}; each shard group gets one replica.")
    if engine != "FSDP2" or method.local_steps or (job is not None and job.trainer):
        return text
    if job is not None and job.accumulation > 1:
        return f"{text} Call set_requires_all_reduce(False) for all micro-batches but the last."
    return text


# -- the recommendation ------------------------------------------------------------------------------------------------

MOSTLY_IDLE = 0.5  # of a step
SHORT_SEQUENCE = 128  # tokens
FEWEST_PARAMETERS = 1000
SLOW_COMPARISON = 600  # seconds
TRIAL = 10  # a trial run has this many times fewer steps than the whole run


def answer(rows: Sequence[Row], job: Job) -> str:
    """Return the recommendation as one sentence."""
    best = rows[0]
    baseline = best_baseline(rows)
    plain = spoken(baseline.method, job)
    speed = speedup(best, baseline)
    found = verdict(rows)
    if found is Verdict.NOTHING_FITS:
        return f"Nothing fits: {plain} needs an estimated {_memory_needs(best.needs, best.host_bytes)}."
    if found is Verdict.DEFAULT:
        return f"Use the default: an estimated {speed} as fast as {plain}, the best plain layout that fits."
    if found is Verdict.UNDECIDED:
        how = " with this command, which compares by itself on such a network" if best.compares else ""
        return (
            f"The estimate cannot decide: the default is {speed} as fast as {plain}, which is within the planner's "
            f"error of {ERROR:.0%}. Measure it{how}:"
        )
    return f"Use {spoken(best.method, job)}: {_why_plain(rows, job)}."


def _why_plain(rows: Sequence[Row], job: Job) -> str:
    default = default_row(rows)
    if default is None or (job.single_host and default.too_large and rows[0].method.sharded):
        return "a model that is sharded inside one host has nothing to compress"
    if default.steps_aside:
        return f"`decent-opt run` steps aside from {FAST_BITS_PER_GPU / 1e9:g} Gbit/s per GPU, which this link reaches"
    if rows[0].hardly_waits:
        return f"it is estimated to wait for the network less than {WORTH_IT - 1:.0%} of the time"
    if default.too_large:
        return "the default is estimated not to fit in memory"
    if not is_clearly_faster(rows[0], default):
        return f"neither the default nor another layout is faster by more than the planner's error of {ERROR:.0%}"
    return f"an estimated {speedup(rows[0], default)} as fast as the default"


def other_gain(rows: Sequence[Row], job: Job) -> str:
    """Return a note if the default is not recommended but clearly beats the script's own engine, or else ""."""
    default = default_row(rows)
    own = own_baseline(rows)
    if default is None or default.too_large or verdict(rows) is Verdict.DEFAULT or not is_clearly_faster(default, own):
        return ""
    engine = spoken(own.method, job)
    if default.steps_aside:
        return f"Compression is still estimated to be faster than {engine}; `decent-opt run --compare` measures it."
    return (
        f"The default needs no other layout, and is estimated to be faster than {engine}. A comparison measures only "
        f"that gain, so time {spoken(best_baseline(rows).method, job)} in a run of its own."
    )


def micro_batch_caveat(rows: Sequence[Row], job: Job) -> str:
    """Return the micro-batches behind a stated gain over an engine whose traffic grows with their number, or ""."""
    own = own_baseline(rows)
    is_stated = verdict(rows) is Verdict.DEFAULT or bool(other_gain(rows, job))
    if not is_stated or not own.method.sharded or job.uses_megatron:
        return ""
    assumes = f"The gain over {spoken(own.method, job)} assumes"
    if not job.micro_batch_tokens:
        return f"{assumes} no gradient accumulation. `decent-opt plan --tokens` accounts for it."
    if not own.micro_batch_wait:
        return ""
    return (
        f"{assumes} {job.accumulation} micro-batches of {job.micro_batch_tokens:.0f} tokens per GPU, each of which "
        "repeats its traffic between hosts. Larger ones shrink the gain, so pass your --micro-batch."
    )


def unit_warning(micro_batch_tokens: float) -> str:
    """Return a warning if a batch size seems to count sequences, as the frameworks' options do, or else ""."""
    if micro_batch_tokens >= SHORT_SEQUENCE:
        return ""
    return (
        f"Warning: the tokens per GPU and forward pass are only {micro_batch_tokens:.3g}. --tokens and --micro-batch "
        "count tokens, so multiply a number of sequences by their length."
    )


def missing_units(parameters: float, latency: float) -> list[str]:
    """Return a warning for each value that is plausible only with a unit, as in `--parameters 7` or `--latency 20`."""
    warnings = []
    if parameters < FEWEST_PARAMETERS:
        warnings.append(f"Warning: --parameters is only {parameters:g}. For billions, write {parameters:g}B.")
    if latency >= 1:
        warnings.append(f"Warning: --latency is {latency:g} seconds. For milliseconds, write {latency:g}ms.")
    return warnings


def launcher_choice(rows: Sequence[Row]) -> str:
    """Return what the launcher does with NCCL on this link, or "" if `answer` says so or the default cannot run."""
    default = default_row(rows)
    if default is None or default.too_large or default.steps_aside:
        return ""
    lowest = f"{UNCERTAIN_BITS_PER_GPU / 1e9:g}"
    if not default.compares:
        return f"Below {lowest} Gbit/s per GPU, as here, `decent-opt run` compresses by default."
    return (
        f"From {lowest} to {FAST_BITS_PER_GPU / 1e9:g} Gbit/s per GPU, as here, `decent-opt run` compares by itself "
        f"unless you name a method, and compresses if that gains {CLEAR_GAIN - 1:.0%}."
    )


def comparison_cost(rows: Sequence[Row], job: Job) -> str:
    """Return how long the plain steps of a suggested or automatic comparison take if they are slow, or else ""."""
    seconds = PLAIN_STEPS * own_baseline(rows).seconds
    is_automatic = rows[0].compares and own_baseline(rows).seconds < CERTAIN_GAIN * rows[0].seconds
    if seconds < SLOW_COMPARISON or not (is_automatic or verdict(rows) is Verdict.UNDECIDED or other_gain(rows, job)):
        return ""
    duration = f"{rounded(seconds / 60)} minutes" if seconds < 7200 else f"{rounded(seconds / 3600)} hours"
    cause = "the comparison" if is_automatic else "--compare"
    return f"The {PLAIN_STEPS} plain steps of {cause} take an estimated {duration}."


def other_layout(rows: Sequence[Row]) -> Row | None:
    """Return the fastest row that trains like the default in another layout, if it clearly beats the recommendation."""
    alike = [row for row in rows if row.method.options.get("bits") == DEFAULT_BITS and not row.method.is_default]
    faster = [row for row in alike if not row.too_large and is_clearly_faster(row, rows[0])]
    return min(faster, key=lambda row: row.seconds, default=None)


def tradeoff(rows: Sequence[Row]) -> str:
    """Return what `other_layout` gains and what it costs, or "" if there is none."""
    row = other_layout(rows)
    if row is None:
        return ""
    change = "keeps the cache on the GPUs" if row.method.cached else "shards the model differently, also in checkpoints"
    return (
        f"Row {rows.index(row) + 1} trains like the default, but {change}: an estimated {speedup(row, rows[0])} as "
        f"fast as row 1, with {in_bytes(row.needs)} per GPU."
    )


def spoken(baseline: Method, job: Job) -> str:
    """Return a baseline's name as it reads in a sentence."""
    if baseline.mixes == "world":
        return f"plain {ENGINES[job.engine]}"
    names = {BF16_HOOK: "DDP with the bf16 hook", MEGATRON_INSTANCES: "plain Megatron with one instance per host"}
    return names.get(baseline.name, f"plain {baseline.name}")


def speedup(row: Row, other: Row) -> str:
    """Return a row's steps per second relative to another's, such as 1.06x."""
    return times(other.seconds / row.seconds)


def times(ratio: float) -> str:
    """Return a ratio as text, with the digits that matter near 1."""
    return f"{ratio:.2f}x" if 0.1 <= ratio < 2 else f"{rounded(ratio)}x"


def ways_to_fit(rows: Sequence[Row], job: Job, memory: float, host_memory: float) -> str:
    """Return how to make room for the job, or for a default that only its memory rules out, and otherwise ""."""
    best = rows[0]
    default = default_row(rows)
    if default is not None and (default.steps_aside or not is_clearly_faster(default, best)):
        default = None  # It is not worth more memory.
    if best.too_large:
        ways = [best.too_large, *_cheaper_training(best, job, memory, host_memory)]
        text = f"It would fit with {', or with '.join(ways)}."
        if default is None or not default.method.cached:
            return text
        added = _memory_needs(default.needs - best.needs, default.cache_bytes)
        return f"{text} That is for plain training: on the present hosts, the default adds {added}."
    if default is None or not default.too_large:
        return ""
    ways = [default.too_large] if default.method.sharded else []
    ways += _cheaper_training(default, job, memory, host_memory)
    return f"The default would fit with {', or with '.join(ways)}. Plan that job to see its speed." if ways else ""


def _cheaper_training(row: Row, job: Job, memory: float, host_memory: float) -> list[str]:
    """Return the changes to the job, such as offloading or LoRA, with each of which a method would fit a GPU."""
    if row.needs <= memory:
        return []
    ways = []
    eight_bit = job.optimizer == "adamw" and not (job.offload or job.uses_megatron)
    lora = 16 * ModelShape.typical(job.parameters).lora_per_rank
    changes = {
        "--precision bf16" + " --optimizer adamw8bit" * eight_bit: replace(job, precision="bf16", eight_bit=eight_bit),
        "--precision bf16 --lora 16": replace(job, precision="bf16", adapters=lora),
    }
    if job.adapters:
        changes = {"--precision bf16": replace(job, precision="bf16")}
    elif job.active_parameters:  # The adapters of a mixture of experts cannot be derived from its size.
        del changes["--precision bf16 --lora 16"]
    if row.method.sharded:
        if not (job.eight_bit or job.uses_megatron):
            changes = {"--offload": replace(job, offload=True)} | changes
        if job.optimizer != "muon":
            changes = {"--engine zero3": replace(job, engine="zero3")} | changes
    changes = {"half the micro-batch": split_micro_batches(job, 2)} | changes
    # More GPUs do not divide unsharded weights or gradients, so it is worth naming another engine together with them.
    keeps_unsharded = job.replicates_weights or job.reductions < job.accumulation
    same = (row.method.key, row.method.mixes)
    for change, changed in changes.items():
        method = next((method for method in methods(changed) if (method.key, method.mixes) == same), row.method)
        needs = memory_per_gpu(changed, method)
        missing = missing_resources(changed, method, memory, host_memory)
        if not missing:
            ways.append(f"{change} ({_memory_needs(needs, memory_per_host(changed, method))})")
        elif needs <= memory or (keeps_unsharded and changed.engine != job.engine):
            ways.append(" and ".join([change, *missing]))
    return ways


def _memory_needs(gpu_bytes: float, host_bytes: float) -> str:
    on_host = f" and {in_bytes(host_bytes)} per host" if host_bytes else ""
    return f"{in_bytes(gpu_bytes)} per GPU{on_host}"


def comparison(best: Row, job: Job) -> str:
    """Return advice to check the loss if no similar job has been measured, and otherwise ""."""
    if best.between is None or best.method.baseline:
        return ""
    steps = max(1, job.steps // TRIAL)
    trial = "1 step" if steps == 1 else f"{steps} steps"
    return f"The default was tested only on small jobs: compare its loss with `--config lossless` for {trial}."


def host_costs(row: Row, job: Job) -> str:
    """Return a row's host memory, or "" if it uses none."""
    if not row.host_bytes:
        return ""
    text = f"Each host needs {in_bytes(row.host_bytes)} of memory"
    if row.cache_bytes:
        use = "the cache"
        if row.method.is_sparse:
            use = "the cache and the carry" if row.method.caches_on_host else "the carry"
        share = f"for {use}" if row.cache_bytes == row.host_bytes else f"({in_bytes(row.cache_bytes)} for {use})"
        ranks = job.workers if job.single_host else job.gpus_per_host
        budget = cache_budget(row.cache_bytes / ranks)
        if row.method.is_sparse and row.method.caches_on_host:  # The carry has slabs of its own.
            budget += SLAB
        per_rank = math.ceil(budget / 1e9)
        text += f" {share}. Unless twice that is free, set the option cache_gb={per_rank} (the limit in GB per rank)"
    return f"{text}."


def pcie_cost(row: Row) -> str:
    """Return the time of a row's copies between host and GPU, or "" if it has none."""
    return f"PCIe copies take {rounded(row.pcie_seconds)} s per step." if row.pcie_seconds else ""


def fitted_period(method: Method) -> str:
    """Return the period that `cpd` is expected to choose, or the share of `sparse`, or "" for another method."""
    if method.is_sparse:
        share = f"tau=1/{method.period}" if method.period > 1 else "whole gradients"
        return f"On this link and at this --learning-rate, sparse should choose {share}."
    return f"On this link, cpd should choose a period of about {method.period}." if method.key == CPD else ""


def faster_sparse(rows: Sequence[Row]) -> Row | None:
    """Return a row of `sparse` that fits and beats the recommendation, in the script's own layout if possible."""
    fitting = [row for row in rows if row.method.is_sparse and not row.too_large]
    faster = [row for row in fitting if WORTH_IT * row.seconds < rows[0].seconds]
    return max(faster, key=lambda row: row.method.cached, default=None)


def sparse_costs(row: Row) -> str:
    """Return what the tables omit about a row of `sparse`."""
    sent = " to ".join(dict.fromkeys(map(in_bytes, row.sent_between or [row.sent])))
    return f"sparse sends {sent} per step; for its loss, see docs/sparse.md."


def idle_warning(rows: Sequence[Row]) -> str:
    """Return a warning with the remedies if the recommendation would wait for most of each step, and otherwise ""."""
    row = rows[0]
    if 1 - row.trains <= MOSTLY_IDLE:
        return ""
    if _waits_in_micro_batches(row):
        cause = "in every micro-batch. Raise --micro-batch if memory allows"
    else:
        cause = "once per step. Use more tokens per step through gradient accumulation"
        if (sparse := faster_sparse(rows)) is None:
            cause += ", or a faster network"
        else:
            cause += f". `sparse` (--row {rows.index(sparse) + 1}) waits less, but changes the training"
    return f"Warning: the GPUs would idle {min(0.99, 1 - row.trains):.0%} of the time, mostly waiting {cause}."


def remedy_evidence(rows: Sequence[Row], job: Job) -> str:
    """Return how the remedies of `idle_warning` did in benchmarks/time_to_quality, or "" if it names none of them."""
    row = rows[0]
    if 1 - row.trains <= MOSTLY_IDLE or _waits_in_micro_batches(row):
        return ""
    if not job.pretrained:
        return "From scratch, accumulation and PowerSGD lost quality in a small test: docs/benchmarks.md."
    retune = "Retune the learning rate for a larger batch."
    if any(other.method.key == "powersgd" and not other.too_large for other in rows) and not row.method.sharded:
        return f"{retune} With DDP, also try torch's PowerSGD: docs/benchmarks.md."
    return retune


def _waits_in_micro_batches(row: Row) -> bool:
    return row.micro_batch_wait > row.seconds * (1 - row.trains) / 2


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
