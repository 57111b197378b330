"""Step 1 of 1-bit sync: apply the pending correction b - q_k to the parameters and to the optimizer's momentum."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decent_opt.algorithms.onebit import first_moment, sgd_momentum
from decent_opt.buckets.bucket import Bucket
from decent_opt.buckets.compressed import BucketState
from decent_opt.buckets.delta import DeltaCodec, Term
from decent_opt.buckets.fused_ops import TritonOps
from decent_opt.compression import Sign
from decent_opt.native import gpu
from decent_opt.native.cpu import Moments


class MomentumCorrection(NamedTuple):
    """A correction of the optimizer's momentum that accompanies the pending correction.

    Attributes:
        for_bucket: returns the momentum state of each piece of a bucket, or None for a piece without any.
        apply_: `apply_(momenta, pending, bucket)` updates that state and the parameters.
    """

    for_bucket: Callable[[BucketState], Sequence[Any]]
    apply_: Callable[[Sequence[Any], Sequence[Tensor], Bucket], None]


def correct_(
    codec: DeltaCodec,
    states: Sequence[BucketState],
    pending: Sequence[Sequence[Term]],
    zero_slack: float,
    momentum: MomentumCorrection | None,
) -> bool:
    """Add each bucket's `pending` terms, or its `corrections`. Return False if the parameters are not finite."""
    codec.reserve(states)
    finite = [
        _correct_bucket(codec, state, terms, zero_slack, momentum) for state, terms in zip(states, pending, strict=True)
    ]
    return all(finite)


def _correct_bucket(
    codec: DeltaCodec, state: BucketState, terms: Sequence[Term], zero_slack: float, momentum: MomentumCorrection | None
) -> bool:
    bucket = state.bucket
    momenta = [] if momentum is None else momentum.for_bucket(state)

    # Fused kernels read the messages directly.
    if state.ops is not None and not state.corrections and _can_fuse(momenta, bucket.device):
        messages = [term.message for term in terms]
        weights = [term.weight for term in terms]
        if isinstance(state.ops, TritonOps):
            if any(momenta):
                pending = bucket.split(codec.zeros(state))
                state.ops.add(pending, messages, weights)
                gpu.correct_(bucket.pieces, [], pending, 1.0, momenta)
            else:
                state.ops.add(bucket.pieces, messages, weights)
                torch.autograd.graph.increment_version(bucket.pieces)
            return True
        return state.ops.mix_messages(bucket.pieces, messages, weights, state.copies, momenta, zero_slack)

    # Without momenta, and without zeros that signs could disturb, no copy of the correction is needed.
    if not (state.corrections or any(momenta) or isinstance(state.compressor, Sign)):
        if terms:
            bucket.add(codec.decode(state, terms))
        return True

    if not state.corrections:
        state.corrections = [torch.zeros_like(copy) for copy in state.copies]
        if terms:
            codec.accumulate(state, state.corrections, terms)
    finite = codec.add_correction(state, gamma=1.0, self_weight=0.0, zero_slack=zero_slack)
    if momentum is not None and any(momenta):
        momentum.apply_(momenta, state.corrections, bucket)
    state.corrections = []
    return finite


def _can_fuse(momenta: Sequence[Any], device: torch.device) -> bool:
    """Return whether the kernel that applies this momentum correction has passed its self-test, if it needs one."""
    first = next(filter(None, momenta), None)
    if first is None or device.type == "cpu":
        return True
    return first_moment.has_kernels(device) if isinstance(first, Moments) else sgd_momentum.has_kernels(device)
