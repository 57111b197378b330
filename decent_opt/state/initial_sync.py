"""Make replicas equal at start-up without sending the tensors that are equal already, such as pretrained weights."""

from __future__ import annotations

from typing import cast

from torch import Tensor

from decent_opt.buckets.collectives import broadcast_
from decent_opt.communication import Transport, agreement
from decent_opt.state.checksums import checksums

# Large tensors are compared in pieces of this many elements, so that a new head does not cost a whole flat ZeRO shard.
_PIECE = 2**22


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
    """Overwrite whatever differs between ranks with rank 0's values, and return those tensors' names. Collective."""
    pieces: dict[str, Tensor] = {}
    owners: dict[str, str] = {}
    for name, tensor in tensors.items():
        is_large = tensor.numel() > _PIECE and tensor.is_contiguous()
        for index, piece in enumerate(tensor.detach().view(-1).split(_PIECE) if is_large else [tensor.detach()]):
            label = f"{name} of shape {tuple(tensor.shape)}, piece {index}" if is_large else name
            pieces[label] = piece
            owners[label] = name
    labels = differing(transport, pieces)
    broadcast_(transport, [pieces[label] for label in labels], bucket_bytes)
    return list(dict.fromkeys(owners[label] for label in labels))
