"""What has to be equal on all workers, as text that `agreement` compares: options, and the tensors that are mixed."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from typing import Any, cast

from torch import Tensor

from decent_opt.buckets.message import all_compare
from decent_opt.communication import Transport, agreement
from decent_opt.compression import Compressor
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.state.param_groups import HYPERPARAMETERS
from decent_opt.state.replica import describe
from decent_opt.topology import Peers, Topology

COMMON = (
    "averaged_moment",
    "momentum_pull",
    "waiting_rounds",
    "outer_rate",
    "owner_momentum",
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
COMPRESSED = ("order", "dense", "seed", "gamma")
_OPTIONS = {entry: option for option, entry in HYPERPARAMETERS.items()}


def fingerprint_of(
    config: DecentConfig, matrix: str, compressor: Compressor | None, in_force: dict[str, Any]
) -> dict[str, str]:
    """Option -> value. The first difference is reported, so causes come before their effects.

    Args:
        matrix: the digest of the graph.
        in_force: hyperparameters and counters in the parameter groups, which may be loaded ones.
    """
    fingerprint: dict[str, str] = {"algorithm": config.algorithm}
    if compressor is not None:
        fingerprint["compressor"] = _described(compressor)
        fingerprint |= {name: repr(getattr(config, name)) for name in COMPRESSED}
    fingerprint["topology"] = matrix
    fingerprint |= {_OPTIONS.get(name, name): repr(value) for name, value in in_force.items()}
    return fingerprint | {name: repr(getattr(config, name)) for name in COMMON}


def _described(compressor: Compressor) -> str:
    """Its name and options, and the fields that are no options, as a user's own class may have them."""
    options = {option.key for option in compressor.options}
    own = [field.name for field in fields(compressor)] if is_dataclass(compressor) else list[str]()
    shown = [f"{name}={getattr(compressor, name)!r}" for name in own if name not in options]
    return " ".join([compressor.spec, *shown])


def digest_of(topology: Topology) -> str:
    """The topology's name, and six digits that depend on its mixing matrices."""
    matrices = b"".join(topology.matrix(r).tobytes() for r in range(topology.period))
    return f"{topology.name} (matrices {hashlib.sha256(matrices).hexdigest()[:6]})"


def ask_everyone(item: object, inter_node: Transport, intra_node: Transport | None) -> list[object]:
    """Every rank's small picklable item, in the same order on all; collective across hosts, and inside each.

    The ranks of a host run rounds together, so they must decide by the same answers, and not by those of their
    counterparts on other hosts alone.

    Args:
        across: to the counterparts.
        inside: to the ranks of the own host; None: each host has one.
    """
    answers = inter_node.gather(item)
    if intra_node is None:
        return answers
    return [answer for place in cast("list[list[object]]", intra_node.gather(answers)) for answer in place]


class LastMixed:
    """The tensors that were mixed last. Names, shapes, dtypes and memory order are compared again after every change.

    Args:
        bucket_bytes: upper limit of the parameters that one message is about, unless a single tensor is longer.

    Attributes:
        tensors: name -> tensor.
    """

    def __init__(self, tensors: dict[str, Tensor], bucket_bytes: int) -> None:
        self.tensors, self._lines, self._bucket_bytes = tensors, describe(tensors), bucket_bytes
        self._longest = self._most_bytes(tensors)

    def differs(self, tensors: dict[str, Tensor]) -> bool:
        """Are these others, or is one of another shape?"""
        if tensors is self.tensors:
            return False
        try:
            return describe(tensors) != self._lines
        except ConfigError:
            return True  # `agree` tells the others what is wrong

    def agree(
        self, tensors: dict[str, Tensor], anew: Iterable[str], transport: Transport, peers: Peers | None, round: int
    ) -> None:
        """Compare what is to be mixed with the other workers; collective.

        Args:
            anew: parameters whose public copies begin again.
            peers: the neighbours, some of whom may have changed nothing, and do not compare; None: all compare.

        Raises:
            Disagreement: the workers differ, or not all have changed anything.
        """
        if peers is not None:
            all_compare(transport, peers, round, self._longest)
        with agreement(transport) as fingerprint:
            self._lines = describe(tensors)
            fingerprint.update(self._lines | {f"public copy of {name}": "begins anew" for name in anew})
        self._longest = self._most_bytes(tensors)

    def _most_bytes(self, tensors: dict[str, Tensor]) -> int:
        """Bytes that no message about a bucket exceeds: no compressor makes an element more than 8 times as long."""
        uncut = max((t.nbytes for t in tensors.values() if not _is_dense(t)), default=0)
        bucket = min(self._bucket_bytes, sum(t.nbytes for t in tensors.values()))
        return 4096 + 8 * max(bucket, uncut)


def _is_dense(tensor: Tensor) -> bool:
    """Do its elements lie densely in memory? Otherwise it is never cut."""
    extent = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return extent < tensor.numel()
