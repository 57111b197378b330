"""Count the collectives that this rank has started in a process group, whatever its backends are called.

Names cannot tell which backends count: torch 2.16 calls the one that it creates for "nccl" "nccl2", and its "nccl-lazy"
has no sequence number. So each backend is asked. A group with one that cannot answer gets a hook instead, which is only
the fallback because older versions of torch lack it, and because it runs Python in every collective.
"""

from __future__ import annotations

import zlib
from typing import Any
from weakref import WeakKeyDictionary

import torch

_HOOK_ID = zlib.crc32(b"decent_opt")  # A hook replaces any other with its id.
_hooks: WeakKeyDictionary[Any, _CountingHook] = WeakKeyDictionary()


def start_counting(group: Any) -> None:
    """Make sure that the group's collectives are counted from now on.

    Call this at the same point on all ranks, and not from a background thread: torch's hooks have no lock.
    """
    if group not in _hooks and None in _sequence_numbers(group) and hasattr(group, "register_pre_hook"):
        _hooks[group] = _CountingHook()
        group.register_pre_hook(_HOOK_ID, _hooks[group])


def count_collectives(group: Any, device: torch.device | None = None) -> int:
    """Return a number that grows with each collective. Only its differences since `start_counting` have a meaning.

    Args:
        group: The process group.
        device: Asks only this device's backend. That of the CPU, gloo, also counts sends and receives.
    """
    if (hook := _hooks.get(group)) is not None:
        return hook.count
    return sum(filter(None, _sequence_numbers(group, device)))


class _CountingHook:
    def __init__(self) -> None:
        self.count = 0

    def __call__(self, operation: Any) -> None:
        self.count += operation.name.name not in ("SEND", "RECV")  # as in NCCL's sequence numbers


def _sequence_numbers(group: Any, device: torch.device | None = None) -> list[int | None]:
    devices = group._device_types if device is None else [device]
    return [_sequence_number(backend) for backend in set(map(group._get_backend, devices))]


def _sequence_number(backend: Any) -> int | None:
    try:
        return int(backend._get_sequence_number_for_group())
    except RuntimeError:  # "Backend ... does not yet support sequence numbers."
        return None
