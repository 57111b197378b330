"""The fine-tuning benchmark counts what is sent, and the manual and the planner agree with its stored results."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path

import pytest

from benchmarks import jsonl
from benchmarks.cluster import why_not
from benchmarks.sft.job import DEFAULT, HOSTS, PLAIN, SLOW_MBIT, Job, measure
from benchmarks.sft.studies import RESULTS, STUDIES
from benchmarks.sft.tables import table
from benchmarks.speed import ROOT
from decent_opt.planner.job import Job as PlannedJob
from decent_opt.planner.plan import row_of
from tests.planner.estimates import ALLREDUCE_SHARDED, FSDP, GPU, HSDP, network

WIDTH = 576
VOCABULARY = 49152
PLANNED_AS = {PLAIN: FSDP, DEFAULT: ALLREDUCE_SHARDED}
JOBS = [job for study in ("headline", "lora", "loss") for job in STUDIES[study]]


@pytest.mark.parametrize("study", STUDIES)
def test_the_manual_shows_the_stored_results(study: str) -> None:
    page = ROOT / ("docs/benchmarks.md" if study == "headline" else "benchmarks/sft/README.md")
    assert table(study, jsonl.read(RESULTS)) in page.read_text("utf-8")


@pytest.mark.parametrize("job", JOBS, ids=lambda job: f"{job.layout}-{job.method}-r{job.lora_rank}-{job.steps}")
def test_the_planner_predicts_the_bytes_within_15_percent(job: Job) -> None:
    stored = jsonl.find(jsonl.read(RESULTS), asdict(job))
    described = PlannedJob(
        workers=HOSTS * job.ranks_per_host,
        gpus_per_host=job.ranks_per_host,
        parameters=stored["parameters"],
        embeddings=VOCABULARY * WIDTH,
        width=WIDTH,
        weight_rms=stored["weight_rms"],
        adapters=stored["trained"] if job.lora_rank else 0,
        lora_rank=job.lora_rank,
        step=1.0,
        steps=job.steps,
        accumulation=job.micro_batches,
        learning_rate=job.lr,
        engine="zero3" if job.layout == "ZeRO-3" else "fsdp2",
        precision="bf16",
        pretrained=True,
        trainer=True,
        gradient_checkpointing=False,
    )
    planned = row_of(described, network(1), GPU, HSDP if job.layout == "HSDP" else PLANNED_AS[job.method]).sent
    assert planned == pytest.approx(stored["ring_bytes" if job.method == PLAIN else "bytes"], rel=0.15)


def save_small_model(folder: Path) -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    from decent_opt.recipes.support.text import load_corpus
    from decent_opt.testing import seeded

    tokenizer = load_corpus().tokenizer
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 1, "num_attention_heads": 4}
    with seeded(0):
        LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes)).save_pretrained(folder)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_counters_match_the_size_of_a_small_model(tmp_path: Path) -> None:
    pytest.importorskip("trl")
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    save_small_model(tmp_path)
    job = Job("HSDP", fast_steps=1, slow_steps=1, model=str(tmp_path))
    plain = measure(job)
    ours = measure(replace(job, layout="ZeRO-3", method=DEFAULT))
    parameters = plain["parameters"]
    # The tolerances cover TRL's metrics, packet headers and small buffers.
    assert plain["ring_bytes"] == pytest.approx(2 * parameters, rel=0.001)
    assert plain["bytes"] == pytest.approx(plain["ring_bytes"], rel=0.05)
    assert plain["memory"] == pytest.approx(16 * parameters / job.ranks_per_host, rel=0.01)
    assert plain["slow_seconds"][0] > 0.9 * 8 * plain["bytes"] / (SLOW_MBIT * 1e6)  # The limiter allows short bursts.
    assert ours["losses"][0] == plain["losses"][0]
    gradient_bits = 8 * (ours["bytes"] - ours["weight_bytes"]) / (parameters / HOSTS)
    assert 4 < gradient_bits < 6  # Scales and checksums weigh more in a small model.


@pytest.mark.long
@pytest.mark.timeout(900)
def test_sparse_sends_half_of_the_gradient_at_2_bits(tmp_path: Path) -> None:
    pytest.importorskip("trl")
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    save_small_model(tmp_path)
    job = STUDIES["sparse"][-1]
    row = measure(replace(job, ranks_per_host=1, untimed_steps=2, fast_steps=2, model=str(tmp_path)))
    gradient_bits = 8 * (row["bytes"] - row["weight_bytes"]) / (row["parameters"] / HOSTS)
    assert 1 < gradient_bits < 3  # Scales and checksums weigh more in a small model.
    assert "| FSDP2 + `sparse`, `tau=0.5` | 0." in table("sparse", [asdict(job) | row, *jsonl.read(RESULTS)])
