"""Fingerprints of everything that must match across workers: the options and the tensors that are mixed.

A fingerprint maps names to strings. `agreement` compares it across ranks in the configuration handshake.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from typing import Any

from torch import Tensor

from decent_opt.communication import Transport, agreement
from decent_opt.compression import Compressor
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.local_steps.messages.message import all_compare
from decent_opt.local_steps.state.param_groups import AUTO, HYPERPARAMETERS
from decent_opt.replica.fingerprint import describe
from decent_opt.topology import Peers, Topology

# The options in every fingerprint.
COMMON = (
    "averaged_moment",
    "message_path",
    "parts",
    "bucket_mb",
    "sync_init",
    "buffers",
    "overlap_steps",
    "message_dtype",
    "on_peer_loss",
    "shard_state",
)
# The options that are added to the fingerprint when there is a compressor.
COMPRESSED = ("order", "dense", "seed", "gamma", "scale_steps")
_OPTIONS = {entry: option for option, entry in HYPERPARAMETERS.items()}
_MAX_EXPANSION = 8  # no compressor makes an element more than this many times as long
_MESSAGE_OVERHEAD = 4096  # bytes allowed for a message in addition to its elements


def fingerprint_of(
    config: DecentConfig, matrix: str, compressor: Compressor | None, in_force: dict[str, Any]
) -> dict[str, str]:
    """Return the fingerprint of the configuration, as a map from option name to value.

    The handshake reports the first difference, so an option is listed before the options that depend on it.

    Args:
        config: The configuration.
        matrix: The digest of the topology, from `digest_of`.
        compressor: The compressor, or None if messages are uncompressed.
        in_force: The hyperparameters and counters in the parameter groups, which may come from a checkpoint.
    """
    fingerprint: dict[str, str] = {"algorithm": config.algorithm}
    if compressor is not None:
        fingerprint["compressor"] = _describe_compressor(compressor)
        fingerprint |= {name: repr(getattr(config, name)) for name in COMPRESSED}
    fingerprint["topology"] = matrix
    fingerprint |= {_OPTIONS.get(name, name): repr(value) for name, value in in_force.items() if name != AUTO}
    return fingerprint | {name: repr(getattr(config, name)) for name in COMMON}


def digest_of(topology: Topology) -> str:
    """Return the topology's name followed by a six-digit hash of its mixing matrices."""
    matrices = b"".join(topology.matrix(r).tobytes() for r in range(topology.period))
    return f"{topology.name} (matrices {hashlib.sha256(matrices).hexdigest()[:6]})"


class LastMixed:
    """Tracks the most recently mixed tensors, so that the workers can compare them again after every change.

    The comparison covers names, shapes, dtypes and memory order.

    Args:
        tensors: The initial tensors, by name.
        bucket_bytes: The maximum size of the parameters that one message covers, unless a single tensor is larger.

    Attributes:
        tensors: The most recently mixed tensors, by name.
    """

    def __init__(self, tensors: dict[str, Tensor], bucket_bytes: int) -> None:
        self.tensors = tensors
        self._lines = describe(tensors)
        self._bucket_bytes = bucket_bytes
        self._max_message_bytes = self._message_size_bound(tensors)

    def differs(self, tensors: dict[str, Tensor]) -> bool:
        """Return whether `tensors` differ from the most recently mixed ones in their names or layouts."""
        if tensors is self.tensors:
            return False
        try:
            return describe(tensors) != self._lines
        except ConfigError:
            return True  # `agree` reports the error to the other workers

    def agree(
        self,
        tensors: dict[str, Tensor],
        restarted: Iterable[str],
        transport: Transport,
        peers: Peers | None,
        round: int,
    ) -> None:
        """Check that all workers are about to mix the same tensors. This is a collective call.

        The comparison includes the names of the parameters whose public copies are reinitialized.

        Args:
            tensors: The tensors to mix, by name.
            transport: The transport to the other workers.
            peers: The neighbors, some of which may have changed nothing and so do not take part in the comparison.
                None if all workers are known to take part.
            round: The index of the current round.

        Raises:
            Disagreement: If the tensors differ across workers, or only some workers have changed them.
        """
        if peers is not None:
            all_compare(transport, peers, round, self._max_message_bytes)
        with agreement(transport) as fingerprint:
            self._lines = describe(tensors)
            fingerprint.update(self._lines | {f"public copy of {name}": "restarts" for name in restarted})
        self._max_message_bytes = self._message_size_bound(tensors)

    def _message_size_bound(self, tensors: dict[str, Tensor]) -> int:
        """Return an upper bound on the size of a bucket's message."""
        largest_unsplit = max((t.nbytes for t in tensors.values() if not _is_dense(t)), default=0)
        bucket = min(self._bucket_bytes, sum(t.nbytes for t in tensors.values()))
        return _MESSAGE_OVERHEAD + _MAX_EXPANSION * max(bucket, largest_unsplit)


def _describe_compressor(compressor: Compressor) -> str:
    """Describe a compressor by its name, its options and any other fields, which a user-defined class may have."""
    options = {option.key for option in compressor.options}
    field_names = [field.name for field in fields(compressor)] if is_dataclass(compressor) else list[str]()
    extras = [f"{name}={getattr(compressor, name)!r}" for name in field_names if name not in options]
    return " ".join([compressor.spec, *extras])


def _is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor's elements are dense in memory. Other tensors are never split across buckets."""
    extent = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return extent < tensor.numel()
