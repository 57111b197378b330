"""The methods and hardware that the tests of the planner share."""

from __future__ import annotations

from decent_opt.planner.hardware import Link, Processor
from decent_opt.planner.methods import Algorithm, Layout, Method

GPU = Processor(1e12, memory=80e9)


def _in_each_layout(algorithm: Algorithm) -> list[Method]:
    return [Method(algorithm, layout) for layout in (Layout.REPLICATED, Layout.HOST_SHARDS, Layout.FULLY_SHARDED)]


DDP, HSDP, FSDP = _in_each_layout("plain")
ALLREDUCE, ALLREDUCE_HOST_SHARDS, ALLREDUCE_SHARDED = _in_each_layout("allreduce")
CPD, CPD_HOST_SHARDS, _ = _in_each_layout("cpd")
SPARSE = Method("sparse", Layout.FULLY_SHARDED)


def network(gbit: float, latency: float = 1e-5) -> Link:
    """Return TCP between hosts with NVLink."""
    return Link.nominal(1e9 * gbit, latency, inside=235e9, trees=True)
