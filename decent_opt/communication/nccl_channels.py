"""Give a send between hosts as many of NCCL's channels, and so of its sockets, as DDP's ring has.

A ring has at least two channels, because NCCL duplicates each one (`src/graph/connect.cc`). A send had two as well,
until NCCL 2.29 began to give it one for each 14 GB/s of the adapter (`ncclTopoGetNchannels` in `src/graph/paths.cc`).
Where a single TCP connection is the limit, that would halve our bandwidth. torch does not expose the setting, and its
variable NCCL_NCHANNELS_PER_NET_PEER, which still takes precedence, would change the script's communicators too.
"""

from __future__ import annotations

from ctypes import Structure, c_char_p, c_int, c_size_t, c_uint
from typing import Any

CHANNELS_PER_PEER = 2
_MOST_RANKS = 8  # More peers have enough connections, and earlier versions of NCCL gave each only one too.
_FIRST_VERSION = 22900
_MAGIC = 0xCAFEBEEF
_UNSET = -(2**31)


class _Config(Structure):
    """The start of `ncclConfig_t`, to which later versions only append."""

    _fields_ = (
        ("size", c_size_t),
        ("magic", c_uint),
        ("version", c_uint),
        *((name, c_int) for name in ("blocking", "cgaClusterSize", "minCTAs", "maxCTAs")),
        ("netName", c_char_p),
        *((name, c_int) for name in ("splitShare", "trafficClass")),
        ("commName", c_char_p),
        *((name, c_int) for name in ("collnetEnable", "CTAPolicy", "shrinkShare", "nvlsCTAs", "nChannelsPerNetPeer")),
    )


def set_channels_per_peer(config: Any, ranks: int) -> None:
    """Change the `NCCLConfig` of a new communicator with so many ranks, if its version of NCCL needs that."""
    if ranks <= _MOST_RANKS and hasattr(config, "unsafe_get_ptr"):
        fields = _Config.from_address(config.unsafe_get_ptr())
        if fields.magic == _MAGIC and fields.version >= _FIRST_VERSION and fields.nChannelsPerNetPeer == _UNSET:
            fields.nChannelsPerNetPeer = CHANNELS_PER_PEER
