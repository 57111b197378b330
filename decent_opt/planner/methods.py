"""The methods that the planner compares: plain training and the presets, each in the layouts that it supports."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal

from decent_opt.config.shares import MAX_RANK
from decent_opt.planner.job import Job

Algorithm = Literal["plain", "allreduce", "cpd", "sparse"]


class Layout(StrEnum):
    """What holds one copy of the model: each GPU, each host, or all GPUs together."""

    REPLICATED = "replicated"
    HOST_SHARDS = "host shards"
    FULLY_SHARDED = "fully sharded"


@dataclass(frozen=True)
class Method:
    """An algorithm in a layout.

    Attributes:
        period: The steps in which the whole model is exchanged once: the period of `cpd`, or 1 / tau of `sparse`.
        max_rank: The limit on the rank of the factors of `sparse` on replicas.
    """

    algorithm: Algorithm
    layout: Layout
    period: int = 1
    max_rank: int = MAX_RANK

    @property
    def is_plain(self) -> bool:
        """Whether it is the framework's own training."""
        return self.algorithm == "plain"

    @property
    def changes_training(self) -> bool:
        """Whether it needs more steps than plain training for the same loss."""
        return self.algorithm in ("cpd", "sparse")

    @property
    def is_sharded(self) -> bool:
        """Whether the model is sharded, inside each host or over all GPUs."""
        return self.layout is not Layout.REPLICATED

    @property
    def caches_weights(self) -> bool:
        """Whether each host caches the weights that the other hosts own."""
        return self.layout is Layout.FULLY_SHARDED and not self.is_plain

    @property
    def is_sparse_on_replicas(self) -> bool:
        """Whether it is `sparse` on a model that each GPU or each host holds whole, which sends a low-rank part."""
        return self.algorithm == "sparse" and not self.caches_weights

    def shards(self, job: Job) -> int:
        """Return the number of GPUs that divide one copy of the model."""
        if self.layout is Layout.REPLICATED:
            return 1
        return job.gpus_per_host if self.layout is Layout.HOST_SHARDS else job.workers

    def applied_to(self, job: Job) -> Job:
        """Return the job as this method runs it."""
        if self.is_plain and self.layout is Layout.HOST_SHARDS and job.uses_zero:  # HSDP is FSDP2's.
            job = replace(job, engine="fsdp2")
        if self.is_sharded and job.trains_in_bf16 and (job.uses_zero or job.uses_megatron or job.trainer):
            job = replace(job, precision="bf16-mixed")  # They keep float32 master weights.
        return job


def methods(job: Job) -> list[Method]:
    """Return the methods that can run a job. Those that change less of the training and the script come first."""
    layouts = [] if job.must_shard else [Layout.REPLICATED]
    if (job.workers > 1 and not job.quantized) or job.must_shard:
        layouts.append(Layout.FULLY_SHARDED)
    if job.hosts == 1:
        return [Method("plain", layout) for layout in layouts]
    if (job.gpus_per_host > 1 and not job.quantized) or job.must_shard:
        layouts.append(Layout.HOST_SHARDS)

    found = [Method("plain", layout) for layout in layouts]
    if job.uses_megatron:  # Only its own distributed optimizer can keep one instance per host.
        layouts.remove(Layout.HOST_SHARDS)
    found += [Method("allreduce", layout) for layout in layouts]
    of_replicas = [layout for layout in layouts if layout is not Layout.FULLY_SHARDED]
    found += [Method("sparse", layout) for layout in of_replicas]
    if not job.offload:  # FSDP2 does not support local steps with it, and their cost with ZeRO was not counted.
        found += [Method("cpd", layout) for layout in of_replicas]
    return [*found, *(Method("sparse", layout) for layout in layouts if layout is Layout.FULLY_SHARDED)]
