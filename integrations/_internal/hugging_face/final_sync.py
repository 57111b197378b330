"""Ensure that all workers return from `train()` with the same model, even if some loaded other weights at the end."""

from __future__ import annotations

import logging
from contextlib import closing, nullcontext

import torch
from torch import nn

from decent_opt.checkpoint.collect import to_all
from decent_opt.communication import Transport
from decent_opt.integrations._internal.hugging_face.averaged_view import fingerprints, values_of
from decent_opt.local_steps.worker import Worker
from decent_opt.replica.bucket import MIXABLE
from decent_opt.replica.collectives import average_, broadcast_

logger = logging.getLogger(__name__)


@torch.no_grad()
def take_last_changes(rounds: Worker, model: nn.Module, agreed: dict[str, int]) -> None:
    """Synchronize the tensors that have changed since the replicas were last equal. This is a collective call.

    A tensor that changed differently on every worker (for example, to a moving average kept by a callback) is averaged.
    A tensor that changed on only some workers (for example, from a file on one machine or by a callback of the main
    process) is broadcast from the lowest rank that changed it.

    Args:
        agreed: The `fingerprints` of the model when the replicas were last equal.
    """
    with nullcontext(rounds.transport) if rounds.copies is None else closing(to_all(None)) as transport:
        _make_equal(rounds, transport, model, agreed)


def _make_equal(rounds: Worker, transport: Transport, model: nn.Module, agreed: dict[str, int]) -> None:
    now = fingerprints(model)
    tensors = values_of(model)
    changed = {name: value for name, value in now.items() if value != agreed.get(name)}
    reports = transport.gather((changed, list(now)))
    if any(names != list(now) for _, names in reports):
        logger.warning("The workers' models differ in structure at the end of train(), so they are not synchronized.")
        return
    num_synchronized = 0
    for name, tensor in tensors.items():
        by_rank = {rank: theirs[name] for rank, (theirs, _) in enumerate(reports) if name in theirs}
        changed_on_all = len(by_rank) == len(reports)
        if not by_rank or (changed_on_all and len(set(by_rank.values())) == 1):
            continue
        num_synchronized += 1
        # Communicate on the training device, because the model may have been moved since.
        value = tensor.to(rounds.replica.device, copy=True)
        if changed_on_all and tensor.dtype in MIXABLE:
            average_(transport, [value], rounds.bucket_bytes)
        else:
            broadcast_(transport, [value], rounds.bucket_bytes, min(by_rank))
        tensor.copy_(value)
    if num_synchronized:
        logger.warning(
            "%d tensors of the model were changed on some workers at the end of train(), and are now synchronized.",
            num_synchronized,
        )
