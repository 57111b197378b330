"""Choose between decent-opt's real Triton kernels, which the interpreter runs slowly, and their stand-ins.

The stand-ins of the default method are its C kernels, reported with the launches and synchronizations of the real
launcher. They give the same bytes, except that the Hadamard encoders round a few elements to different levels
(`tests/gpu/test_emulated_kernels.py`). `sparse` has stand-ins too. The other methods use their torch equivalents, as
where Triton is missing.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial, reduce, wraps
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from emulated_gpu.activation import after_import
from emulated_gpu.build import native

_MODES = ("stand-ins", "interpreter")
_HAVE_STAND_INS = (
    "compression.hadamard",
    "compression.lossless",
    "compression.public_copy",
    "collectives.intra_node",
    "sparse.passes",
)
_setting = SimpleNamespace(is_real=False, runs_self_tests=False)


@contextmanager
def triton(self_tests: bool = False) -> Iterator[None]:
    """Run the real kernels in all threads of this process. This changes nothing without the emulated GPU.

    Args:
        self_tests: Whether a kernel is first compared with torch, as on a GPU. That is slow, and its host
            synchronizations can hide a race.
    """
    with mock.patch.multiple(_setting, is_real=True, runs_self_tests=self_tests):
        yield


def install() -> None:
    mode = os.environ.get("EMULATED_GPU_TRITON", "stand-ins")
    if mode not in _MODES:
        raise ValueError(f"EMULATED_GPU_TRITON must be one of {_MODES}, got {mode!r}.")
    _setting.is_real = mode == "interpreter"
    after_import("triton.runtime.interpreter", _patch_interpreter)


def _patch_interpreter(module: ModuleType) -> None:
    from emulated_gpu import interpreter

    interpreter.install(module)


def patch_usable(gpu: ModuleType) -> None:
    tested = gpu.usable

    @wraps(tested)
    def usable(device: torch.device, self_test: Callable[[torch.device], bool]) -> bool:
        if _setting.runs_self_tests or device.type != "cuda":
            return tested(device, self_test)
        return _setting.is_real or self_test.__module__.endswith(_HAVE_STAND_INS)

    usable.cache_clear = tested.cache_clear
    gpu.usable = usable


def patch_doctor(checks: ModuleType) -> None:
    """Let `decent-opt doctor --gpu` always test the real kernels, since that is what it reports."""
    checks._check_kernels = triton(self_tests=True)(checks._check_kernels)
    checks.CODEC_SHAPE = (64, 256)  # Speeds mean nothing here.


def patch_hadamard(module: ModuleType) -> None:
    _add_stand_ins(module, encode=_quantize, decode_mean=_dequantize, mean_in_order_=_mean_in_order_)
    if os.environ.get("EMULATED_GPU_BROKEN") == "1":
        module.decode_mean = partial(_decode_negated, module.decode_mean)


def _decode_negated(
    decode: Callable[..., None], messages: Tensor, table: Tensor, levels: Sequence[int], buffer: Tensor
) -> None:
    decode(messages, table, levels, buffer)
    for offset, height, width, stride, *_ in native().alias_on_cpu(table).tolist():
        buffer[offset:].as_strided((height, width), (stride, 1)).neg_()


def patch_lossless(module: ModuleType) -> None:
    _add_stand_ins(module, checksums=_checksums, encode=_encode, append_bodies=_append_bodies, decode_=_decode_)


def patch_public_copy(module: ModuleType) -> None:
    _add_stand_ins(module, _publish_in_triton_=_publish_)


def patch_passes(module: ModuleType) -> None:
    _add_stand_ins(module, **{name: partial(_run_pass, name) for name in ("sketch_", "project_", "deliver_")})
    _add_stand_ins(module, **{name: partial(_move_slices, name) for name in ("take_slices_", "add_slices_")})


def _add_stand_ins(module: ModuleType, **stand_ins: Callable[..., Any]) -> None:
    for name, stand_in in stand_ins.items():
        setattr(module, name, partial(_choose, getattr(module, name), stand_in))


def _choose(real: Callable[..., Any], stand_in: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    return (real if _setting.is_real else stand_in)(*arguments, **options)


def _on_cpu(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function with CPU aliases of its tensors, which must all be on one device."""
    tensors = [value for value in arguments if isinstance(value, Tensor)]
    for tensor in tensors:
        if tensor.device != tensors[0].device or not tensor.is_cuda:
            native().fail_on_mismatch(function.__name__, tensors[0].device, tensor.device)
    return function(*(native().alias_on_cpu(value) if isinstance(value, Tensor) else value for value in arguments))


def _launch(name: str, reads: list[Tensor], writes: list[Tensor]) -> None:
    with torch.cuda.device(writes[0].device):
        native().launch(name, reads, writes)


def _result(name: str, reads: list[Tensor], values: Tensor) -> Tensor:
    """Return a new device tensor with these values, as the result of one launch."""
    result = reads[0].new_empty(values.shape, dtype=values.dtype)
    native().alias_on_cpu(result).copy_(values)
    _launch(name, reads, [result])
    return result


def _tiles(buffer: Tensor, table: Tensor) -> list[Tensor]:
    """Return the parts of a buffer that a table of tiles covers. Other streams may be working on the rest."""
    rows = native().alias_on_cpu(table).tolist()
    return [buffer[offset : offset + (height - 1) * stride + width] for offset, height, width, stride, *_ in rows]


def _quantize(buffer: Tensor, table: Tensor, levels: Sequence[int], message: Tensor, sender: int) -> None:
    from decent_opt.native import hadamard_cpu

    def encode(values: Tensor, table: Tensor, message: Tensor) -> None:
        hadamard_cpu.encode(_for_c(values), table, len(levels).bit_length(), message, sender)

    _on_cpu(encode, buffer, table, message)
    for kernel in ("write_scales", "quantize"):
        _launch(kernel, [*_tiles(buffer, table), table], [message])


def _dequantize(messages: Tensor, table: Tensor, levels: Sequence[int], buffer: Tensor) -> None:
    from decent_opt.native import hadamard_cpu

    def decode_mean(messages: Tensor, table: Tensor, values: Tensor) -> None:
        decoded = _for_c(values)
        hadamard_cpu.decode_mean(messages, table, len(levels).bit_length(), decoded)
        values.copy_(decoded)

    _on_cpu(decode_mean, messages, table, buffer)
    _launch("dequantize", [messages, table], _tiles(buffer, table))
    torch.autograd.graph.increment_version(buffer)


def _for_c(values: Tensor) -> Tensor:
    return values.float() if values.dtype == torch.float16 else values


def _mean_in_order_(own: Tensor, others: Tensor, rank: int) -> None:
    def mean_in_order_(own: Tensor, others: Tensor) -> None:
        parts = [part.float() for part in (*others[:rank], own, *others[rank:])]
        own.copy_(reduce(torch.add, parts) * (1 / len(parts)))  # A division would round differently from the kernel.

    _on_cpu(mean_in_order_, own, others)
    _launch("mean_in_order", [others], [own])
    torch.autograd.graph.increment_version(own)


def _checksums(tensors: Sequence[Tensor]) -> Tensor:
    from decent_opt.native import lossless_cpu, lossless_gpu

    totals = lossless_gpu._zeros(tensors[0].device, len(tensors))
    blocks, operands = lossless_gpu._operands(tensors, tensors, totals)
    values = [_on_cpu(lossless_cpu.checksum, lossless_gpu._as_bytes(tensor)) for tensor in tensors]
    native().alias_on_cpu(totals).copy_(torch.stack(values))
    if blocks:
        _launch("checksum", [*tensors, operands.table], [totals])
    return totals


def _body(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    from decent_opt.native import lossless_cpu, lossless_gpu

    return _on_cpu(lossless_cpu.encode, lossless_gpu._as_bytes(new), lossless_gpu._as_bytes(old), is_half)


def _launch_writes(reads: list[Tensor], is_half: bool, out: Tensor) -> None:
    for name in ("cumsum", "write_codes", "write_bytes") if is_half else ("cumsum", "write_bytes"):
        _launch(name, reads, [out])


def _encode(new: Tensor, old: Tensor, is_half: bool) -> Tensor:
    from decent_opt.native import lossless_gpu

    lossless_gpu._zeros(new.device, 1)
    body = _body(new, old, is_half)
    _result("measure", [new, old], torch.tensor(len(body), device="cpu")).item()
    out = _result("zeros", [new], body)
    _launch_writes([new, old], is_half, out)
    return out


def _append_bodies(
    new: Sequence[Tensor], old: Sequence[Tensor], is_half: bool, totals: Tensor, earlier: int, out: Tensor
) -> None:
    from decent_opt.native import lossless_gpu

    reads = [*new, *old, lossless_gpu._operands(new, old, totals)[1].table]
    sizes = native().alias_on_cpu(totals)
    stop = int(sizes[:earlier].sum())
    for index, pair in enumerate(zip(new, old, strict=True), earlier):
        body = _body(*pair, is_half)
        sizes[index] += len(body)
        stop += len(body)
        if stop <= len(out):
            native().alias_on_cpu(out)[stop - len(body) : stop].copy_(body)
    _launch("measure", reads, [totals])
    _launch_writes([*reads, totals], is_half, out)


def _decode_(body: Tensor, base: Tensor, is_half: bool) -> None:
    from decent_opt.native import lossless_cpu

    _on_cpu(lossless_cpu.decode_, body, base, is_half)
    _launch("decode", [body], [base])


def _publish_(segments: Sequence[Any], before: Tensor, look_ahead: float, share: float) -> None:
    from decent_opt.compression.public_copy import Segment, publish_

    def publish(before: Tensor, *tensors: Tensor) -> None:
        publish_(list(map(Segment, tensors[::3], tensors[1::3], tensors[2::3])), before, look_ahead, share)

    tensors = [tensor for segment in segments for tensor in segment]
    _on_cpu(publish, before, *tensors)
    _launch("publish", [before], tensors)


def _run_pass(name: str, group: Any, *arguments: Any, **options: Any) -> None:
    """The C kernels find the matrices by the addresses in the table, which are those of host memory."""
    from decent_opt.native import passes_cpu, passes_table

    on_cpu = SimpleNamespace(**vars(group))
    for field, value in vars(group).items():
        if isinstance(value, Tensor) and value.is_cuda:
            setattr(on_cpu, field, native().alias_on_cpu(value))
    gradients = [entry.gradient for entry in group.entries]
    aliases = list(map(native().alias_on_cpu, gradients))
    on_cpu.entries = [entry._replace(gradient=_for_c(one)) for entry, one in zip(group.entries, aliases, strict=True)]
    on_cpu.table = [
        number for pair in zip(on_cpu.entries, group.places, strict=True) for number in passes_table._row(*pair)
    ]
    getattr(passes_cpu, name)(on_cpu, *arguments, **options)

    bases = [entry.basis for entry in group.entries]
    scales = [group.loss_scale] if isinstance(group.loss_scale, Tensor) and group.loss_scale.is_cuda else []
    if name == "sketch_":
        _launch("sketch", [*gradients, *bases, *scales], [group.sketches, group.counts])
    elif name == "project_":
        _launch("left_factor", [group.sketches], [group.factors])
        _launch("project", [*gradients, *scales], [group.rights, group.factors])
    else:
        for alias, entry in zip(aliases, on_cpu.entries, strict=True):
            if entry.gradient is not alias:
                alias.copy_(entry.gradient)
        held = [one for entry in group.entries for one in (entry.carry, entry.late)]
        _launch("deliver", [group.rights, group.factors, *scales], [*gradients, *held, *bases])
        torch.autograd.graph.increment_version(gradients)


def _move_slices(name: str, slices: Sequence[Any], flat: Tensor) -> None:
    from decent_opt.native import passes_cpu

    getattr(passes_cpu, name)(slices, flat)
    parts = [matrix.view(-1)[start:stop] for start, stop, matrix in slices]
    _launch("move_slices", [], [flat, *parts])
