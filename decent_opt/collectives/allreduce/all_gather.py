"""Averaging of compressed gradients by all-gather, with error feedback.

Worker i of n has a gradient g_i, an error-feedback residual e_i (initially zero) and a compressor Q. In each step:

    1. Add the residual:                    p_i = g_i + e_i
    2. Write the header:                    the step, and a flag that is NaN if p_i is not finite and 0 otherwise
    3. Compress:                            q_i = Q(p_i)
    4. All-gather the messages.
    5. Check the headers of all workers.
    6. Update the residual:                 e_i <- p_i - q_i
    7. Average, in rank order:              gradient = (1/n) sum_j q_j

Without error feedback, p_i = g_i and step 6 is skipped. If any worker's flag is NaN, every worker keeps its residual
and gets a NaN gradient. The fixed order of the sum makes the gradient bit-identical on all workers.

The DDP hook (`integrations/ddp_compressed.py`) and the Horovod optimizer (`integrations/_internal/horovod/gather.py`)
call these steps, and each runs step 4 with its own collective. A message is a uint8 tensor:

    | flag (float32) | step (int32) | Q(first piece), padded to a multiple of 8 bytes | Q(second piece), padded | ...

References: Seide et al. 2014 (1-bit SGD), Karimireddy et al. 2019 (EF-SGD).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decent_opt.compression import MT19937, Compressor, Key, Layout
from decent_opt.errors import Disagreement

_HEADER_BYTES = 8  # The float32 flag and the int32 step.
_ALIGNMENT = 8  # Compressors require their messages to start at a multiple of 8 bytes.


@dataclass(frozen=True)
class Piece:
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


@dataclass(frozen=True)
class ErrorFeedbackCodec:
    """Encodes and decodes the messages for one flat gradient in one step.

    The caller owns all tensors. A residual is either one flat tensor or a list of flat tensors that cover the gradient
    in order. The codec itself never makes the host wait for an accelerator.

    Attributes:
        compressor: The operator Q.
        pieces: The slices of the gradient, in order.
        seed: The seed for random compressors.
        step: The number of this exchange.
        rank: This worker's rank.
        draws: The random number generator of random compressors; see `compression.Key`.
    """

    compressor: Compressor
    pieces: Sequence[Piece]
    seed: int
    step: int
    rank: int
    draws: str = MT19937

    def add_residual_(self, gradient: Tensor, residual: Tensor | list[Tensor]) -> None:
        """Turn the flat gradient g into p = g + e in place."""
        # 1. Add the residual.
        if isinstance(residual, Tensor):
            gradient.add_(residual)
        else:
            torch._foreach_add_(_split_like(gradient, residual), residual)

    def encode_(self, p: Tensor, *, allow_empty: bool = False) -> Tensor:
        """Return the message that holds Q(p), and zero the non-finite elements of p in place.

        With `allow_empty`, an empty p gives a message with a header and no data.
        """
        # 2. Write the header.
        message = p.new_zeros(_HEADER_BYTES + sum(piece.padded_nbytes for piece in self.pieces), dtype=torch.uint8)
        message[4:_HEADER_BYTES].view(torch.int32).fill_(self.step)
        if allow_empty and not len(p):
            return message
        minimum, maximum = torch.aminmax(p)
        message[:4].view(torch.float32).copy_(minimum * 0 + maximum * 0)  # NaN if any element is infinite or NaN.

        # 3. Compress.
        p.nan_to_num_(0.0, 0.0, 0.0)
        for piece, vector, payload in self._parts(self._split(p), message):
            self.compressor.encode(vector, piece.layout, payload, self._key(piece, self.rank))
        return message

    # 4. The caller all-gathers the messages into a tensor of shape (n, message length).

    def check_headers(self, messages: Tensor, *, check_on_device: bool, name: str | None = None) -> Tensor:
        """Return a scalar flag that is NaN if any worker's p was not finite, and 0 otherwise.

        Args:
            messages: The messages of all workers, one per row.
            check_on_device: Whether a message from another step also makes the flag NaN. On an accelerator this is the
                only check of the steps, because raising an error would need a host synchronization.
            name: The parameter to name in the error message.

        Raises:
            Disagreement: If the messages are on the CPU and one of them is from another step.
        """
        # 5. Check the headers.
        steps = messages.view(torch.int32)[:, 1]
        if messages.device.type == "cpu" and (other_steps := set(steps.tolist()) - {self.step}):
            subject = "" if name is None else f" for {name}"
            raise Disagreement(
                f"All ranks must be at the same step, got step {self.step} on rank {self.rank}{subject} and "
                f"{sorted(other_steps)} on others. Every rank must load its own state, saved at the same step."
            )
        flag = messages.view(torch.float32)[:, 0].sum()
        if check_on_device:
            return torch.where((steps == self.step).all(), flag, torch.nan)
        return flag

    def update_residual_(self, residual: Tensor | list[Tensor], p: Tensor, messages: Tensor, flag: Tensor) -> None:
        """Set the residual to p - q unless the flag is NaN. This overwrites p."""
        # 6. Update the residual.
        self._decode_add_(self._split(p), messages[self.rank], -1.0, self.rank)
        if isinstance(residual, Tensor):
            torch.where(flag.isnan(), residual, p, out=residual)
        else:
            updated = torch.where(flag.isnan(), torch.cat(residual), p)
            torch._foreach_copy_(residual, _split_like(updated, residual))

    def accumulate_(self, out: Tensor, messages: Tensor, weight: float) -> None:
        """Add weight * sum_j q_j to the flat tensor `out`. The caller adds the flag, before or after."""
        # 7. Average, in rank order.
        vectors = self._split(out)
        for sender, message in enumerate(messages):
            self._decode_add_(vectors, message, weight, sender)

    def _decode_add_(self, vectors: Sequence[Tensor], message: Tensor, weight: float, sender: int) -> None:
        """Add weight * q of one sender to the vectors, one per piece."""
        for piece, vector, payload in self._parts(vectors, message):
            self.compressor.decode_add_(vector, piece.layout, payload, weight * piece.scale, self._key(piece, sender))

    def _split(self, flat: Tensor) -> Sequence[Tensor]:
        return flat.split([piece.layout.numel for piece in self.pieces])

    def _parts(self, vectors: Sequence[Tensor], message: Tensor) -> Iterator[tuple[Piece, Tensor, Tensor]]:
        """Yield each piece with its vector and its unpadded bytes of the message."""
        payloads = message[_HEADER_BYTES:].split([piece.padded_nbytes for piece in self.pieces])
        for piece, vector, payload in zip(self.pieces, vectors, payloads, strict=True):
            yield piece, vector, payload[: piece.nbytes]

    def _key(self, piece: Piece, sender: int) -> Key:
        return Key(self.seed, self.step, sender, piece.index, self.draws)


def _split_like(flat: Tensor, parts: list[Tensor]) -> list[Tensor]:
    return list(flat.split([len(part) for part in parts]))
