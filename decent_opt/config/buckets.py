"""The size of the buckets in which all methods exchange tensors."""

from __future__ import annotations

from decent_opt.config.fields import DecentConfig

BUCKET_MB = 25


def bytes_of_buckets(config: DecentConfig) -> int:
    """Return the maximum size of a bucket, in bytes."""
    return max(int((config.bucket_mb or BUCKET_MB) * 1e6), 1)
