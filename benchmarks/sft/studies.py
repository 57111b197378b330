"""The jobs of each study. A job that several studies share is measured once."""

from __future__ import annotations

from dataclasses import replace

from benchmarks import jsonl
from benchmarks.sft.job import CONFIGS, PLAIN, Job

RESULTS = jsonl.RESULTS / "sft.jsonl"

_MAIN = [Job("ZeRO-3"), Job("ZeRO-3", "4 bits"), Job("FSDP2"), Job("HSDP"), Job("FSDP2", "4 bits")]
STUDIES = {
    "headline": [job for fast in _MAIN for job in (replace(fast, mbit=100, steps=4), fast)],
    "full": [
        Job("ZeRO-3"),
        Job("ZeRO++ hpZ"),
        *(Job("ZeRO-3", method) for method in CONFIGS),
        Job("FSDP2"),
        Job("HSDP"),
        *(Job("FSDP2", method) for method in CONFIGS),
    ],
    "lora": [replace(job, lora_rank=16, lr=2e-4) for job in _MAIN],
    "loss": [
        Job("FSDP2", method, ranks_per_host=1, micro_batches=2, tokens=64, steps=100, evaluates=True)
        for method in (PLAIN, "4 bits", "2 bits")
    ],
}
