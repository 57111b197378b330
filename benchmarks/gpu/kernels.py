"""Time the codecs alone, on one matrix that is far larger than the GPU's cache."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

from benchmarks.gpu.timing import DEVICE, host_and_total_ms
from benchmarks.jsonl import Row
from decent_opt.allreduce.sharded.cache import CHUNK_BYTES
from decent_opt.compression import PHILOX, Key, Layout, hadamard, lossless, make_compressor
from decent_opt.compression.tiles import matrix_of, tiles_of

SHAPES = {"tiny": (256, 512), "1B": (128256, 2048)}  # The latter is that of the model's embeddings.
CALLS = 5  # per measurement, so that the GPU does not wait for the launches

Calls = Iterator[tuple[str, Callable[[], object]]]


def measure(size: str) -> Row:
    """Return the milliseconds per billion values of each operation."""
    torch.manual_seed(0)
    row = {}
    for name, call in _calls(SHAPES[size]):
        call()  # It may compile a kernel.
        _, total = host_and_total_ms(lambda call=call: [call() for _ in range(CALLS)], repeats=5)
        row[name] = round(total / CALLS * 1e9 / torch.Size(SHAPES[size]).numel(), 2)
    return {"ms_per_billion": row}


def gradient(shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
    """Return a sum of two bfloat16 gradients. As in training, a few of its elements cancel to zero."""
    first, second = (torch.randn(shape, dtype=torch.bfloat16, device=DEVICE).to(dtype) for _ in range(2))
    return first.add_(second).mul_(2**-10)


def _calls(shape: tuple[int, int]) -> Calls:
    for dtype in (torch.float32, torch.bfloat16):
        yield from _quantized_gradients(gradient(shape, dtype))
    yield from _weight_differences(0.02 * torch.randn(shape, device=DEVICE).view(-1))
    yield from _signs(gradient(shape, torch.float32))
    values = torch.randn(shape, device=DEVICE)
    yield "float32 copy", partial(torch.empty_like(values).copy_, values)


def _quantized_gradients(values: Tensor) -> Calls:
    name = f"{str(values.dtype).removeprefix('torch.')} gradients at 4 bits"
    layout = hadamard.MessageLayout(list(tiles_of(matrix_of(values))), 4, values.dtype)
    messages = values.new_zeros(1, layout.nbytes, dtype=torch.uint8)
    yield f"{name}: encode", partial(hadamard.encode, values.view(-1), layout, messages[0], 0)
    yield f"{name}: decode", partial(hadamard.decode_mean, messages, layout, values.view(-1))


def _weight_differences(weights: Tensor) -> Calls:
    name = "bfloat16 weight differences"
    before = weights.bfloat16()
    after = (weights + 5e-6 * torch.randn_like(weights)).bfloat16()  # about a step of AdamW at a rate of 2e-5
    new, old = (tensor.split(CHUNK_BYTES // tensor.itemsize) for tensor in (after, before))
    memory = before.new_empty(lossless.Bodies.room_for(before.nbytes // 4), dtype=torch.uint8)

    def encode() -> lossless.Bodies:
        bodies = lossless.Bodies(memory, len(new))
        bodies.append(new, old)
        return bodies

    bodies = encode()
    pairs = list(zip(bodies.split(bodies.sizes.tolist()), old, strict=True))
    yield f"{name}: encode", encode
    yield f"{name}: decode", lambda: [lossless.decode_body_(body, base) for body, base in pairs]
    yield f"{name}: checksum", partial(lossless.checksums, new)


def _signs(values: Tensor) -> Calls:
    name = "float32 updates at 1 bit"
    compressor = make_compressor("sign")
    layout = Layout.of(values.shape)
    key = Key(draws=PHILOX)
    message = values.new_zeros(compressor.nbytes(layout, values.dtype), dtype=torch.uint8)
    yield f"{name}: encode", partial(compressor.encode, values.view(-1), layout, message, key)
    yield f"{name}: decode", partial(compressor.decode_add_, values.view(-1), layout, message, 1.0, key)
