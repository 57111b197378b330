"""The sentences of `decent-opt plan`: the answer, its command and its costs, and how to make a job fit."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any

from decent_opt.cli.plan.cheaper import Setting, settings, with_smaller_micro_batches
from decent_opt.cli.plan.job import Scenario
from decent_opt.cli.tables import in_bytes, rounded
from decent_opt.config.shares import HIGHEST_RATE_OF_REPLICAS
from decent_opt.planner.hardware import Processor
from decent_opt.planner.host_memory import SLAB, cache_budget
from decent_opt.planner.job import Job
from decent_opt.planner.message_sizes import learning_rate, relative_rate
from decent_opt.planner.methods import Layout
from decent_opt.planner.plan import ERROR, WORTH_IT, Row, cache_per_gpu, fastest, on_hosts, plan, row_of, rows_of

ENGINES = {None: "FSDP2", "fsdp2": "FSDP2", "zero3": "ZeRO-3", "zero2": "ZeRO-2", "megatron": "Megatron"}
MOSTLY_IDLE = 0.5  # of a step
MOST_HOSTS = 256  # that `ways_to_fit` tries
SHORT_SEQUENCE = 128  # tokens
FEWEST_PARAMETERS = 1000


def name(row: Row) -> str:
    """Return the name of a row's method, or of its plain engine."""
    if not row.method.is_plain:
        return row.method.algorithm
    if not row.method.is_sharded:
        return "DDP" if row.job.workers > 1 else "one GPU"
    return "HSDP" if row.method.layout is Layout.HOST_SHARDS and not row.job.uses_megatron else ENGINES[row.job.engine]


def spoken(row: Row, job: Job) -> str:
    """Return a row as it reads in a sentence, with its hosts if those are not all of the job's."""
    if row.job.hosts == 1 < job.hosts or row.job.workers == 1:
        return "one host"
    method = f"plain {name(row)}" if row.method.is_plain else f"`{name(row)}`"
    return method if row.job.hosts == job.hosts else f"{method} on {row.job.hosts} hosts"


def hours(row: Row) -> str:
    """Return a row's hours to plain training's loss, with three digits."""
    return f"{Decimal(rounded(row.seconds_to_loss / 3600, 3)):,f}"


def answer(rows: Sequence[Row], scenario: Scenario, cheaper: Sequence[Setting]) -> str:
    """Return the recommendation and its reason, given the settings with which one host would finish sooner."""
    job = scenario.job
    best = rows[0]
    if not best.fits:
        verdict = "Cheaper settings fit one host, but yours do not fit" if cheaper else "Nothing fits"
        return f"{verdict}: {spoken(best, job)} needs an estimated {memory_needs(best)}."
    if cheaper and best.job.hosts > 1:
        return (
            f"Use {spoken(best, job)} only if you must keep your settings: it takes an estimated {hours(best)} hours, "
            "and one host would finish sooner with cheaper ones."
        )
    if best.method.is_plain:
        gain = f"{WORTH_IT - 1:.0%} sooner"
        if job.hosts == 1:
            reason = "decent-opt speeds up only the network between hosts"
        elif best.job.hosts < job.hosts:
            reason = f"no method that fits is estimated to finish {gain} on more hosts"
        else:
            reason = f"no method that fits is estimated to finish {gain}"
        return f"Use {spoken(best, job)}: {reason}."
    plain = fastest(row for row in rows if row.method.is_plain)
    assert plain is not None  # It needs no more memory than the answer.
    text = f"Use {spoken(best, job)}: an estimated"
    alone = min(settings(scenario, 1, with_adapters=False), key=lambda one: one.row.seconds_to_loss, default=None)
    if alone is not None and WORTH_IT * alone.row.seconds_to_loss < plain.seconds_to_loss:
        return f"{text} {_times_as_fast(best, alone.row)} as one host with `{alone.flags}`, the best plain choice."
    if plain.job.hosts > 1 and _idle_share(plain) > MOSTLY_IDLE:  # A ratio to a run that nobody would start misleads.
        text += f" {hours(best)} hours. With {spoken(plain, job)}, the GPUs would mostly wait for the network."
    else:
        text += f" {_times_as_fast(best, plain)} as {spoken(plain, job)}, the best plain choice."
    is_per_micro_batch = plain.method.layout is Layout.FULLY_SHARDED and not job.uses_megatron
    if is_per_micro_batch and plain.job.hosts > 1:
        text += f" That engine repeats its traffic in every micro-batch, of which this assumes {job.accumulation}."
    return text


def describe(setting: Setting) -> str:
    """Return a cheaper setting with its estimates and its risk."""
    row = setting.row
    engine = f" in {name(row)}" if row.method.is_sharded else ""
    return f"`{setting.flags}`: {hours(row)} hours, with {memory_needs(row)}{engine}. {setting.risk}"


def _idle_share(row: Row) -> float:
    return 1 - row.job.step / row.seconds


def _times_as_fast(row: Row, other: Row) -> str:
    ratio = other.seconds_to_loss / row.seconds_to_loss
    return f"{rounded(ratio) if ratio >= 10 else round(ratio, 1)} times as fast"


def passed_over(rows: Sequence[Row], shown: Sequence[Row]) -> str:
    """Return why the answer is not the fastest of the rows that are shown, or nothing if it is."""
    rival = fastest(shown)
    if rival is None or (gain := 1 - rival.seconds_to_loss / rows[0].seconds_to_loss) < 0.01:
        return ""
    return (
        f"Row {rows.index(rival) + 1} may finish {gain:.0%} sooner, but that is within the error, and row 1 is simpler."
    )


def options(row: Row) -> dict[str, Any]:
    """Return a row's options for `decent-opt run`, or none for plain training."""
    job, method = row.job, row.method
    if method.is_plain:
        return {}
    found: dict[str, Any] = {"algorithm": method.algorithm}
    if method.algorithm in ("allreduce", "sparse") and method.layout is Layout.HOST_SHARDS:
        found["shard_group_size"] = "host"
    if (
        method.algorithm == "cpd" and relative_rate(job) > HIGHEST_RATE_OF_REPLICAS
    ):  # The preset would average gradients.
        found["period"] = "auto"
    if method.caches_weights and job.reductions > 1 and not job.uses_zero:  # The loop does not mark its last pass.
        found["micro_batches"] = job.accumulation
    return found


def command(row: Row, rows: Sequence[Row], scenario: Scenario) -> str:
    """Return the shell command that starts the script. It also times plain steps if the gain is within the error."""
    job = row.job
    script = scenario.script
    if scenario.source and row.method.is_plain:  # A job file may name a method.
        script += " --decent_opt off"
    if _sets_accumulation(row, scenario):
        script += f" --gradient_accumulation_steps {job.accumulation}"
    if job.hosts == 1:
        return f"torchrun --standalone --nproc-per-node {job.workers} {script}"
    torchrun = f"torchrun --nnodes {job.hosts} --nproc-per-node {job.gpus_per_host}"
    rest = f"\\\n    --node-rank $NODE_RANK --master-addr $MASTER_ADDR {script}"
    if row.method.is_plain:
        return f"{torchrun} {rest}"
    config = row.method.algorithm if len(options(row)) == 1 else f"'{json.dumps(options(row))}'"
    alike = (other for other in rows if other.job.hosts == job.hosts and other.method.layout is row.method.layout)
    plain = fastest(other for other in alike if other.method.is_plain)
    is_close = plain is not None and plain.seconds < (1 + ERROR) * row.seconds and not row.method.changes_training
    return f"decent-opt run {'--compare ' * is_close}--config {config} -- \\\n    {torchrun} {rest}"


def _sets_accumulation(row: Row, scenario: Scenario) -> bool:
    """Return whether a flag of the recipe keeps a job file's batch on the row's fewer hosts."""
    hosts = scenario.job.hosts
    return bool(scenario.source) and row.job.hosts < hosts and hosts % row.job.hosts == 0


def notes(row: Row, scenario: Scenario) -> Iterator[str]:
    """Yield what a row requires of the script and the hosts, and what it costs."""
    job, method = scenario.job, row.method
    if scenario.edits:
        yield f"First edit the job file to {scenario.edits} (docs/plan.md)."
    is_hsdp = method.is_plain and method.layout is Layout.HOST_SHARDS
    if method.is_sharded and (is_hsdp or not (scenario.source and job.engine)):
        yield _sharding(row)
    if method.algorithm == "cpd" and not job.trainer:
        yield "Unless it uses the Trainer, your script must ask for local steps (docs/local-steps.md)."
    if row.job.hosts < job.hosts and not _sets_accumulation(row, scenario):
        what = "tokens per GPU and step" if job.hosts % row.job.hosts else "gradient accumulation"
        yield f"Multiply your {what} by {rounded(job.hosts / row.job.hosts, 3)} to keep the batch."
    if method.caches_weights:
        yield _cache(row, scenario.processor.host_memory)
    if method.changes_training:
        yield _extra_steps(row)
    if (idle := _idle_share(row)) > MOSTLY_IDLE:
        doubled = replace(row.job, step=2 * row.job.step, accumulation=2 * row.job.accumulation)
        is_per_step = WORTH_IT * row_of(doubled, scenario.link, scenario.processor, method).seconds < 2 * row.seconds
        remedy = "More tokens per step" if is_per_step else "Larger micro-batches"
        yield f"Warning: the GPUs would wait {min(0.99, idle):.0%} of the time. {remedy} reduce that."


def _cache(row: Row, host_memory: float) -> str:
    """Return the cache's size, and the option that it needs unless half of the free RAM is known to hold it."""
    gpus, cache = row.job.gpus_per_host, cache_per_gpu(row.job, row.method)
    budget = cache_budget(cache) + SLAB * (row.method.algorithm == "sparse")  # The carry has slabs of its own.
    text = f"The cache takes {in_bytes(gpus * cache)} of each host's memory."
    option = f"the option cache_gb={math.ceil(budget / 1e9)} (GB per rank)."
    if math.isinf(host_memory):
        return f"{text} Unless twice that is free, set {option}"
    offloaded = row.host_bytes - gpus * cache
    return text if 2 * gpus * budget <= host_memory - offloaded else f"{text} Set {option}"


def _sharding(row: Row) -> str:
    engine = ENGINES[row.job.engine]
    if row.method.layout is Layout.FULLY_SHARDED:
        return f"Your script must shard over all GPUs with {engine}."
    if not row.method.is_plain:
        return f"Your script must use {engine}, and each host gets one replica."
    if row.job.uses_megatron:
        return "Set Megatron's num_distributed_optimizer_instances to the number of hosts."
    return "Call fully_shard with a (hosts, GPUs per host) mesh, and all-reduce only in the last micro-batch."


def _extra_steps(row: Row) -> str:
    period = row.method.period
    if row.method.algorithm == "cpd":
        choice = f"a period of {period}"
    else:
        choice = f"tau=1/{period}" if period > 1 else "whole gradients"
    text = f"`{name(row)}` should choose {choice}. It changes the training, so check the loss:"
    if math.isinf(row.steps_factor):
        return f"{text} it was not tested on this many hosts."
    depends_on_rate = row.job.pretrained and row.job.optimizer != "sgd"
    rate = f" at --learning-rate {learning_rate(row.job):g}" if depends_on_rate else ""
    extra = f"{row.steps_factor - 1:.0%} more steps and data{rate}"
    return f"{text} from tests on small models, the estimate includes {extra}."


def memory_needs(row: Row) -> str:
    """Return a row's memory per GPU and per host as a phrase."""
    per_host = f" and {in_bytes(row.host_bytes)} of RAM per host" if row.host_bytes else ""
    return f"{in_bytes(row.gpu_bytes)} per GPU{per_host}"


def full_memories(row: Row, processor: Processor) -> list[str]:
    """Return the memories that are too small for a row: "GPU", "RAM", both or none."""
    is_full = {"GPU": row.gpu_bytes > processor.memory, "RAM": row.host_bytes > processor.host_memory}
    return [memory for memory in is_full if is_full[memory]]


def ways_to_fit(rows: Sequence[Row], scenario: Scenario, cheaper: Sequence[Setting]) -> str:
    """Return the changes to a job that does not fit, with each of which it would."""
    job = scenario.job

    def fits(changed: Job, processor: Processor = scenario.processor) -> bool:
        return any(row.fits for row in rows_of(changed, scenario.link, processor))

    def on_more(hosts: int) -> Job:
        """A job file fixes the accumulation, so its batch grows with the hosts."""
        return replace(job, workers=hosts * job.gpus_per_host) if scenario.source else on_hosts(job, hosts)

    hosts = next((hosts for hosts in range(job.hosts + 1, MOST_HOSTS + 1) if fits(on_more(hosts))), None)
    ways = [] if hosts is None else [f"{hosts} hosts at the same micro-batch size"]
    ways += [way for way, changed, processor in _ways_to_make_room(rows, scenario) if fits(changed, processor)]
    if not cheaper:  # No setting fits one host, but adapters may fit all of them.
        ways += [one.flags for one in settings(scenario, job.hosts, with_adapters=True) if "lora" in one.flags][:1]
    return _it_would_fit(ways) if ways else ""


def near_misses(rows: Sequence[Row], scenario: Scenario) -> dict[Row, str]:
    """Return the rows that do not fit, but would be a far better answer after one change, each with that advice."""

    def is_far_better(row: Row) -> bool:
        return (1 + ERROR) * row.seconds_to_loss < rows[0].seconds_to_loss

    too_big = {_label(row): row for row in rows if not row.fits and is_far_better(row)}
    answers = defaultdict[Row, dict[str, Row]](dict)
    for way, job, processor in _ways_to_make_room(list(too_big.values()), scenario):
        best = plan(job, scenario.link, processor)[0]
        if best.fits and is_far_better(best) and _label(best) in too_big:
            answers[too_big[_label(best)]][way] = best

    advice = {}
    for row, by_way in answers.items():
        time = f"{hours(max(by_way.values(), key=lambda best: best.seconds_to_loss))} hours"
        lacks = " and ".join(full_memories(row, scenario.processor)).replace("GPU", "GPU memory")
        text = f"Row {rows.index(row) + 1}, {spoken(row, scenario.job)}, could take {time}, but needs more {lacks}."
        advice[row] = f"{text} {_it_would_fit(list(by_way))}"
    return advice


def _label(row: Row) -> tuple[str, Layout, int]:
    return row.method.algorithm, row.method.layout, row.job.hosts


def _ways_to_make_room(too_big: Sequence[Row], scenario: Scenario) -> Iterator[tuple[str, Job, Processor]]:
    """Yield the changes that may let one of these rows fit, and still train the same parameters on the same GPUs."""
    job, processor = scenario.job, scenario.processor
    yield "half the micro-batch", with_smaller_micro_batches(job, 2), processor
    if job.quantized:  # It is neither sharded nor offloaded.
        return
    if job.optimizer != "muon":
        yield "--engine zero3", replace(job, engine="zero3"), processor
    if not (job.eight_bit or job.offload or job.uses_megatron):
        yield "--offload", replace(job, offload=True), processor
        if job.optimizer == "adamw":
            yield "--optimizer adamw8bit", replace(job, eight_bit=True), processor
    if needs := [row.host_bytes for row in too_big if full_memories(row, processor) == ["RAM"]]:
        gigabytes = math.ceil(min(needs) / 1e9)
        yield f"--host-memory {gigabytes}gb", job, replace(processor, host_memory=1e9 * gigabytes)


def _it_would_fit(ways: Sequence[str]) -> str:
    return f"It would fit with {', or with '.join(ways)}."


def unit_warnings(scenario: Scenario) -> Iterator[str]:
    """Yield a warning for each value that is plausible only in another unit, as in `--parameters 7`."""
    job, latency = scenario.job, scenario.link.latency
    if job.micro_batch_tokens < SHORT_SEQUENCE:
        yield (
            f"Warning: the tokens per GPU and forward pass are only {job.micro_batch_tokens:.3g}. --tokens and "
            "--micro-batch count tokens, so multiply a number of sequences by their length."
        )
    if job.parameters < FEWEST_PARAMETERS:
        yield f"Warning: --parameters is only {job.parameters:g}. For billions, write {job.parameters:g}B."
    if latency >= 1:
        yield f"Warning: --latency is {latency:g} seconds. For milliseconds, write {latency:g}ms."
