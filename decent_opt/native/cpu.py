"""Typed wrappers of the C kernels, which take lists of flat float32 CPU tensors instead of pointers.

Every kernel requires `available()` to be true, and releases the GIL while it runs. The C code trusts the piece lengths
of the first vector, so the wrappers compare them with those of the other vectors. That pieces are dense and float32 is
ensured when the buckets are built (`replica/bucket.py`, `local_steps/cpd/bucket.py`).

A pass over a bucket leaves the CPU caches cold, which makes the next torch call ten times slower than usual. Parts of
messages are therefore passed by address, and scalars are returned as Python numbers.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Sequence
from ctypes import byref, c_double, c_float, c_int, c_int64, c_uint64, c_void_p
from typing import Any, cast

import torch
from torch import Tensor

from decent_opt.errors import DecentError
from decent_opt.native.build import library

Memory = Tensor | int  # a tensor or its address
Signs = Sequence[tuple[Memory, Memory]]  # the scales and the sign bits of each message


def available() -> bool:
    """Return whether the C library is available. The first call on a machine compiles it."""
    return library() is not None


def checksum(message: Tensor, start: int = 0) -> int:
    """Return the sum of a message's 8-byte words from byte `start` onward, as an int64."""
    words = c_void_p(message.data_ptr() + start), c_int64(message.numel() - start)
    return int(kernel("checksum", c_int64)(*words))


def gather(pieces: Sequence[Tensor], out: Tensor) -> int | None:
    """Concatenate the pieces into `out` and return its checksum, or None if a value is not finite."""
    total = c_uint64()
    finite = kernel("gather", c_int)(*_vector(pieces), _pointers(pieces), c_void_p(out.data_ptr()), byref(total))
    return _signed(total.value) if finite else None


def average_(
    pieces: Sequence[Tensor], terms: Sequence[Tensor], weights: Sequence[float], sent: Tensor, late: bool
) -> Tensor:
    """Apply x <- sum_j w_j q_j in place and return the norm of the update.

    Args:
        pieces: the pieces of x.
        terms: the vectors q_j, each as long as x.
        weights: the weights w_j.
        sent: the value of x when it was sent. It may be one of the terms.
        late: whether x may have changed since it was sent. If so, x <- x + (sum_j w_j q_j - sent).
    """
    # If x still equals `sent`, a null pointer makes the kernel use x instead, which saves reading one vector.
    others = [0 if term.data_ptr() == sent.data_ptr() and not late else term for term in terms]
    sent_pointer = c_void_p(sent.data_ptr()) if late else None
    square = kernel("average", c_double)(
        *_vector(pieces), _pointers(pieces), c_int64(len(terms)), _pointers(others), _floats(weights), sent_pointer
    )
    torch.autograd.graph.increment_version(pieces)  # let autograd detect the in-place update, as for a torch op
    return torch.tensor(square**0.5, dtype=torch.float32)


def uniform_(seed: int, out: Tensor) -> None:
    """Fill `out`, of shape (counters, 4), with uniform random numbers. See `compression/philox.py`."""
    kernel("uniform", None)(c_uint64(seed), c_int64(len(out)), c_void_p(out.data_ptr()))


def choose(numel: int, turn: int, uniform: Tensor) -> Tensor:
    """Return the index of one element from each stratum. See `compression/randk.py`."""
    places = torch.empty(len(uniform), dtype=torch.int64)
    kernel("choose", None)(
        *map(c_int64, (numel, len(uniform), turn)), c_void_p(uniform.data_ptr()), c_void_p(places.data_ptr())
    )
    return places


def argmax_encode(x: Tensor, scales: Tensor, codes: Tensor) -> None:
    """Encode x into the scales and codes of a message. See `compression/argmax.py`."""
    kernel("argmax_encode", None)(c_int64(len(x)), *(c_void_p(t.data_ptr()) for t in (x, scales, codes)))


def argmax_add_(x: Tensor, scales: Tensor, codes: Tensor, weight: float) -> None:
    """Decode an argmax message q and apply x <- x + weight q."""
    pointers = (c_void_p(t.data_ptr()) for t in (x, scales, codes))
    kernel("argmax_add", None)(c_int64(len(x)), *pointers, c_float(weight))


def mix_(
    x: Sequence[Tensor],
    pulls: Sequence[Tensor],
    gamma: float,
    copies: Sequence[Tensor],
    few: float,
    reach: float,
) -> None:
    """Apply x <- x + gamma z, except for elements that stay 0.

    Args:
        few: the threshold `FEW` of `local_steps/cpd/fused_ops.py`.
        reach: the factor 1 / (1 - w_kk) in the neighbors' mean.
    """
    check_lengths(x, pulls, copies)
    kernel("mix", None)(
        *_vector(x), _pointers(x), _pointers(pulls), _pointers(copies), *map(c_float, (gamma, few, reach))
    )
    torch.autograd.graph.increment_version(x)


def signs_encode(
    stretches: Tensor, x: Sequence[Tensor], copies: Sequence[Tensor], scales: Memory, bits: Memory, gain: float = 1.0
) -> tuple[float, float]:
    """Encode q = Q(x - copy) with sign compression, and apply copy <- copy + q.

    Args:
        stretches: an int64 tensor of shape (stretches, 3) with the columns segments, rows and width.
        x: float32 pieces.
        copies: the public copies, split like x.
        scales, bits: the parts of the message to fill.
        gain: the ratio of the scales to the means of |x - copy|.

    Returns:
        ||x - copy||^2 before the update, and ||x||^2. If the first is not finite, the message holds what was added to
        the copies up to that point.
    """
    check_lengths(x, copies)
    norms = (c_double * 2)()
    kernel("signs_encode", None)(
        *_cut(stretches, x), _pointers(copies), c_void_p(_address(scales)),
        c_void_p(_address(bits)), c_float(gain), norms,
    )  # fmt: skip
    return norms[0], norms[1]


def signs_add_(stretches: Tensor, total: Sequence[Tensor], messages: Signs, weights: Sequence[float]) -> float:
    """Apply total <- total + sum_j w_j q_j and return the new ||total||, provided that there is a message."""
    return math.sqrt(kernel("signs_add", c_double)(*_cut(stretches, total), *_terms(messages, weights)))


def check_lengths(x: Sequence[Tensor], *others: Sequence[Tensor]) -> None:
    """Raise unless all vectors are split like x, since a kernel would run past the end of a short piece."""
    lengths = list(map(Tensor.numel, x))
    for other in others:
        if (found := list(map(Tensor.numel, other))) != lengths:
            raise DecentError(f"The state of a round must have the lengths of its parameters, {lengths}, got {found}")


def kernel(name: str, returns: type[ctypes._SimpleCData[Any]] | None) -> Callable[..., Any]:
    lib = library()
    assert lib is not None, "check available() first"
    function: Any = getattr(lib, name)  # ctypes caches this object; each kernel has only one return type
    function.restype = returns
    return cast("Callable[..., Any]", function)


def _vector(pieces: Sequence[Tensor]) -> tuple[c_int64, ctypes.Array[c_int64]]:
    return c_int64(len(pieces)), (c_int64 * len(pieces))(*map(Tensor.numel, pieces))


def _cut(stretches: Tensor, pieces: Sequence[Tensor]) -> tuple[object, ...]:
    return c_int64(stretches.numel() // 3), c_void_p(stretches.data_ptr()), _vector(pieces)[1], _pointers(pieces)


def _terms(messages: Signs, weights: Sequence[float]) -> tuple[object, ...]:
    scales = _pointers([message[0] for message in messages])
    bits = _pointers([message[1] for message in messages])
    return c_int64(len(messages)), scales, bits, _floats(weights)


def _pointers(places: Sequence[Memory]) -> ctypes.Array[c_void_p]:
    return (c_void_p * len(places))(*map(_address, places))


def _address(place: Memory) -> int:
    if isinstance(place, int):
        return place
    if not (address := place.data_ptr()) and place.numel():
        raise DecentError(
            "Parameters must stay in memory during a round, but the storage of one was freed before it finished"
        )
    return address


def _floats(numbers: Sequence[float]) -> ctypes.Array[c_float]:
    return (c_float * len(numbers))(*numbers)


def _signed(word: int) -> int:
    return c_int64(word).value
