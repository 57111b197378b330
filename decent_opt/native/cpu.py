"""The C files with types: lists of flat float32 tensors on the CPU in place of pointers.

Every function needs `available()`. The calls release Python's interpreter lock. C reads as far as the first vector's
lengths say, so each call compares them with those of the others; that a piece is dense and float32 was seen to when it
was cut (`gossip/bucket_state.py`, `gossip/buckets.py`).

A pass over a bucket leaves the caches cold, and a call of torch then takes ten times as long as usual. So parts of
messages are given by address, and numbers come back as Python's.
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

Memory = Tensor | int  # or its address
Signs = Sequence[tuple[Memory, Memory]]  # of each message the scales and the bits


class Moments(NamedTuple):
    """Adam's moments of one piece, which z pulls.

    move = clamp(rate z, bound);    m <- clamp(m - sqrt(v) move, max(|m|, most sqrt(v)));    x <- x + ahead move
    """

    m: Tensor
    v: Tensor
    rate: float
    bound: float
    factor: Tensor | None = None  # (), of the rate, and its inverse of `ahead`; only on an accelerator
    ahead: float = 0.0
    most: float = 1e4


class Drift(NamedTuple):
    """The drift of one piece, which z feeds.

    x <- x + rate u + ahead z;    u <- decay u + z
    """

    u: Tensor
    decay: float
    rate: float
    ahead: float


class _Moments(ctypes.Structure):
    _fields_ = (
        *((name, c_void_p) for name in ("m", "v")),
        *((name, c_float) for name in ("rate", "bound", "ahead", "most", "decay")),
    )


def available() -> bool:
    """Is there compiled code? Compiles it, if this is the first call on this machine."""
    return library() is not None


def checksum(message: Tensor, start: int = 0) -> int:
    """The sum of 8-byte words, from this byte on, as int64."""
    words = c_void_p(message.data_ptr() + start), c_int64(message.numel() - start)
    return int(_function("checksum", c_int64)(*words))


def gather(pieces: Sequence[Tensor], out: Tensor) -> int | None:
    """Fill `out` with the pieces, one after the other, and return its checksum; None if a value is not finite."""
    total = c_uint64()
    finite = _function("gather", c_int)(*_vector(pieces), _pointers(pieces), c_void_p(out.data_ptr()), byref(total))
    return _signed(total.value) if finite else None


def average_(
    pieces: Sequence[Tensor], terms: Sequence[Tensor], weights: Sequence[float], sent: Tensor, late: bool
) -> Tensor:
    """x <- sum_j w_j q_j, or, if `late`, x + (sum_j w_j q_j - sent); return the move's norm.

    Args:
        pieces: x.
        terms: q_j, each of x's length.
        weights: w_j.
        sent: what x was when it was sent, perhaps one of the terms.
        late: x may have changed since.
    """
    # While x is what was sent it is read in its place: one vector less.
    others = [0 if term.data_ptr() == sent.data_ptr() and not late else term for term in terms]
    ours = c_void_p(sent.data_ptr()) if late else None
    square = _function("average", c_double)(
        *_vector(pieces), _pointers(pieces), c_int64(len(terms)), _pointers(others), _floats(weights), ours
    )
    torch.autograd.graph.increment_version(pieces)  # so that a backward pass notices, as after torch's own operations
    return torch.tensor(square**0.5, dtype=torch.float32)


def uniform_(seed: int, out: Tensor) -> None:
    """Fill `out`, (counters, 4), with random numbers; see `compression.philox`."""
    _function("uniform", None)(c_uint64(seed), c_int64(len(out)), c_void_p(out.data_ptr()))


def choose(numel: int, turn: int, uniform: Tensor) -> Tensor:
    """Places of one element from each stratum; see `compression.randk`."""
    places = torch.empty(len(uniform), dtype=torch.int64)
    _function("choose", None)(
        *map(c_int64, (numel, len(uniform), turn)), c_void_p(uniform.data_ptr()), c_void_p(places.data_ptr())
    )
    return places


def argmax_encode(x: Tensor, scales: Tensor, codes: Tensor) -> None:
    """Fill the two parts of a message; see `compression.argmax`."""
    _function("argmax_encode", None)(c_int64(len(x)), *(c_void_p(t.data_ptr()) for t in (x, scales, codes)))


def argmax_add_(x: Tensor, scales: Tensor, codes: Tensor, weight: float) -> None:
    """x <- x + weight q"""
    pointers = (c_void_p(t.data_ptr()) for t in (x, scales, codes))
    _function("argmax_add", None)(c_int64(len(x)), *pointers, c_float(weight))


def mix_(
    x: Sequence[Tensor],
    pulls: Sequence[Tensor],
    gamma: float,
    copies: Sequence[Tensor],
    few: float,
    reach: float,
) -> bool:
    """x <- x + gamma z but for elements that stay 0; return whether x and its squares are finite.

    Args:
        few, reach: FEW and 1 / (1 - w_kk) of `gossip.passes`.
    """
    check_lengths(x, pulls, copies)
    finite = _function("mix", c_int)(
        *_vector(x), _pointers(x), _pointers(pulls), _pointers(copies), *map(c_float, (gamma, few, reach))
    )
    torch.autograd.graph.increment_version(x)
    return bool(finite)


def signs_encode(
    stretches: Tensor, x: Sequence[Tensor], copies: Sequence[Tensor], scales: Memory, bits: Memory, gain: float = 1.0,
    moves: bool = True,
) -> tuple[float, float]:  # fmt: skip
    """q = Q(x - copy);  copy <- copy + q if it `moves`. Return ||x - copy||^2 before, and ||x||^2.

    Where the first is not finite, the message says what has been added to the copies until then.

    Args:
        stretches: (stretches, 3), int64: segments, rows, width.
        x: float32 pieces.
        copies: cut like x; none: they are 0, and stay so.
        scales, bits: the parts of the message, which are filled.
        gain: of the scales, over the means of |x - copy|.
    """
    if copies:
        check_lengths(x, copies)
    norms = (c_double * 2)()
    _function("signs_encode", None)(
        *_cut(stretches, x), _pointers(copies) if copies else None, c_void_p(_address(scales)),
        c_void_p(_address(bits)), c_float(gain), c_int(moves), norms,
    )  # fmt: skip
    return norms[0], norms[1]


def signs_add_(stretches: Tensor, total: Sequence[Tensor], messages: Signs, weights: Sequence[float]) -> float:
    """total <- total + sum_j w_j q_j; return the new ||total||, if there is a message."""
    return math.sqrt(_function("signs_add", c_double)(*_cut(stretches, total), *_terms(messages, weights)))


def signs_mix_(
    stretches: Tensor, x: Sequence[Tensor], messages: Signs, weights: Sequence[float], copies: Sequence[Tensor],
    few: float, moments: Sequence[Moments | Drift | None] = (),
) -> bool:  # fmt: skip
    """`mix_` and `pull_moments_` with z = sum_j w_j q_j, which is not stored."""
    check_lengths(x, copies)
    finite = _function("signs_mix", c_int)(
        *_cut(stretches, x), *_terms(messages, weights), _pointers(copies), c_float(few), _moments(moments, x)
    )
    torch.autograd.graph.increment_version(x)
    return bool(finite)


def pull_moments_(moments: Sequence[Moments | Drift | None], pulls: Sequence[Tensor], x: Sequence[Tensor]) -> None:
    """What z, which has been added to x, does to the moments of each piece, and by them to x."""
    check_lengths(x, pulls)
    _function("pull_moments", None)(*_vector(x), _pointers(x), _pointers(pulls), _moments(moments, pulls))
    torch.autograd.graph.increment_version(x)


def add_squares_(v: Sequence[Tensor], m: Sequence[Tensor], g: Sequence[Tensor], weights: Sequence[float]) -> None:
    """`rounds.mean_square.prepare_` on dense tensors of one memory order."""
    check_lengths(v, m, g)
    _function("add_squares", None)(*_vector(v), _pointers(v), _pointers(m), _pointers(g), *map(c_float, weights))


def logs_encode(values: Tensor, shift: float, message: Tensor) -> None:
    """`gossip.common_moment.encode`; the message begins with two float32."""
    head, codes = _head_and_codes(message, values)
    arguments = c_int64(values.numel()), c_void_p(values.data_ptr()), c_float(shift), codes
    head[:] = [_function("logs_encode", c_float)(*arguments)] * 2


def logs_decode(message: Tensor, shares: Tensor, out: Tensor) -> None:
    """`gossip.common_moment.decode`, with the 256 numbers that codes stand for."""
    head, codes = _head_and_codes(message, out)
    _function("logs_decode", None)(
        c_int64(out.numel()), codes, c_void_p(shares.data_ptr()), c_float(head[0]), c_void_p(out.data_ptr())
    )


def average_squares_(v: Tensor, sent: Tensor, mean: Tensor, weight: float) -> None:
    """`gossip.common_moment.average_`"""
    check_lengths([v], [sent], [mean])
    _function("average_squares", None)(
        c_int64(len(v)), *(c_void_p(_address(t)) for t in (v, sent, mean)), c_float(weight)
    )


def _head_and_codes(message: Tensor, values: Tensor) -> tuple[ctypes.Array[c_float], c_void_p]:
    if message.numel() != 8 + values.numel():
        raise DecentError(f"a message about {values.numel()} second moments has 8 bytes more, got {message.numel()}")
    return (c_float * 2).from_address(message.data_ptr()), c_void_p(message.data_ptr() + 8)


def _function(name: str, returns: type[ctypes._SimpleCData[Any]] | None) -> Callable[..., Any]:
    found = library()
    assert found is not None, "asked for without available()"
    function: Any = getattr(found, name)  # the same object at each call, and a function has one type
    function.restype = returns
    return cast("Callable[..., Any]", function)


def check_lengths(x: Sequence[Tensor], *others: Sequence[Tensor]) -> None:
    """Raise unless all vectors are cut as x is: compiled code would go on behind the end of a short piece."""
    lengths = list(map(Tensor.numel, x))
    for other in others:
        if (found := list(map(Tensor.numel, other))) != lengths:
            raise DecentError(f"a round needs state of its parameters' lengths, {lengths}, got {found}")


def _moments(moments: Sequence[Moments | Drift | None], pieces: Sequence[Tensor]) -> ctypes.Array[_Moments]:
    found = (_Moments * len(pieces))()
    for place, (one, piece) in enumerate(zip(moments, pieces, strict=True)) if moments else ():
        if isinstance(one, Drift):
            found[place] = _Moments(_like(one.u, piece), None, one.rate, 0, one.ahead, 0, one.decay)
        elif one is not None:
            m, v = _like(one.m, piece), _like(one.v, piece)
            found[place] = _Moments(m, v, one.rate, one.bound, one.ahead, one.most)
    return found


def _like(state: Tensor, piece: Tensor) -> int:
    """The address of a piece's state."""
    if state.numel() != piece.numel():
        check_lengths([piece], [state])
    return _address(state)


def _vector(pieces: Sequence[Tensor]) -> tuple[c_int64, ctypes.Array[c_int64]]:
    return c_int64(len(pieces)), (c_int64 * len(pieces))(*map(Tensor.numel, pieces))


def _cut(stretches: Tensor, pieces: Sequence[Tensor]) -> tuple[object, ...]:
    return c_int64(stretches.numel() // 3), c_void_p(stretches.data_ptr()), _vector(pieces)[1], _pointers(pieces)


def _terms(messages: Signs, weights: Sequence[float]) -> tuple[object, ...]:
    scales, bits = _pointers([one for one, _ in messages]), _pointers([one for _, one in messages])
    return c_int64(len(messages)), scales, bits, _floats(weights)


def _pointers(places: Sequence[Memory]) -> ctypes.Array[c_void_p]:
    return (c_void_p * len(places))(*map(_address, places))


def _address(place: Memory) -> int:
    if isinstance(place, int):
        return place
    if not (address := place.data_ptr()) and place.numel():
        raise DecentError("a round needs its parameters in memory, and that of one was freed before the round was over")
    return address


def _floats(numbers: Sequence[float]) -> ctypes.Array[c_float]:
    return (c_float * len(numbers))(*numbers)


def _signed(word: int) -> int:
    return c_int64(word).value
