"""Every implementation of the counter-based random generator matches Random123."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch

from decent_opt.compression import PHILOX, Key, make_compressor
from decent_opt.compression.philox import philox, uniform
from decent_opt.errors import ConfigError
from tests.native.in_torch import in_torch
from tests.properties.reference import philox as reference

# kat_vectors of Random123: the counter and the key, and what they give.
KNOWN = [
    ("00000000 00000000 00000000 00000000 00000000 00000000", "6627e8d5 e169c58d bc57ac4c 9b00dbd8"),
    ("ffffffff ffffffff ffffffff ffffffff ffffffff ffffffff", "408f276d 41c83b0e a20bc7c6 6d5451fd"),
    ("243f6a88 85a308d3 13198a2e 03707344 a4093822 299f31d0", "d16cfe09 94fdcceb 5001e420 24126ea1"),
]


@pytest.mark.parametrize(("given", "words"), KNOWN)
def test_known_answers(given: str, words: str) -> None:
    *counter, low, high = (int(word, 16) for word in given.split())
    expected = [int(word, 16) for word in words.split()]
    assert reference(counter, [low, high]) == expected
    assert [int(word) for word in philox([torch.tensor(c) for c in counter], (low, high))] == expected


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("compiled", [True, False])
def test_numbers_depend_only_on_index(compiled: bool, dtype: torch.dtype) -> None:
    seed, bits = 0x7B3C_59A1_F00D_4321, 24 if dtype == torch.float32 else 32
    with nullcontext() if compiled else in_torch():
        long = uniform(seed, 300_001, dtype)
        assert all(torch.equal(uniform(seed, count, dtype), long[:count]) for count in (0, 1, 6, 4096))
    for i in (0, 1, 2, 3, 4, 262_143, 262_144, 300_000):
        word = reference([i // 4, 0, 0, 0], [seed % 2**32, seed >> 32])[i % 4]
        assert float(long[i]) == (word >> 32 - bits) / 2**bits


@pytest.mark.parametrize("spec", ["int8", "int4", "int2", "randk", "randk:share=1.0"])
def test_messages_are_same_without_native_kernels(spec: str) -> None:
    compressor, x = make_compressor(spec), torch.randn(300, 1001, generator=torch.Generator().manual_seed(0))
    for key in (Key(1, 2, 3, 4), Key(1, 2, 3, 4, PHILOX)):
        ours = compressor.compress(x, key)
        with in_torch():
            assert torch.equal(compressor.compress(x, key), ours)


def test_name_that_is_not_known_is_rejected() -> None:
    with pytest.raises(ConfigError, match="draws must be 'mt19937' or 'philox', got 'dice'"):
        Key(draws="dice")
