"""Compare replicas at start-up, and make them equal without sending what is equal already, like pretrained weights."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor, nn

from decent_opt.communication import Transport, agreement
from decent_opt.config import DecentConfig
from decent_opt.errors import Unsupported
from decent_opt.replica.bucket import bytes_of
from decent_opt.replica.buffer_rules import check_patterns
from decent_opt.replica.checksums import checksums
from decent_opt.replica.collectives import broadcast_
from decent_opt.replica.ddp_ignored import ddp_ignored_tensors, is_ddp_ignored
from decent_opt.replica.fingerprint import describe, place_in_model

# Large tensors are compared in pieces of this many elements, so that a new head does not cost a whole flat ZeRO shard.
_PIECE = 2**22
_COMMUNICATING = {"ZeroRedundancyOptimizer", "PostLocalSGDOptimizer", "_DistributedOptimizer"}
_COMPARED = ("buffers", "host_size", "sync_init")
COMPARE_EVERY = 100  # steps between comparisons of checksums, each of which synchronizes with an accelerator


def differing(transport: Transport, tensors: dict[str, Tensor]) -> list[str]:
    """Return the names of the tensors whose checksums are not the same on all ranks. Collective.

    Raises:
        Disagreement: on every rank, if the names, shapes or dtypes differ between ranks.
    """
    with agreement(transport) as fingerprint:
        fingerprint.update({name: f"{tuple(tensor.shape)} {tensor.dtype}" for name, tensor in tensors.items()})
        own = checksums({name: tensor.detach() for name, tensor in tensors.items() if tensor.numel()})
    everyone = transport.gather(own)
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
    broadcast_(transport, [pieces[label] for label in labels], bucket_bytes, shows_progress=True)
    return list(dict.fromkeys(owners[label] for label in labels))


def parameters_of(*optimizers: torch.optim.Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]]


def shared_parameters(stepped: Iterable[Tensor], model: nn.Module | None) -> dict[str, Tensor]:
    """Return the parameters that all ranks share: the optimizer's in its order, and then the rest of the model's."""
    ddp_ignored_tensors(model)  # marks those that the model lists only by name
    of_model: dict[Tensor, str] = {} if model is None else {p: name for name, p in model.named_parameters()}
    names = {p: of_model.get(p, str(index)) for index, p in enumerate(stepped)} | of_model
    return {name: p for p, name in names.items() if not is_ddp_ignored(p)}


def check_steps_alone(optimizer: torch.optim.Optimizer) -> None:
    """Raise `Unsupported` if an optimizer communicates in its step."""
    if communicating := _COMMUNICATING.intersection(kind.__name__ for kind in type(optimizer).__mro__):
        raise Unsupported(
            f"base must be an optimizer that steps without communication, got {communicating.pop()}, which needs "
            "the same gradients on all ranks. Pass the optimizer that it wraps, and use shard_state to shard its "
            "state inside each host."
        )


def replica_fingerprint(
    optimizers: Sequence[torch.optim.Optimizer], config: DecentConfig, model: nn.Module | None, fresh: bool
) -> dict[str, str]:
    """Validate the options, and return what must be equal in replicas that average their gradients."""
    check_patterns(config.buffers or "average", [] if model is None else dict(model.named_buffers()))
    parameters = shared_parameters(parameters_of(*optimizers), model)
    fingerprint = {name: repr(getattr(config, name)) for name in _COMPARED}
    fingerprint["base optimizer"] = " and ".join(type(optimizer).__name__ for optimizer in optimizers)
    fingerprint |= describe(parameters)
    fingerprint |= place_in_model(model)
    fingerprint["order of the parameters"] = ", ".join(parameters)
    if fresh and not config.sync_init:
        fingerprint |= digests(parameters)  # replicas that start apart would stay apart
    return fingerprint


def take_values_of_rank_0(
    replicas: Sequence[Transport], stepped: Iterable[Tensor], model: nn.Module | None, bucket_bytes: int
) -> None:
    """Broadcast the parameters and buffers that differ from rank 0's, over one transport after the other."""
    buffers = matching_buffers(replicas, {} if model is None else dict(model.named_buffers()))
    for transport in replicas:
        broadcast_differing_(transport, shared_parameters(stepped, model) | buffers, bucket_bytes)


def matching_buffers(replicas: Sequence[Transport], buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the shared buffers that have the same shape and dtype on all ranks, unlike a cache. Collective."""
    layouts = {name: (tuple(b.shape), b.dtype) for name, b in buffers.items() if not is_ddp_ignored(b)}
    for transport in reversed(replicas):
        everyone = transport.gather(layouts)
        layouts = {name: own for name, own in layouts.items() if all(one.get(name) == own for one in everyone)}
    return {name: buffers[name] for name in layouts}


def digests(parameters: dict[str, Tensor]) -> dict[str, str]:
    """Return a fingerprint of the parameters' values. Copies start from them, so they must be equal on all ranks."""
    return {f"sync_init=False, start of {name}": _digest(p.detach()) for name, p in parameters.items()}


def _digest(tensor: Tensor) -> str:
    data = bytes_of(tensor.cpu()).numpy()
    return hashlib.sha256(data.tobytes()).hexdigest()[:12]
