"""One round of mixing, in two phases: dense (PD-SGDM), overlapped, compressed (CPD-SGDM); and exact averages."""

from decent_opt.buckets.bucket import Bucket, make_buckets, not_finite
from decent_opt.buckets.collectives import average_, broadcast_
from decent_opt.buckets.compressed import Mixable, restart
from decent_opt.buckets.stats import Mixing
from decent_opt.gossip.compressed import CompressedGossip
from decent_opt.gossip.overlapped import OverlappedGossip, apply_corrections
from decent_opt.gossip.periodic import HostGossip, PeriodicGossip

__all__ = [
    "Bucket",
    "CompressedGossip",
    "HostGossip",
    "Mixable",
    "Mixing",
    "OverlappedGossip",
    "PeriodicGossip",
    "apply_corrections",
    "average_",
    "broadcast_",
    "make_buckets",
    "not_finite",
    "restart",
]
