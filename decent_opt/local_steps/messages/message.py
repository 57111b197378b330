"""The wire format of one bucket: a 40-byte header followed by the payload, in one uint8 buffer.

The header consists of five int64 values: magic number, round, payload bytes, sender and checksum. It includes the
length because the backends silently fill only part of a receive buffer that is longer than the message. The magic
number identifies the message type:

    _MAGIC       A regular bucket message.
    _EMPTY       An empty update. The sender had non-finite values and sends zeros, which the receivers ignore.
    _COMPARES    A header without payload. The sender is about to compare its set of parameters (`all_compare`).

The checksum is computed on the CPU, as the sum of the payload's 8-byte words modulo 2^64. It detects any single flipped
bit and is cheaper than a copy.
"""

from __future__ import annotations

import ctypes

import torch
from torch import Tensor

from decent_opt.communication import Transport, global_rank
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.native import cpu
from decent_opt.topology import Peers

HEADER_BYTES = 40
_MAGIC = 0x4445434E54_04  # "DECNT", followed by version 4 of the wire format
_EMPTY = _MAGIC + (1 << 48)
_COMPARES = _MAGIC + (2 << 48)
_Header = ctypes.c_int64 * 5


def payload(message: Tensor) -> Tensor:
    """Return a uint8 view of the bytes after the header."""
    return message[HEADER_BYTES:]


def _header(message: Tensor) -> ctypes.Array[ctypes.c_int64]:
    """Return a writable view of the header of a message in host memory.

    This uses ctypes, because torch would need four calls to read or write one field.
    """
    if message.numel() < HEADER_BYTES or not message.is_cpu:
        raise ValueError(f"message must have at least {HEADER_BYTES} bytes in host memory, got {message.numel()}")
    return _Header.from_address(message.data_ptr())


def stamp(message: Tensor, round: int, sender: int) -> None:
    """Write the header of a message before its payload is filled. `seal` adds the checksum.

    On an accelerator only the magic number is written, because a copy from the host would sync with the device.
    `address` later writes the other fields in host memory.
    """
    if not message.is_cpu:
        message[:8].view(torch.int64).fill_(_MAGIC)
        return
    _header(message)[:] = [_MAGIC, round, message.numel() - HEADER_BYTES, sender, 0]


def address(message: Tensor, round: int, sender: int) -> None:
    """Complete the header of a message that was copied from an accelerator, and seal it."""
    _header(message)[1:4] = [round, message.numel() - HEADER_BYTES, sender]
    seal(message)


def seal(message: Tensor, checksum: int | None = None) -> None:
    """Write the checksum of a complete payload into the header.

    This does nothing on an accelerator, since checksums are verified only on the CPU.

    Args:
        checksum: the payload's checksum, if it is already known.
    """
    if message.is_cpu:
        _header(message)[4] = _checksum(message) if checksum is None else checksum


def _checksum(message: Tensor) -> int:
    if cpu.available():
        return cpu.checksum(message, HEADER_BYTES)
    body = payload(message)
    words = body.numel() // 8 * 8
    # int64 sums wrap around. Trailing bytes that do not fill a word are summed separately.
    return int(body[:words].view(torch.int64).sum()) ^ int(body[words:].sum())


def flag_empty(message: Tensor, empty: Tensor) -> None:
    """Mark a stamped message as an empty update if the boolean scalar `empty` is true, without a device sync."""
    if empty.device.type != "cpu" or empty:
        message[:8].view(torch.int64).add_(empty.to(torch.int64), alpha=_EMPTY - _MAGIC)


def flagged_empty(message: Tensor) -> Tensor:
    """Return whether a message is an empty update, as a boolean scalar tensor and without a device sync."""
    return message[:8].view(torch.int64)[0] == _EMPTY


def is_empty(message: Tensor) -> bool:
    """Return whether a message is an empty update.

    On an accelerator this always returns False, so the zeros are decoded like any other payload.
    """
    return message.is_cpu and _header(message)[0] == _EMPTY


def say_the_same(message: Tensor, other: Tensor) -> Tensor:
    """Return whether two messages have equal payloads, as a boolean scalar tensor and without a device sync."""
    first = payload(message)
    second = payload(other)
    if first.device.type == "cpu":
        return torch.tensor(torch.equal(first, second))
    return (first == second).all()


def check(message: Tensor, round: int, sender: int, transport: Transport) -> None:
    """Verify that a message is the one expected from `sender` in `round`.

    Messages on an accelerator are not checked. That would cost a host sync per bucket, and NCCL itself rejects a
    message of the wrong length.

    Raises:
        PeerLost: if the header or the checksum does not match.
        Disagreement: if the sender is comparing its set of parameters (see `all_compare`).
    """
    if not message.is_cpu:
        return
    magic, got_round, got_bytes, got_sender, checksum = _header(message)[:]
    expected = message.numel() - HEADER_BYTES
    me = global_rank(transport, transport.rank)
    peer = global_rank(transport, sender)
    if magic == _COMPARES:
        raise Disagreement(
            f"The trainable parameters or their shapes changed before round {got_round} on rank {peer} but not on "
            f"rank {me}. Change them before the same step on all ranks."
        )
    if magic not in (_MAGIC, _EMPTY):
        problem = "is not a decent-opt message of this version"
    elif got_round != round:
        problem = f"belongs to round {got_round}: the ranks are out of step"
    elif got_bytes != expected:
        problem = f"carries {got_bytes} bytes, expected {expected}: the ranks exchange different parameters"
    elif got_sender != sender:
        problem = f"was sent by rank {global_rank(transport, got_sender)}"
    elif checksum != _checksum(message):
        problem = "was corrupted in transit: its checksum does not match"
    else:
        return
    raise PeerLost(f"rank {me}: the message from rank {peer} in round {round} {problem}", rank=sender, round=round)


def all_compare(transport: Transport, peers: Peers, round: int, longest: int) -> None:
    """Announce a comparison of the parameter sets to the neighbors, and verify that they announce it too.

    Only a worker whose parameter set has changed starts a comparison. An unchanged worker expects a bucket message,
    receives this header instead, and raises in `check`.

    Args:
        longest: the size in bytes of the longest message that a neighbor may have sent instead.

    Raises:
        Disagreement: if a neighbor did not announce a comparison.
    """
    if not getattr(transport, "fills_in_part", True):
        return
    header = torch.tensor([_COMPARES, round, 0, transport.rank, 0], dtype=torch.int64).view(torch.uint8)
    received = {peer: torch.empty(longest, dtype=torch.uint8) for peer in peers.receive}
    transport.post(dict.fromkeys(peers.send, header), received, round).wait()
    for peer, message in received.items():
        if int(message[:8].view(torch.int64)) != _COMPARES:
            me = global_rank(transport, transport.rank)
            other = global_rank(transport, peer)
            raise Disagreement(
                f"The trainable parameters or their shapes changed before round {round} on rank {me} but not on rank "
                f"{other}. Change them before the same step on all ranks."
            )
