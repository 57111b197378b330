"""Process second moments that are in host memory on an accelerator, a piece at a time.

The passes that send whole second moments (`second_moment_sync.WHOLE`) have payloads seven times the size of the signs.
These stay in host memory (`buckets/transfer.py`). Decoding even one bucket's payloads at once would take several times
the memory of a usual round. The results do not depend on the pieces.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decent_opt.algorithms.onebit import second_moment_sync
from decent_opt.algorithms.onebit.second_moment_sync import HEAD
from decent_opt.buckets.host_copy import on_device, to_host

PIECES = 16  # per bucket
MIN_PIECE = 2**20  # elements; smaller pieces would cost launches and save little


def pieces(payloads: Sequence[Tensor], nbytes: int, device: torch.device) -> Iterator[tuple[slice, list[Tensor]]]:
    """Yield runs of the elements of payloads of `nbytes`, with a payload on the device for each that holds the run."""
    numel = max(0, nbytes - HEAD)
    if numel <= MIN_PIECE or all(payload.device == device for payload in payloads):
        yield slice(0, numel), [on_device(payload, device) for payload in payloads]
        return
    heads = [on_device(payload[:HEAD], device) for payload in payloads]
    length = max(MIN_PIECE, -(-numel // PIECES))
    for start in range(0, numel, length):
        run = slice(start, min(start + length, numel))
        codes = (on_device(payload[HEAD:][run], device) for payload in payloads)
        yield run, [torch.cat(both) for both in zip(heads, codes, strict=True)]


def encode_mean(payloads: Sequence[Tensor], out: Tensor, grid: int, device: torch.device) -> None:
    """Do what `second_moment_sync.encode_mean` does, on `device`. Wait for its current stream before reading `out`."""
    if out.device == device:
        second_moment_sync.encode_mean(payloads, out, grid)
        return

    def means() -> Iterator[tuple[slice, Tensor]]:
        for run, piece in pieces(payloads, len(out), device):
            yield run, second_moment_sync.decode_mean(piece, run.stop - run.start, device)

    # Codes are relative to the largest value. A first pass finds it, and the second appends it to every piece.
    largest = torch.stack([mean.nan_to_num_(nan=0.0, posinf=0.0).max() for _, mean in means()]).max().view(1)
    for run, mean in means():
        encoded = mean.new_empty(HEAD + len(mean) + 1, dtype=torch.uint8)
        second_moment_sync.encode_reply(torch.cat([mean, largest]), encoded, grid)
        to_host(encoded[HEAD:-1], out[HEAD:][run])
        if run.start == 0:
            to_host(encoded[:HEAD], out[:HEAD])
