"""Apply `compression/public_copy.py` around the steps of the script's own optimizers.

The public copy is the model: it lives in the tensors that the optimizer updates, from which the engine gathers and
saves as usual. Only the residuals last between steps. The earlier weights are copied while activations are free.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from decent_opt.collectives.buckets import in_memory_order
from decent_opt.collectives.scratch import batched
from decent_opt.compression.public_copy import PROBE, Segment, publish_
from decent_opt.errors import ConfigError

Spans = Sequence[slice]
"""Where each parameter is in the flattened local part of an optimizer's tensor. Other elements step as usual."""

Locate = Callable[[Sequence[Tensor]], Mapping[Tensor, Spans]]
"""Returns the spans of at least those of the tensors that belong to the model."""

ONE_PARAMETER = (slice(None),)
_BATCH_ELEMENTS = 2**27  # One allocation for all weights might not fit between the allocator's cached blocks.


def look_ahead(momentum: float, period: int, share: float) -> float:
    """Return how many more updates like its last an optimizer's momentum makes while gradients and weights wait."""
    steps = period + 1 + (1 / share - 1) / 2
    return steps if momentum == 1 else float(momentum * (1 - momentum**steps) / (1 - momentum))


@dataclass
class _Entry:
    """The state of one of the optimizer's tensors, with a residual and a probe for each nonempty span."""

    spans: Spans
    state: list[tuple[Tensor, Tensor]] = field(default_factory=list)


class PublicWeights:
    """The residuals of one model."""

    def __init__(self, locate: Locate) -> None:
        self.locate = locate
        self._entries: dict[Tensor, _Entry] = {}  # Weak keys would keep `Module.to` from swapping the tensors.
        self._copies: list[tuple[list[Segment], Tensor, float]] = []  # with their momentum

    def knows(self, tensor: Tensor) -> bool:
        """Return whether `find` has found a tensor."""
        return tensor in self._entries

    def find(self, tensors: Iterable[Tensor], originals: Mapping[Tensor, Tensor]) -> None:
        """Look for these tensors in the model. Those that are copies take the place of their `originals`."""
        if unknown := {originals.get(tensor, tensor): tensor for tensor in tensors if not self.knows(tensor)}:
            for original, spans in self.locate(list(unknown)).items():
                if original in unknown:
                    self._entries[unknown[original]] = _Entry(spans)

    def remember(self, momenta: Mapping[Tensor, float]) -> None:
        """Copy the tensors that are about to be updated, in place of any earlier copies."""
        self._copies.clear()
        alike = defaultdict(list)
        for tensor, momentum in momenta.items():
            for segment in self._segments(tensor):
                alike[momentum, segment.weights.device, segment.weights.dtype].append(segment)
        for (momentum, *_), segments in alike.items():
            for batch in batched(segments, lambda segment: len(segment.weights), _BATCH_ELEMENTS):
                self._copies.append((batch, torch.cat([segment.weights for segment in batch]), momentum))

    def publish(self, period: int, share: float) -> None:
        """Replace the updates since `remember` with the moves of the public copy."""
        while self._copies:
            segments, before, momentum = self._copies.pop()
            publish_(segments, before, look_ahead(momentum, period, share), share)

    def flush(self, tensors: Iterable[Tensor]) -> None:
        """Return these tensors to the optimizer's own trajectory."""
        for tensor in tensors:
            if self._entries[tensor].state:
                for segment in self._segments(tensor):
                    segment.weights.add_(segment.residual)
                self._entries[tensor].state.clear()

    def drop(self) -> None:
        """Forget the residuals, and release their memory."""
        self._copies.clear()
        for entry in self._entries.values():
            entry.state.clear()

    @torch.inference_mode(False)
    def _segments(self, tensor: Tensor) -> list[Segment]:
        """Return new views in each step, because engines that offload or swap weights replace their memory."""
        entry = self._entries[tensor]
        flat = _flattened(tensor)
        parts = [part for part in map(flat.__getitem__, entry.spans) if len(part)]
        if not entry.state:
            entry.state = [(torch.zeros_like(part, dtype=torch.bfloat16), part[:PROBE].clone()) for part in parts]
        entry.state = [(residual.to(flat.device), probe.to(flat)) for residual, probe in entry.state]
        return [Segment(part, *state) for part, state in zip(parts, entry.state, strict=True)]


def spans_in(flat: Tensor, parameters: Iterable[Tensor]) -> list[slice]:
    """Locate parameters in a part of the flat buffer of which they are views."""
    spans = []
    for parameter in parameters:
        start = (parameter.data_ptr() - flat.data_ptr()) // flat.itemsize
        if -parameter.numel() < start < flat.numel():
            spans.append(slice(max(start, 0), start + parameter.numel()))
    return spans


def _flattened(tensor: Tensor) -> Tensor:
    local = in_memory_order(getattr(tensor, "_local_tensor", tensor))
    if type(local) is not Tensor or not local.is_contiguous():
        raise ConfigError(
            f"Trained weights must be plain dense tensors with sparse, got a {type(local).__name__} with the strides "
            f"{local.stride()}. Use the default method."
        )
    return local.view(-1)
