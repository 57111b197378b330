"""The lossless codec in torch, C and portable C, against its format written with Python integers and strings."""

from __future__ import annotations

import struct
from itertools import combinations, product
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decent_opt.compression.lossless import HEADER_BYTES, DamagedMessage, checksum, decode_, encode
from decent_opt.native import build, cpu
from tests.helpers.portable_kernels import portable_library
from tests.helpers.weights import BLOCK, damaged, mixed, random_bytes, same_bytes, shifted, stepped

HALF = (torch.bfloat16, torch.float16)
DTYPES = (*HALF, torch.uint8, torch.float8_e4m3fn, torch.int16, torch.float32, torch.complex128)


@pytest.fixture(scope="module", autouse=True, params=["torch", "c", "portable"])
def implementation(request):
    library = None
    if request.param != "torch":
        library = build.library() or pytest.skip("needs the C kernels")
    if request.param == "portable":  # without AVX2, as on Arm
        library = portable_library()
    with mock.patch.object(cpu, "library", return_value=library):
        yield


def bytes_of(tensor):
    return bytes(tensor.view(torch.uint8).tolist())


def expected_checksum(data):
    total = len(data)
    for index, start in enumerate(range(0, len(data), 8), 1):
        x = (int.from_bytes(data[start : start + 8], "little") + index * 0x9E3779B97F4A7C15) % 2**64
        x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        x = (x ^ x >> 27) * 0x94D049BB133111EB % 2**64
        total += x ^ x >> 31
    return struct.pack("<Q", total % 2**64)


def packed(bits):
    return bytes(int(bits[start : start + 8][::-1], 2) for start in range(0, len(bits), 8))


def expected_code(new, old):
    pairs = zip(memoryview(new).cast("H"), memoryview(old).cast("H"), strict=True)
    changes = [(index, (a - b + 2**15) % 2**16 - 2**15) for index, (a, b) in enumerate(pairs) if a != b]
    k = (1664 // len(changes)).bit_length()
    unary = binary = ""
    previous = -1
    for index, difference in changes:
        gap = index - previous - 1
        digits = f"{2 * abs(difference) + (difference > 0):b}"[:0:-1]
        unary += "0" * (gap >> k) + "1" + "1".zfill(len(digits))
        binary += f"{gap:016b}"[::-1][:k] + digits
        previous = index
    return struct.pack("<H", len(changes)) + packed(unary) + packed(binary)


def expected_message(new, old, is_half):
    blocks = [(new[start : start + 8192], old[start : start + 8192]) for start in range(0, len(new), 8192)]
    parts = [min(a, expected_code(a, b), key=len) if is_half else a for a, b in blocks if a != b]
    bitmap = packed("".join("01"[a != b] for a, b in blocks))
    body = min(new, bitmap + b"".join(parts) + struct.pack(f"<{len(parts)}H", *map(len, parts)), key=len)
    return expected_checksum(body) + expected_checksum(new) + body


def round_trip(new, old, offset=0):
    base = shifted(old, offset)
    message = encode(shifted(new, 3 * offset), base)
    assert bytes_of(message) == expected_message(bytes_of(new), bytes_of(old), new.dtype in HALF)
    assert len(message) <= new.nbytes + HEADER_BYTES
    decode_(shifted(message, offset), base)
    assert same_bytes(base, new)
    return message


def test_every_bit_pattern_and_every_difference_is_coded():
    patterns = torch.arange(2**16).short()
    new, old = torch.zeros(2, 5 * 2**16, dtype=torch.int16)  # sparse, so that no block is raw
    old[::5] = patterns
    new[::5] = 2 * patterns + (patterns < 0)  # a rotation, so the new values are all patterns too
    new[1] = -(2**15)  # the only difference that is missing
    assert len(new.unique()) == len((new - old).unique()) == 2**16
    assert len(round_trip(new.view(torch.float16), old.view(torch.float16))) < new.nbytes / 2


@pytest.mark.parametrize("dtype", [*HALF, torch.uint8], ids=str)
def test_all_kinds_of_blocks_share_a_message(dtype):
    new, old = mixed()
    round_trip(new.view(dtype), old.view(dtype), offset=1)


def test_a_block_is_raw_unless_its_code_is_shorter():
    old = torch.zeros(2 * BLOCK, dtype=torch.bfloat16)
    sizes = set()
    for wider in range(2024, 2056, 4):
        new = old.clone()
        new.view(torch.int16)[: BLOCK - 1] = 64  # 15 bits each
        new.view(torch.int16)[:wider] = 128  # 17 bits each
        sizes.add(len(round_trip(new, old)) - HEADER_BYTES - 3)
    assert sorted(sizes)[-2:] == [2 * BLOCK - 1, 2 * BLOCK]


@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    dtype=st.sampled_from(HALF) | st.sampled_from(DTYPES),
    nbytes=st.integers(0, 80) | st.integers(8180, 8210) | st.integers(0, 30_000),
    edits=st.lists(st.tuples(st.floats(0, 1), st.integers(1, 9000), st.integers(1, 40), st.integers(1, 255))),
    offset=st.integers(0, 8),
)
def test_any_edit_round_trips(dtype, nbytes, edits, offset):
    old = random_bytes(nbytes - nbytes % dtype.itemsize)
    new = old.clone()
    for start, length, step, addend in edits:
        new[int(start * nbytes) :][:length:step] += addend
    round_trip(new.view(dtype), old.view(dtype), offset)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_a_message_without_old_decodes_over_any_base(dtype):
    for numel in (0, 1, 33):
        new = random_bytes(numel * dtype.itemsize).view(dtype)
        base = random_bytes(new.nbytes, seed=1).view(dtype)
        round_trip(new, base)
        decode_(encode(new, None), base)
        assert same_bytes(base, new)


@pytest.mark.parametrize(("update", "changed", "bits"), [(0, 0, 0.002), (2.3e-7, 0.01, 0.14), (5.6e-6, 0.13, 1.0)])
def test_bits_per_weight(update, changed, bits):
    new, old = stepped(32 * BLOCK, update)
    assert float((new != old).float().mean()) == pytest.approx(changed, rel=0.1)
    assert 8 * len(encode(new, old)) / len(new) < bits


def test_edits_that_cancel_in_a_sum_change_the_checksum():
    start = torch.arange(0, 160, 8, dtype=torch.int16)  # as floats, the first is +0
    variants = [start, *(start.new_zeros(length) for length in range(9))]
    variants.append(start.view(5, 4).flip(0).flatten())  # whole words change places
    for pair in map(list, combinations(range(len(start)), 2)):
        for values in (start[pair].flip(0), start[pair] ^ -(2**15), start[pair] + start.new_tensor([1, -1])):
            variants.append(start.clone())
            variants[-1][pair] = values
    sums = torch.stack([checksum(variant.view(torch.bfloat16)) for variant in variants])
    assert (sums.dtype, sums.shape) == (torch.int64, (len(variants),))
    assert len(sums.unique()) == len(variants)
    assert checksum(torch.tensor([0.0])) != checksum(torch.tensor([-0.0]))


@pytest.mark.parametrize("is_raw", [False, True])
def test_every_flipped_bit_and_every_other_length_is_detected(is_raw):
    new, old = stepped(5 if is_raw else 90)
    message = encode(new, None if is_raw else old)
    extended = torch.cat([message, message.new_zeros(new.nbytes)])
    variants = [extended[:length] for length in range(len(extended)) if length != len(message)]
    for byte, bit in product(range(len(message)), range(8)):
        variants.append(message.clone())
        variants[-1][byte] ^= 1 << bit
    for variant in variants:
        with pytest.raises(DamagedMessage):
            decode_(variant, old.clone())


def test_a_damaged_message_writes_only_to_the_base():
    new, old = mixed()
    for message in damaged(encode(new, old), 150):
        before, base, after = old.repeat(3).chunk(3)
        with pytest.raises(DamagedMessage):
            decode_(message, base)
        assert same_bytes(before, old)
        assert same_bytes(after, old)


def test_a_wrong_base_is_detected():
    new, old = mixed()
    edited = old.clone()
    edited[BLOCK] *= -1  # in a block that the message skips
    for base in (edited, new, old[:-1], old.repeat(2), old.view(torch.int16)):
        with pytest.raises(DamagedMessage, match="encoded against other weights"):
            decode_(encode(new, old), base.clone())


@pytest.mark.parametrize(("is_raw", "in_inference_mode"), list(product((False, True), repeat=2)))
def test_autograd_does_not_notice_decoding(is_raw, in_inference_mode):
    new, old = mixed()
    parameter = torch.nn.Parameter(old.clone())
    version = parameter._version
    with torch.inference_mode():
        inference_tensor = old.clone()
    for base in (parameter, inference_tensor):
        with torch.inference_mode(in_inference_mode), torch.device("meta"):  # nor does the default device matter
            decode_(encode(new, None if is_raw else base), base)
        assert same_bytes(base.detach(), new)
    assert parameter._version == version


def test_tensors_that_the_kernels_would_overrun_are_rejected():
    new, old = stepped(8)
    with pytest.raises(ValueError, match="old must match new"):
        encode(new, old[:4])
    with pytest.raises(ValueError, match="tensor must be one-dimensional and contiguous"):
        checksum(new[:1].expand(8))
    with pytest.raises(ValueError, match=r"message must be torch\.uint8 on cpu"):
        decode_(encode(new, old).to("meta"), old)
