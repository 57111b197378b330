"""The program of one host, for a job with another length or layout than the protocol's."""

from __future__ import annotations

import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest import mock

from torch import nn
from torch.distributed.fsdp import fully_shard

from benchmarks.time_to_quality import rank
from benchmarks.time_to_quality.plan import Run
from benchmarks.time_to_quality.protocol import JOBS


def main(changes: str, settings: str, data_file: str, output: str) -> None:
    """Run `rank.main` with the `steps` and `is_sharded` in `changes` (JSON), and score only the final weights."""
    name = json.loads(settings)["job"]
    job = replace(JOBS[name], **json.loads(changes))
    train = rank.train

    def train_sharded(run: Run, model: nn.Module, batches: Any) -> Any:
        unwrapped = SimpleNamespace(make=lambda model, _: SimpleNamespace(model=model))
        with mock.patch.object(rank, "find", return_value=unwrapped):
            return train(run, fully_shard(model), batches)

    is_gpt = job.pretrained is None  # `rank.py` shards only BERT, and this one stays in float32.
    with (
        mock.patch.dict(JOBS, {name: replace(job, is_sharded=False) if is_gpt else job}),
        mock.patch.multiple(rank, EVALUATIONS=1, train=train_sharded if is_gpt and job.is_sharded else train),
    ):
        rank.main(settings, data_file, output)
