"""Averaging of compressed gradients, with error feedback. The framework's own collective carries the messages.

Worker i of n has a gradient g_i, an error-feedback residual e_i (initially zero) and a compressor Q. In each step:

    1. Add the residual:                    p_i = g_i + e_i
    2. Compress:                            q_i = Q(p_i)
    3. Exchange the messages.
    4. Update the residual:                 e_i <- p_i - q_i
    5. Average:                             gradient = (1/n) sum_j q_j

An unbiased Q is first scaled by 1 / (1 + omega) to make it contractive. Without error feedback, q_i = Q(g_i) without
scaling. If any worker's p is not finite, every worker keeps its residual and gets a NaN gradient.

An all-gather carries any compressor's messages. They are summed in rank order, so the gradient is bit-identical on all
workers. Each worker sends n - 1 of them, which is less than an all-reduce only while n times the bits per element is
below about 64. Such a message is a uint8 tensor, whose flag is NaN if p is not finite and 0 otherwise:

    | flag (float32) | step (int32) | Q(first piece), padded to a multiple of 8 bytes | Q(second piece), padded | ...

If all workers select the same elements, an all-reduce can sum their values instead. However, a shared subset adds noise
that independent subsets would average out (arXiv 1901.09437).

References: Seide et al. 2014 (1-bit SGD), Karimireddy et al. 2019 (EF-SGD). Unlike in those papers, the residual holds
gradients rather than updates, so the part that is held back is applied with a later learning rate.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decent_opt._private_api import COMPRESSED_GRADIENTS
from decent_opt.allreduce.saved_state import check_saved
from decent_opt.collectives.buckets import in_memory_order
from decent_opt.communication import Transport, agreement
from decent_opt.compression import MT19937, CompressorSpec, Key, Layout, make_compressor
from decent_opt.compression.base import nan_unless_finite, wide
from decent_opt.errors import Disagreement
from decent_opt.replica.fingerprint import describe

logger = logging.getLogger(__name__)

_HEADER_BYTES = 8  # The float32 flag and the int32 step.
_ALIGNMENT = 8  # Compressors require their messages to start at a multiple of 8 bytes.
_SHARED_RANK = -1  # The rank in the key of random draws that all workers share.
_TYPICAL_LAYOUT = Layout(((1 << 16, 1),))  # A representative gradient, to estimate how much a compressor drops.
_MIN_DELTA = 0.5  # Without error feedback, warn if a compressor may lose more than half of a gradient's squared norm.


class CompressedGradients:
    """One worker's compressor and residuals. Construction is collective.

    Args:
        transport: The connection over which the workers compare their options. It is not kept.
        named: The trainable parameters. Without them, parameters are numbered in the order of their first exchange.
        compressor: A compressor name with options, or a `Compressor`.
        error_feedback: Whether to add the compression error to the next gradient.
        seed: The seed for random compressors.
        draws: Their random number generator; see `compression.Key`. Loading a state restores the saved one.
        is_row_major: Whether gradients are flattened in row-major order, and not in their parameter's memory order.

    Raises:
        ConfigError, Disagreement: On every rank, if the configuration is invalid or differs between ranks.
    """

    def __init__(
        self,
        transport: Transport,
        named: dict[str, Tensor],
        compressor: CompressorSpec,
        *,
        error_feedback: bool,
        seed: int,
        draws: str,
        is_row_major: bool,
    ) -> None:
        COMPRESSED_GRADIENTS.check()
        self.rank = transport.rank
        self.size = transport.size
        self.error_feedback = error_feedback
        self.seed = seed
        self.draws = draws
        self._named = named
        self._is_row_major = is_row_major
        self._indices = {parameter: index for index, parameter in enumerate(named.values())}
        self._residuals: dict[Tensor, Tensor] = {}
        self._layouts: dict[tuple[int, ...], tuple[list[_Piece], list[Tensor]]] = {}  # pieces and flat residuals
        with agreement(transport) as fingerprint:
            self.given = make_compressor(compressor)
            self.compressor = self.given if error_feedback else self.given.unbiased_form()
            fingerprint.update({field: repr(value) for field, value in self.identity().items()})
            fingerprint.update(describe(named))
        delta = self.compressor.delta(_TYPICAL_LAYOUT)
        if not error_feedback and delta is not None and delta < _MIN_DELTA and self.rank == 0:
            logger.warning(
                "With error_feedback=False, the compression error of %r is discarded, so training may stall before it "
                "reaches the optimum. Use error_feedback=True or an unbiased compressor.",
                self.compressor,
            )

    def exchange(self, parameters: Sequence[Tensor], step: int) -> Exchange:
        """Return the exchange of these parameters' concatenated gradients in a step."""
        indices = tuple(self._indices.setdefault(parameter, len(self._indices)) for parameter in parameters)
        if indices not in self._layouts:
            residuals = [in_memory_order(self._residual_of(p)).view(-1) for p in parameters if self.error_feedback]
            self._layouts[indices] = self._pieces_of(parameters, indices), residuals
        return Exchange(self, *self._layouts[indices], step)

    def _pieces_of(self, parameters: Sequence[Tensor], indices: Sequence[int]) -> list[_Piece]:
        """Return one piece per parameter, or one for all if that gives the same result.

        DDP rebuilds its buckets after the first step, so results must not depend on how parameters are grouped.
        """
        compressor = self.compressor
        layouts = [Layout.of(parameter.shape) for parameter in parameters]
        if compressor.by_run:  # Launch a few kernels per bucket instead of a few per parameter.
            layouts = [Layout(tuple(run for layout in layouts for run in layout.runs))]
        dtype = wide(parameters[0].dtype)
        scales = [compressor.damping(layout) if self.error_feedback else 1.0 for layout in layouts]
        return [
            _Piece(layout, index, compressor.nbytes(layout, dtype), scale)
            for index, layout, scale in zip(indices, layouts, scales, strict=False)
        ]

    def _residual_of(self, parameter: Tensor) -> Tensor:
        if parameter not in self._residuals:
            like = parameter.reshape(-1) if self._is_row_major else parameter
            self._residuals[parameter] = torch.zeros_like(like, dtype=wide(parameter.dtype))
        return self._residuals[parameter]

    # -- saving and loading --------------------------------------------------------------------------------------

    def identity(self) -> dict[str, Any]:
        """Return the settings that all workers and saved states must share."""
        return {"compressor": repr(self.given), "error_feedback": self.error_feedback, "seed": self.seed}

    def state_dict(self) -> dict[str, Any]:
        """Return the settings and a copy of this worker's residuals, by parameter name."""
        copies = {kind: {name: e.clone() for name, e in named.items()} for kind, named in self._tensors().items()}
        return {**self._owner(), "draws": self.draws, **copies}

    def check_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Raise `ConfigError` if a state has a different configuration, rank, world size or model."""
        check_saved(state_dict, self._owner(), self._tensors())

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Load a state that has passed `check_state_dict`."""
        self.draws = state_dict.get("draws", MT19937)  # States without this key had no other generator.
        for kind, named in self._tensors().items():
            for name, residual in named.items():
                residual.copy_(state_dict[kind][name])

    def _owner(self) -> dict[str, Any]:
        return {**self.identity(), "workers": self.size, "rank": self.rank}

    def _tensors(self) -> dict[str, dict[str, Tensor]]:
        if not self.error_feedback:
            return {}
        return {"residuals": {name: self._residual_of(parameter) for name, parameter in self._named.items()}}


class Exchange:
    """The messages for one flat gradient, of at least float32, in one step. The host never waits for an accelerator.

    Around an all-gather, call `encode_` and `decode_`. Around an all-reduce, call `select_` and `expand_`.
    """

    def __init__(self, owner: CompressedGradients, pieces: list[_Piece], residuals: list[Tensor], step: int) -> None:
        self._owner = owner
        self._pieces = pieces
        self._residuals = residuals
        self._step = step
        self._p: Tensor | None = None  # kept only for error feedback

    def encode_(self, gradient: Tensor) -> Tensor:
        """Return the message for an all-gather. The gradient is overwritten, and needed until `decode_`."""
        # 1.
        p = self._add_residuals_(gradient)
        # 2.
        message = p.new_zeros(_HEADER_BYTES + sum(piece.padded_nbytes for piece in self._pieces), dtype=torch.uint8)
        message[4:_HEADER_BYTES].view(torch.int32).fill_(self._step)
        if len(p):
            message[:4].view(torch.float32).copy_(nan_unless_finite(p))
            p.nan_to_num_(0.0, 0.0, 0.0)
            for piece, vector, payload in self._parts(p, message):
                self._owner.compressor.encode(vector, piece.layout, payload, self._key(piece, self._owner.rank))
        return message

    def decode_(self, messages: Tensor, out: Tensor, weight: float) -> Tensor:
        """Update the residuals, and return `out` filled with weight * sum_j q_j. It may be the gradient.

        Args:
            messages: The messages of all workers, one per row.

        Raises:
            Disagreement: If the messages are on the CPU and one of them is from another step.
        """
        flag = self._check_headers(messages)
        # 4.
        if self._p is not None:
            self._decode_add_(self._p, messages[self._owner.rank], -1.0, self._owner.rank)
            self._keep_residuals(self._p, flag.isnan())
        # 5.
        out.copy_(flag)  # The sum starts from 0, or from NaN.
        for sender, message in enumerate(messages):
            self._decode_add_(out, message, weight, sender)
        return out

    def select_(self, gradient: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the elements of one parameter's gradient that all workers select. Error feedback overwrites it."""
        (piece,) = self._pieces
        # 1.
        p = self._add_residuals_(gradient)
        # 2.
        message = p.new_empty(piece.nbytes, dtype=torch.uint8)
        self._owner.compressor.encode(p, piece.layout, message, self._key(piece, _SHARED_RANK))
        values = message.view(p.dtype).to(dtype)
        if self._p is not None and len(p):
            flag = nan_unless_finite(p)
            self._add_selected_(p, values, -1.0)
            values.add_(flag)  # Without a header, the values themselves tell all workers.
        return values

    def expand_(self, values: Tensor, out: Tensor) -> Tensor:
        """Update the residual, and return `out` filled with the gradient that the all-reduced values stand for."""
        if self._p is None:
            out.zero_()
        else:
            # 4.
            is_bad = values.isfinite().all().logical_not()
            self._keep_residuals(self._p, is_bad)
            out.copy_(torch.where(is_bad, torch.nan, 0.0))
        # 5.
        self._add_selected_(out, values, 1.0)
        return out

    def _add_residuals_(self, gradient: Tensor) -> Tensor:
        if self._residuals:
            torch._foreach_add_(gradient.split([len(e) for e in self._residuals]), self._residuals)
            self._p = gradient
        return gradient

    def _keep_residuals(self, errors: Tensor, is_bad: Tensor) -> None:
        """Make the compression errors the new residuals, unless any worker's p was not finite."""
        residuals = self._residuals
        if len(residuals) == 1:
            torch.where(is_bad, residuals[0], errors, out=residuals[0])
        else:
            updated = torch.where(is_bad, torch.cat(residuals), errors)
            torch._foreach_copy_(residuals, updated.split([len(e) for e in residuals]))

    def _check_headers(self, messages: Tensor) -> Tensor:
        """Return a scalar that is NaN if any worker's p was not finite, and 0 otherwise."""
        flags = messages.view(torch.float32)[:, 0]
        steps = messages.view(torch.int32)[:, 1]
        if not messages.is_cpu:  # Raising an error would need a host synchronization.
            return flags.masked_fill(steps != self._step, torch.nan).sum()
        if other_steps := set(steps.tolist()) - {self._step}:
            raise Disagreement(
                f"All ranks must be at the same step, got step {self._step} on rank {self._owner.rank} and "
                f"{sorted(other_steps)} on others. Every rank must load its own state, saved at the same step."
            )
        return flags.sum()

    def _decode_add_(self, out: Tensor, message: Tensor, weight: float, sender: int) -> None:
        for piece, vector, payload in self._parts(out, message):
            key = self._key(piece, sender)
            self._owner.compressor.decode_add_(vector, piece.layout, payload, weight * piece.scale, key)

    def _add_selected_(self, out: Tensor, values: Tensor, weight: float) -> None:
        (piece,) = self._pieces
        payload = values.to(out.dtype).view(torch.uint8)
        key = self._key(piece, _SHARED_RANK)
        self._owner.compressor.decode_add_(out, piece.layout, payload, weight * piece.scale, key)

    def _parts(self, flat: Tensor, message: Tensor) -> Iterator[tuple[_Piece, Tensor, Tensor]]:
        """Yield each piece with its part of a flat tensor and its unpadded bytes of the message."""
        vectors = flat.split([piece.layout.numel for piece in self._pieces])
        payloads = message[_HEADER_BYTES:].split([piece.padded_nbytes for piece in self._pieces])
        for piece, vector, payload in zip(self._pieces, vectors, payloads, strict=True):
            yield piece, vector, payload[: piece.nbytes]

    def _key(self, piece: _Piece, sender: int) -> Key:
        return Key(self._owner.seed, self._step, sender, piece.index, self._owner.draws)


@dataclass(frozen=True)
class _Piece:
    """A slice of the flat gradient that is compressed in one call.

    Attributes:
        layout: The layout of the slice.
        index: The index of its first parameter, which is the same on all ranks.
        nbytes: The size of its compressed form.
        scale: The factor that is applied to Q when decoding.
    """

    layout: Layout
    index: int
    nbytes: int
    scale: float

    @property
    def padded_nbytes(self) -> int:
        """The size of the piece in a message, including padding."""
        return -(-self.nbytes // _ALIGNMENT) * _ALIGNMENT
