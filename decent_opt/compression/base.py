"""The compressor interface: Q encodes a vector into a message of known length, and adds a decoded message to a vector.

A compressor satisfies one of two bounds, in expectation over its own randomness:

    contractive, delta in (0, 1]:    E ||Q(x) - x||^2 <= (1 - delta) ||x||^2
    unbiased, omega >= 0:            E Q(x) = x,   E ||Q(x) - x||^2 <= omega ||x||^2

Scaling an unbiased compressor by 1 / (1 + omega) (`damping`) makes it contractive with delta = 1 / (1 + omega).
Compressors are stateless, so one object can serve all tensors, ranks and threads.
"""

from __future__ import annotations

import hashlib
import struct
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import torch
from torch import Tensor

from decent_opt.compression import philox
from decent_opt.config.options import Option
from decent_opt.errors import ConfigError

MT19937 = "mt19937"
"""Random numbers from torch's generators, which differ between device types. Runs saved without `draws` use these."""

PHILOX = "philox"
"""Random numbers that are identical on all devices and are generated on the device that uses them."""


@dataclass(frozen=True)
class Key:
    """The source of all randomness in a message. Receivers know the key too, so random indices are never sent.

    Attributes:
        seed: The run's seed.
        round: The number of the exchange.
        rank: The sender.
        tensor: Distinguishes the messages of one round.
        draws: The generator that `uniform` uses, `MT19937` or `PHILOX`. A run saves this name in its state.
    """

    seed: int = 0
    round: int = 0
    rank: int = 0
    tensor: int = 0
    draws: str = MT19937

    def __post_init__(self) -> None:
        if self.draws not in (MT19937, PHILOX):
            raise ConfigError(
                f"draws must be {MT19937!r} or {PHILOX!r}, got {self.draws!r}; a newer release may have saved it"
            )

    def generator(self, device: torch.device | str = "cpu") -> torch.Generator:
        """Return a new generator, seeded from all four numbers. The global generator is not affected."""
        return torch.Generator(device).manual_seed(self._number)

    def uniform(self, count: int, dtype: torch.dtype = torch.float32, device: torch.device | str = "cpu") -> Tensor:
        """Return `count` uniform random numbers in [0, 1), generated on the device."""
        if self.draws == PHILOX:
            return philox.uniform(self._number, count, dtype, device)
        return torch.rand(count, generator=self.generator(device), dtype=dtype, device=device)

    @property
    def _number(self) -> int:
        packed = struct.pack("<4q", self.seed, self.round, self.rank, self.tensor)
        return int.from_bytes(hashlib.blake2b(packed, digest_size=8).digest(), "little") >> 1


@dataclass(frozen=True)
class Layout:
    """The structure of a flat vector: consecutive runs, each of which consists of rows of equal length.

    Attributes:
        runs: The number of elements and the row length of each run. The row length is 1 if alignment is not needed.
    """

    runs: tuple[tuple[int, int], ...]

    @cached_property
    def numel(self) -> int:
        """The number of elements in the vector."""
        return sum(numel for numel, _ in self.runs)

    @classmethod
    def of(cls, shape: Sequence[int]) -> Layout:
        """Return the layout of one tensor, in which a row is one slice along the first dimension."""
        return cls.join([(torch.Size(shape).numel(), row_of(shape))])

    @classmethod
    def join(cls, runs: Iterable[tuple[int, int]]) -> Layout:
        """Return the layout of consecutive runs. Adjacent runs with a row length of 1 are merged."""
        joined: list[tuple[int, int]] = []
        for numel, row in runs:
            if joined and joined[-1][1] == row == 1:
                joined[-1] = (joined[-1][0] + numel, 1)
            elif numel:
                joined.append((numel, row))
        return cls(tuple(joined))


# A tensor below this size is not worth a scale of its own: it is packed with its neighbors.
SMALL = 4096


def row_of(shape: Sequence[int]) -> int:
    """Return the row length of a tensor, or 1 for vectors and small tensors."""
    numel = torch.Size(shape).numel()
    return numel // shape[0] if len(shape) > 1 and numel >= SMALL else 1


class Compressor(ABC):
    """Base class of compression operators Q. Subclasses are frozen dataclasses whose fields are the options.

    Vectors are flat and may have any floating-point dtype; computation uses at least float32. Messages are contiguous
    uint8 tensors on the vector's device, aligned to 8 bytes.
    """

    name: ClassVar[str]
    """The name in the registry."""

    options: ClassVar[tuple[Option, ...]] = ()
    """The options that may follow the name and a colon. Each is a field of the class."""

    by_run: ClassVar[bool] = False
    """Whether Q acts on each run of x independently, for any key. If so, one call can process many tensors."""

    @abstractmethod
    def nbytes(self, layout: Layout, dtype: torch.dtype) -> int:
        """Return the size in bytes of every message for a vector of this layout and dtype."""

    @abstractmethod
    def encode(self, x: Tensor, layout: Layout, out: Tensor, key: Key) -> None:
        """Write Q(x) to `out`, a uint8 tensor of shape (nbytes,). `x` has shape (numel,) and is not modified."""

    @abstractmethod
    def decode_add_(self, acc: Tensor, layout: Layout, message: Tensor, weight: float, key: Key) -> None:
        """Add `weight` * Q(x) to `acc`, which has the shape and dtype of x. `key` is the sender's key."""

    def delta(self, layout: Layout) -> float | None:
        """Return the worst-case delta of a contractive operator, or None for an unbiased one."""
        return None

    def omega(self, layout: Layout) -> float | None:
        """Return the worst-case omega of an unbiased operator, or None for a contractive one."""
        return None

    def typical_delta(self, layout: Layout) -> float:
        """Return delta for vectors of independent Gaussian elements, which the theory assumes for training."""
        delta = self.delta(layout)
        return self.damping(layout) if delta is None else delta

    def damping(self, layout: Layout) -> float:
        """Return the factor that makes Q contractive: 1, or 1 / (1 + omega)."""
        omega = self.omega(layout)
        return 1.0 if omega is None else 1.0 / (1.0 + omega)

    def unbiased_form(self) -> Compressor:
        """Return the variant to use without error feedback, or this compressor if there is no better one."""
        return self

    @property
    @abstractmethod
    def gamma(self) -> float:
        """The default consensus step size for CPD-SGDM."""

    @property
    def spec(self) -> str:
        """The string from which `make_compressor` rebuilds this compressor: name:option=value,..."""
        given = ",".join(f"{o.key}={getattr(self, o.key)}" for o in self.options)
        return f"{self.name}:{given}" if given else self.name

    def bits(self, layout: Layout, dtype: torch.dtype = torch.float32) -> float:
        """Return the number of bits sent per element."""
        return 8 * self.nbytes(layout, dtype) / max(1, layout.numel)

    def compress(self, x: Tensor, key: Key = Key()) -> Tensor:
        """Encode a tensor of any shape into a new message."""
        layout = Layout.of(x.shape)
        out = torch.empty(self.nbytes(layout, x.dtype), dtype=torch.uint8, device=x.device)
        self.encode(x.detach().reshape(-1), layout, out, key)
        return out

    def decompress(self, message: Tensor, shape: Sequence[int], dtype: torch.dtype, key: Key = Key()) -> Tensor:
        """Decode a message from `compress` into a tensor of this shape and dtype."""
        layout = Layout.of(shape)
        acc = torch.zeros(layout.numel, dtype=dtype, device=message.device)
        self.decode_add_(acc, layout, message, 1.0, key)
        return acc.view(tuple(shape))


def nan_unless_finite(values: Tensor) -> Tensor:
    """Return a scalar that is NaN if any of the values is infinite or NaN, and 0 otherwise. There must be some."""
    minimum, maximum = torch.aminmax(values)
    return minimum * 0 + maximum * 0


def wide(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype for computation, which is at least float32."""
    return torch.promote_types(dtype, torch.float32)
