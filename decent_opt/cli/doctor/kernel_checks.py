"""The checks of `decent-opt doctor --gpu` that need only one process: the kernels' results and their speed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

from decent_opt.allreduce.sharded.cache import CHUNK_BYTES
from decent_opt.cli.doctor.outcomes import Check, CheckFailed
from decent_opt.collectives import intra_node
from decent_opt.compression import PHILOX, Key, Layout, hadamard, lossless, make_compressor, names, philox, public_copy
from decent_opt.compression.fused import Fused
from decent_opt.compression.tiles import matrix_of, tiles_of
from decent_opt.local_steps.cpd.fused_ops import has_sign_kernels
from decent_opt.native import gpu, hadamard_gpu
from decent_opt.sparse import passes

CODEC_SHAPE = (16384, 4096)  # A smaller matrix would time the GPU's cache and the launches, not its memory.
_REPEATS = 10


def checks() -> Iterator[tuple[str, Check]]:
    """Yield the checks of the kernels with their names."""
    for name, self_test in _self_tests():
        yield f"kernels: {name}", partial(_check_kernels, self_test)
    yield "throughput: allreduce, 4 bits", _time_hadamard
    yield "throughput: weight differences", _time_differences
    yield "throughput: sparse weight updates", _time_sparse_updates
    yield "throughput: cpd", _time_signs


# -- kernels -------------------------------------------------------------------------------------------------------


def _self_tests() -> Iterator[tuple[str, Callable[[torch.device], bool]]]:
    """Yield the comparisons with torch that training itself makes before it uses a kernel."""
    for dtype in hadamard_gpu.DTYPES:
        name = str(dtype).removeprefix("torch.")
        # Compiling takes most of the time, so the other bit widths are tested with one dtype only.
        for bits in hadamard.BITS if dtype == torch.float32 else [4]:
            yield f"allreduce, {bits} bits, {name}", partial(hadamard.has_kernels, bits=bits, dtype=dtype)
        yield f"intra-node mean, {name}", partial(intra_node.has_kernels, dtype=dtype)
        yield f"sparse with replicas, {name}", partial(passes.has_kernels, dtype=dtype)
    yield "weight differences", lossless.has_kernels
    yield "sparse weight updates", public_copy.has_kernels
    yield "cpd", has_sign_kernels
    for name in names():
        if isinstance(compressor := make_compressor(name), Fused):
            yield f"compressor {name}", partial(_has_kernels, compressor)
    yield "random numbers", philox.has_kernels


def _has_kernels(compressor: Fused, device: torch.device) -> bool:
    return compressor.kernels(Layout.of((1,)), torch.float32, device) is not None


def _check_kernels(self_test: Callable[[torch.device], bool], device: torch.device) -> str:
    if not self_test(device):
        raise CheckFailed("not usable, so training uses slower torch operations")
    return "match the reference"


# -- throughput ----------------------------------------------------------------------------------------------------


def _time_hadamard(device: torch.device) -> str:
    values = gpu.random(*CODEC_SHAPE, device)
    layout = hadamard.MessageLayout(list(tiles_of(matrix_of(values))), 4, values.dtype)
    messages = values.new_zeros(1, layout.nbytes, dtype=torch.uint8)
    encode = partial(hadamard.encode, values.view(-1), layout, messages[0], 0)
    # With 4 bits, normally distributed values have a relative error of 0.10.
    return _time_codec(values, encode, partial(hadamard.decode_mean, messages, layout), max_error=0.12)


def _time_signs(device: torch.device) -> str:
    values = gpu.random(*CODEC_SHAPE, device)
    compressor = make_compressor("sign")
    layout = Layout.of(CODEC_SHAPE)
    key = Key(draws=PHILOX)
    message = values.new_zeros(compressor.nbytes(layout, values.dtype), dtype=torch.uint8)
    encode = partial(compressor.encode, values.view(-1), layout, message, key)
    decode = partial(compressor.decode_add_, layout=layout, message=message, weight=1.0, key=key)
    # With these signs, normally distributed values have a relative error of 0.66.
    return _time_codec(values, encode, decode, max_error=0.75)


def _time_codec(values: Tensor, encode: Callable[[], None], decode: Callable[[Tensor], None], max_error: float) -> str:
    """Check one round trip, and then time both directions."""
    decoded = torch.zeros_like(values)
    encode()
    decode(decoded.view(-1))
    error = float((decoded - values).norm() / values.norm())
    if not error <= max_error:
        raise CheckFailed(f"the decoded values have a relative error of {error:.3g}, expected at most {max_error}")
    return _speeds(values, encode=encode, decode=partial(decode, decoded.view(-1)))


def _time_differences(device: torch.device) -> str:
    before, after = (weights.bfloat16() for weights in _step(device))
    decoded = before.clone()
    new, old, bases = (tensor.split(CHUNK_BYTES // tensor.itemsize) for tensor in (after, before, decoded))
    memory = before.new_empty(lossless.Bodies.room_for(before.nbytes), dtype=torch.uint8)

    def encode() -> lossless.Bodies:
        bodies = lossless.Bodies(memory, len(new))
        bodies.append(new, old)
        return bodies

    def decode() -> None:
        for body, base in zip(parts, bases, strict=False):
            lossless.decode_body_(body, base)

    bodies = encode()
    parts = bodies.split(bodies.sizes.tolist())
    decode()
    if not torch.equal(decoded, after):
        raise CheckFailed("the decoded weights should be bit-identical to the encoded ones, but differ")
    return _speeds(after, encode=encode, decode=decode, checksum=partial(lossless.checksum, after))


def _time_sparse_updates(device: torch.device) -> str:
    before, after = _step(device)
    probe = before[public_copy.positions(len(before), public_copy.PROBE, device)]
    segment = public_copy.Segment(after, torch.zeros_like(after, dtype=torch.bfloat16), probe)
    expected = public_copy.Segment(*map(torch.clone, segment))
    public_copy.publish_in_torch_([expected], before, look_ahead=1.0, share=0.1)
    update = partial(public_copy.publish_, [segment], before, look_ahead=1.0, share=0.1)
    update()
    if not all(map(torch.equal, segment, expected)):
        raise CheckFailed("the updated weights should be bit-identical to those of the torch operations, but differ")
    return _speeds(after, update=update)


def _step(device: torch.device) -> tuple[Tensor, Tensor]:
    """Return flat weights before and after an update that is as small as in fine-tuning."""
    before = gpu.random(*CODEC_SHAPE, device).view(-1)
    return before, before + 1e-3 * before.flip(0)


def _speeds(values: Tensor, **calls: Callable[[], object]) -> str:
    """Describe how fast each call processes the values, beside a plain copy of them."""
    calls["copy"] = partial(torch.empty_like(values).copy_, values)
    speeds = (f"{name} {values.nbytes / _seconds(call) / 1e9:.4g}" for name, call in calls.items())
    return f"{', '.join(speeds)} GB/s of {str(values.dtype).removeprefix('torch.')}"


def _seconds(call: Callable[[], object]) -> float:
    call()  # It may compile a kernel.
    torch.cuda.synchronize()
    start = time.perf_counter()
    for _ in range(_REPEATS):
        call()
    torch.cuda.synchronize()
    return (time.perf_counter() - start) / _REPEATS
