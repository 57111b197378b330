"""The message of one bucket: a 40-byte header and the payload, in one uint8 buffer.

The header is five int64: (magic, round, payload bytes, sender, checksum). The length is there because the backends fill
a receive buffer that is longer than the message in part, without an error. The magic number says which message it is:

    _MAGIC       about a bucket
    _EMPTY       the same, but the sender had values that are not finite. It sends zeros, and the receivers ignore them
    _COMPARES    a header without payload: the sender is about to compare what is mixed (`all_compare`)

With a common model the bit _IDLE is added if a worker had no gradient for a parameter of the bucket.

The checksum, on the CPU, is the sum of the payload's 8-byte words modulo 2^64. It finds every flipped bit, and costs
less than a copy.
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
_MAGIC = 0x4445434E54_04  # "DECNT", version 4 of what is sent
_EMPTY = _MAGIC + (1 << 48)
_COMPARES = _MAGIC + (2 << 48)
_IDLE = 4 << 48
_Header = ctypes.c_int64 * 5


def payload(message: Tensor) -> Tensor:
    """Return the uint8 view behind the header."""
    return message[HEADER_BYTES:]


def _header(message: Tensor) -> ctypes.Array[ctypes.c_int64]:
    """Of a message in host memory, in place. Torch would take four calls to read or write a number."""
    if message.numel() < HEADER_BYTES or not message.is_cpu:
        raise ValueError(f"message: needed are {HEADER_BYTES} bytes in host memory, got {message.numel()}")
    return _Header.from_address(message.data_ptr())


def stamp(message: Tensor, round: int, sender: int) -> None:
    """Write the header of a message that is about to be filled; `seal` adds the checksum.

    On an accelerator only the magic number is written: a copy from the host would wait for the device. `address` writes
    the rest in host memory.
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
    """Write the checksum of a complete payload; only on the CPU, where it is checked. `checksum`: if known already."""
    if message.is_cpu:
        _header(message)[4] = _checksum(message) if checksum is None else checksum


def _checksum(message: Tensor) -> int:
    if cpu.available():
        return cpu.checksum(message, HEADER_BYTES)
    body = payload(message)
    words = body.numel() // 8 * 8
    # Sums of int64 wrap around. The last bytes may be less than a word.
    return int(body[:words].view(torch.int64).sum()) ^ int(body[words:].sum())


def flag_empty(message: Tensor, empty: Tensor) -> None:
    """Mark a stamped message as an empty update if `empty`, (), bool, is true. Does not wait for an accelerator."""
    if empty.device.type != "cpu" or empty:
        message[:8].view(torch.int64).add_(empty.to(torch.int64), alpha=_EMPTY - _MAGIC)


def flagged_empty(message: Tensor) -> Tensor:
    """The same as `is_empty`, as a tensor, (), bool, for which the host does not wait."""
    return message[:8].view(torch.int64)[0] == _EMPTY


def is_empty(message: Tensor) -> bool:
    """Is this an empty update? On an accelerator the answer is no, and the zeros are decoded."""
    return message.is_cpu and _header(message)[0] & ~_IDLE == _EMPTY


def flag_idle(message: Tensor) -> None:
    """Mark a stamped message in host memory: not all parameters of its bucket were stepped."""
    _header(message)[0] |= _IDLE


def is_idle(message: Tensor) -> bool:
    """Has a message in host memory this mark?"""
    return bool(_header(message)[0] & _IDLE)


def say_the_same(message: Tensor, other: Tensor) -> Tensor:
    """(), bool: have both the same payload? Does not wait for an accelerator."""
    one, two = payload(message), payload(other)
    return torch.tensor(torch.equal(one, two)) if one.device.type == "cpu" else (one == two).all()


def check(message: Tensor, round: int, sender: int, transport: Transport) -> None:
    """Raise `PeerLost` unless this is the expected message of `sender` in `round`, and `Disagreement` if it compares.

    Only on the CPU: on an accelerator the host would wait for every bucket, and NCCL itself refuses a message of
    another length.
    """
    if not message.is_cpu:
        return
    magic, got_round, got_bytes, got_sender, checksum = _header(message)[:]
    expected = message.numel() - HEADER_BYTES
    me, peer = global_rank(transport, transport.rank), global_rank(transport, sender)
    if magic == _COMPARES:
        raise Disagreement(
            f"parameters: rank {peer} trains others than before round {got_round}, or some of another shape, "
            f"and rank {me} does not; change them before the same step on all ranks"
        )
    if magic & ~_IDLE not in (_MAGIC, _EMPTY):
        problem = "is not a decent-opt message of this version"
    elif got_round != round:
        problem = f"belongs to round {got_round}: the ranks are out of step"
    elif got_bytes != expected:
        problem = f"carries {got_bytes} bytes, expected {expected}: the ranks mix different parameters"
    elif got_sender != sender:
        problem = f"was sent by rank {global_rank(transport, got_sender)}"
    elif checksum != _checksum(message):
        problem = "was damaged on its way: its checksum does not fit"
    else:
        return
    raise PeerLost(f"rank {me}: what came from rank {peer} in round {round} {problem}", rank=sender, round=round)


def all_compare(transport: Transport, peers: Peers, round: int, longest: int) -> None:
    """Tell the neighbours that this worker is about to compare what is mixed, and return if they are, too.

    Only a worker that has changed something compares. One that has not waits for the message about a bucket; it gets
    this header in its place, and raises (`check`).

    Args:
        longest: bytes of the longest message that a neighbour may have sent instead.

    Raises:
        Disagreement: a neighbour does not compare.
    """
    if not getattr(transport, "fills_in_part", True):
        return
    header = torch.tensor([_COMPARES, round, 0, transport.rank, 0], dtype=torch.int64).view(torch.uint8)
    received = {peer: torch.empty(longest, dtype=torch.uint8) for peer in peers.receive}
    transport.post(dict.fromkeys(peers.send, header), received, round).wait()
    for peer, message in received.items():
        if int(message[:8].view(torch.int64)) != _COMPARES:
            me, other = global_rank(transport, transport.rank), global_rank(transport, peer)
            raise Disagreement(
                f"parameters: rank {me} trains others than before round {round}, or some of another shape, "
                f"and rank {other} does not; change them before the same step on all ranks"
            )
