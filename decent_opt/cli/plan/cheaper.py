"""Settings that need less memory or compute than the job's own, so that one host may be enough."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import NamedTuple

from decent_opt.cli.plan.job import Scenario
from decent_opt.planner.job import Job
from decent_opt.planner.plan import WORTH_IT, Row, fastest, on_hosts, rows_of
from decent_opt.planner.step_time import dequantize_seconds
from decent_opt.planner.workload import ModelShape, flops_per_parameter

RANK = 16
FEWEST_TOKENS = 500  # of a smaller micro-batch, which must still hold a sequence
SAME = "The training is the same."
IN_BF16 = "bf16 weights lose small updates, so the loss may be higher, most of all at a low learning rate."


class Setting(NamedTuple):
    """A change to the job: the planner's flags for it, its risk, and its best row."""

    flags: str
    risk: str
    row: Row


def settings(scenario: Scenario, hosts: int, with_adapters: bool) -> Iterator[Setting]:
    """Yield the settings that fit this many hosts, from the least risky to the most.

    Args:
        with_adapters: Whether a job that trains all weights may train only adapters.
    """
    job, processor = scenario.job, scenario.processor
    if not processor.is_gpu:
        return
    has_masters = job.uses_zero or job.uses_megatron or (job.must_shard and job.trainer)
    for flags, risk, changed in _changes(scenario, with_adapters):
        engines = [None] if changed.quantized or job.uses_megatron else dict.fromkeys([job.engine, None])
        parts = [1, *(count for count in (2, 4) if job.micro_batch_tokens / count >= FEWEST_TOKENS)]
        found: dict[Row, Setting] = {}
        for count, engine in product(parts, engines):
            variant = replace(with_smaller_micro_batches(changed, count), engine=engine)
            added = dequantize_seconds(variant, processor) - dequantize_seconds(job, processor)
            variant = on_hosts(replace(variant, step=variant.step + added), hosts)
            if row := fastest(rows_of(variant, scenario.link, processor)):
                tokens = f"{variant.micro_batch_tokens:.0f}"
                words = [flags, f"--micro-batch {tokens}" * (count > 1), "without --engine" * (engine != job.engine)]
                words.append("without --offload" * (job.offload > changed.offload))
                limit = f" No sequence may exceed {tokens} tokens." * (count > 1)
                loses_masters = has_masters and row.job.trains_in_bf16
                own = f"{risk.removesuffix(SAME)} {IN_BF16}".strip() if loses_masters and IN_BF16 not in risk else risk
                found[row] = Setting(" ".join(filter(None, words)), own + limit, row)
        if found:  # The first variants change the least.
            least = min(row.seconds_to_loss for row in found)
            yield next(one for row, one in found.items() if row.seconds_to_loss <= WORTH_IT * least)


def sooner_on_one_host(rows: Sequence[Row], scenario: Scenario) -> list[Setting]:
    """Return the settings with which one host beats the answer. Each is clearly faster than the less risky ones."""
    best = rows[0]
    limit = best.seconds_to_loss / (1 if best.job.hosts > 1 else WORTH_IT) if best.fits else float("inf")
    sooner = []
    for setting in settings(scenario, 1, with_adapters=scenario.job.pretrained or not best.fits):
        if setting.flags and setting.row.seconds_to_loss < limit:
            sooner.append(setting)
            limit = setting.row.seconds_to_loss / WORTH_IT
    return sooner


def with_smaller_micro_batches(job: Job, parts: int) -> Job:
    """Return the job with each micro-batch divided into this many."""
    job = replace(job, micro_batch_tokens=job.micro_batch_tokens / parts)
    return replace(job, accumulation=parts * job.accumulation, activations=job.activations / parts)


def _changes(scenario: Scenario, with_adapters: bool) -> Iterator[tuple[str, str, Job]]:
    job = scenario.job
    yield "", SAME, job
    if not (job.eight_bit or job.quantized):
        yield "" if job.offload else "--offload", SAME, replace(job, offload=not job.offload)
    job = replace(job, offload=False)
    if not job.adapters:
        flags = ""
        small = job
        if job.optimizer == "adamw" and not job.eight_bit:
            flags = "--optimizer adamw8bit"
            small = replace(job, eight_bit=True)
            yield flags, "AdamW's moments are rounded to 8 bits, which may change the loss.", small
        if job.precision != "bf16":
            yield f"{flags} --precision bf16".strip(), IN_BF16, replace(small, precision="bf16")

    shape = scenario.shape or ModelShape.typical(job.parameters)
    risk = ""
    if with_adapters and not job.adapters and shape.lora_per_rank:
        risk = "LoRA only fine-tunes, needs a higher learning rate, and may learn less from a large dataset. "
        dpo = job.trl == "dpo"
        step = job.step * flops_per_parameter(True, dpo) / flops_per_parameter(False, dpo)
        job = replace(job, precision="bf16", adapters=RANK * shape.lora_per_rank, lora_rank=RANK, step=step)
        yield f"--precision bf16 --lora {RANK}", risk.strip(), job
    if job.adapters and not (job.quantized or job.active_parameters):
        job = replace(job, precision="bf16", quantized=shape.in_linear_layers)
        risk += "The frozen weights are rounded to 4 bits, so the loss may be higher."
        yield f"--precision bf16 --qlora {job.lora_rank}", risk, job
