"""Make replicas equal at start-up without sending the tensors that are equal already, such as pretrained weights."""

from __future__ import annotations

from typing import cast

from torch import Tensor

from decent_opt.buckets.collectives import broadcast_
from decent_opt.communication import Transport, agreement
from decent_opt.state.checksums import checksums


def differing(transport: Transport, tensors: dict[str, Tensor]) -> list[str]:
    """Return the names of the tensors whose checksums are not the same on all ranks. Collective.

    Raises:
        Disagreement: on every rank, if the names, shapes or dtypes differ between ranks.
    """
    with agreement(transport) as fingerprint:
        fingerprint.update({name: f"{tuple(tensor.shape)} {tensor.dtype}" for name, tensor in tensors.items()})
        own = checksums({name: tensor.detach() for name, tensor in tensors.items() if tensor.numel()})
    everyone = cast("list[dict[str, int]]", transport.gather(own))
    return [name for name, first in everyone[0].items() if any(other[name] != first for other in everyone)]


def broadcast_differing_(transport: Transport, tensors: dict[str, Tensor], bucket_bytes: int) -> list[str]:
    """Overwrite the tensors that differ between ranks with those of rank 0, and return their names. Collective."""
    names = differing(transport, tensors)
    broadcast_(transport, [tensors[name].detach() for name in names], bucket_bytes)
    return names
