"""Typed wrappers of the C kernels, which take lists of flat float32 CPU tensors instead of pointers.

Every kernel requires `available()` to be true, and releases the GIL while it runs. The C code trusts the piece lengths
of the first vector, so the wrappers compare them with those of the other vectors. That pieces are dense and float32 is
ensured when the buckets are built (`buckets/bucket.py`, `buckets/compressed.py`).

A pass over a bucket leaves the CPU caches cold, which makes the next torch call ten times slower than usual. Parts of
messages are therefore passed by address, and scalars are returned as Python numbers.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Sequence
from ctypes import byref, c_double, c_float, c_int, c_int64, c_uint64, c_void_p
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from decent_opt.errors import DecentError
from decent_opt.native.build import library

Memory = Tensor | int  # a tensor or its address
Signs = Sequence[tuple[Memory, Memory]]  # the scales and the sign bits of each message

_LOGS_HEADER_BYTES = 8  # two float32 values precede the codes in a message of second moments


class Moments(NamedTuple):
    """Adam's moments for one piece, and the coefficients of their momentum correction by z.

    move = clamp(rate z, bound);    m <- clamp(m - sqrt(v) move, max(|m|, most sqrt(v)));    x <- x + ahead move
    """

    m: Tensor
    v: Tensor
    rate: float
    bound: float
    factor: Tensor | None = None  # a scalar that multiplies `rate` and divides `ahead`; only on an accelerator
    ahead: float = 0.0
    most: float = 1e4


class Drift(NamedTuple):
    """The state u of SGD's momentum correction for one piece, and the coefficients of its update by z.

    x <- x + rate u + ahead z;    u <- decay u + z
    """

    u: Tensor
    decay: float
    rate: float
    ahead: float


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
) -> bool:
    """Apply x <- x + gamma z, except for elements that stay 0, and return whether x and its squares are finite.

    Args:
        few: the threshold `FEW` of `buckets/fused_ops.py`, multiplied by the slack.
        reach: the factor 1 / (1 - w_kk) in the neighbors' mean.
    """
    check_lengths(x, pulls, copies)
    finite = kernel("mix", c_int)(
        *_vector(x), _pointers(x), _pointers(pulls), _pointers(copies), *map(c_float, (gamma, few, reach))
    )
    torch.autograd.graph.increment_version(x)
    return bool(finite)


def signs_encode(
    stretches: Tensor, x: Sequence[Tensor], copies: Sequence[Tensor], scales: Memory, bits: Memory, gain: float = 1.0,
    moves: bool = True,
) -> tuple[float, float]:  # fmt: skip
    """Encode q = Q(x - copy) with sign compression and, if `moves` is set, apply copy <- copy + q.

    Args:
        stretches: an int64 tensor of shape (stretches, 3) with the columns segments, rows and width.
        x: float32 pieces.
        copies: the public copies, split like x. If the list is empty, they are treated as constant zeros.
        scales, bits: the parts of the message to fill.
        gain: the ratio of the scales to the means of |x - copy|.

    Returns:
        ||x - copy||^2 before the update, and ||x||^2. If the first is not finite, the message holds what was added to
        the copies up to that point.
    """
    if copies:
        check_lengths(x, copies)
    norms = (c_double * 2)()
    kernel("signs_encode", None)(
        *_cut(stretches, x), _pointers(copies) if copies else None, c_void_p(_address(scales)),
        c_void_p(_address(bits)), c_float(gain), c_int(moves), norms,
    )  # fmt: skip
    return norms[0], norms[1]


def signs_add_(stretches: Tensor, total: Sequence[Tensor], messages: Signs, weights: Sequence[float]) -> float:
    """Apply total <- total + sum_j w_j q_j and return the new ||total||, provided that there is a message."""
    return math.sqrt(kernel("signs_add", c_double)(*_cut(stretches, total), *_terms(messages, weights)))


def signs_mix_(
    stretches: Tensor, x: Sequence[Tensor], messages: Signs, weights: Sequence[float], copies: Sequence[Tensor],
    few: float, moments: Sequence[Moments | Drift | None] = (),
) -> bool:  # fmt: skip
    """Apply `mix_` and `pull_moments_` with z = sum_j w_j q_j, without materializing z."""
    check_lengths(x, copies)
    finite = kernel("signs_mix", c_int)(
        *_cut(stretches, x), *_terms(messages, weights), _pointers(copies), c_float(few), _moments(moments, x)
    )
    torch.autograd.graph.increment_version(x)
    return bool(finite)


def pull_moments_(moments: Sequence[Moments | Drift | None], pulls: Sequence[Tensor], x: Sequence[Tensor]) -> None:
    """Apply the momentum correction to the moments of each piece and to x, after z has been added to x."""
    check_lengths(x, pulls)
    kernel("pull_moments", None)(*_vector(x), _pointers(x), _pointers(pulls), _moments(moments, pulls))
    torch.autograd.graph.increment_version(x)


def add_squares_(v: Sequence[Tensor], m: Sequence[Tensor], g: Sequence[Tensor], weights: Sequence[float]) -> None:
    """Run `prepare_` of `algorithms/onebit/second_moment.py` on dense tensors with the same memory order."""
    check_lengths(v, m, g)
    kernel("add_squares", None)(*_vector(v), _pointers(v), _pointers(m), _pointers(g), *map(c_float, weights))


def logs_encode(values: Tensor, shift: float, message: Tensor) -> None:
    """Encode second moments like `encode` of `algorithms/onebit/second_moment_sync.py`.

    The message starts with two float32 values, followed by one byte per element.
    """
    head, codes = _head_and_codes(message, values)
    arguments = c_int64(values.numel()), c_void_p(values.data_ptr()), c_float(shift), codes
    head[:] = [kernel("logs_encode", c_float)(*arguments)] * 2


def logs_decode(message: Tensor, shares: Tensor, out: Tensor) -> None:
    """Decode second moments like `decode` of `algorithms/onebit/second_moment_sync.py`.

    `shares` holds the 256 values that the codes represent.
    """
    head, codes = _head_and_codes(message, out)
    kernel("logs_decode", None)(
        c_int64(out.numel()), codes, c_void_p(shares.data_ptr()), c_float(head[0]), c_void_p(out.data_ptr())
    )


def average_squares_(v: Tensor, sent: Tensor, mean: Tensor, weight: float) -> None:
    """Average second moments like `average_` of `algorithms/onebit/second_moment_sync.py`."""
    check_lengths([v], [sent], [mean])
    kernel("average_squares", None)(c_int64(len(v)), *(c_void_p(_address(t)) for t in (v, sent, mean)), c_float(weight))


def check_lengths(x: Sequence[Tensor], *others: Sequence[Tensor]) -> None:
    """Raise unless all vectors are split like x, since a kernel would run past the end of a short piece."""
    lengths = list(map(Tensor.numel, x))
    for other in others:
        if (found := list(map(Tensor.numel, other))) != lengths:
            raise DecentError(f"The state of a round must have the lengths of its parameters, {lengths}, got {found}")


class _Moments(ctypes.Structure):
    _fields_ = (
        *((name, c_void_p) for name in ("m", "v")),
        *((name, c_float) for name in ("rate", "bound", "ahead", "most", "decay")),
    )


def _head_and_codes(message: Tensor, values: Tensor) -> tuple[ctypes.Array[c_float], c_void_p]:
    if message.numel() != _LOGS_HEADER_BYTES + values.numel():
        raise DecentError(
            f"A message with {values.numel()} second moments must have one byte for each and an 8-byte header, got "
            f"{message.numel()} bytes"
        )
    return (c_float * 2).from_address(message.data_ptr()), c_void_p(message.data_ptr() + _LOGS_HEADER_BYTES)


def kernel(name: str, returns: type[ctypes._SimpleCData[Any]] | None) -> Callable[..., Any]:
    lib = library()
    assert lib is not None, "check available() first"
    function: Any = getattr(lib, name)  # ctypes caches this object; each kernel has only one return type
    function.restype = returns
    return cast("Callable[..., Any]", function)


def _moments(moments: Sequence[Moments | Drift | None], pieces: Sequence[Tensor]) -> ctypes.Array[_Moments]:
    structs = (_Moments * len(pieces))()
    if not moments:
        return structs
    for index, (state, piece) in enumerate(zip(moments, pieces, strict=True)):
        if isinstance(state, Drift):
            structs[index] = _Moments(_state_address(state.u, piece), None, state.rate, 0, state.ahead, 0, state.decay)
        elif state is not None:
            m = _state_address(state.m, piece)
            v = _state_address(state.v, piece)
            structs[index] = _Moments(m, v, state.rate, state.bound, state.ahead, state.most)
    return structs


def _state_address(state: Tensor, piece: Tensor) -> int:
    """Return the address of a piece's state, after checking that their lengths match."""
    if state.numel() != piece.numel():
        check_lengths([piece], [state])
    return _address(state)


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
