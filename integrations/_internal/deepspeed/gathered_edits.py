"""Copy edits under `GatheredParameters(modifier_rank=...)` from the first shard group to the others.

Scripts edit ZeRO-3 parameters on global rank 0, and DeepSpeed broadcasts the result only within that rank's group.

1. Checksums from before and after the context show which parameters each replica has edited.
2. A parameter that must be identical takes the first replica's values if any replica has edited it.
3. Others differ by design: those that local steps train, and all before an engine has made them equal. They take the
   first replica's values only if it has edited them and another replica has not.

Only pieces that differ are sent. As in plain DeepSpeed, the float32 master weights are left unchanged.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, wraps
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._patching import once, patch
from decent_opt.communication import Transport, connect, time_limit
from decent_opt.communication.gather import gather_in_group
from decent_opt.errors import Disagreement, PeerLost
from decent_opt.exchange.allreduce import BUCKET_BYTES
from decent_opt.integrations._internal.deepspeed.equal_start import local_part
from decent_opt.replica.checksums import checksums
from decent_opt.replica.initial_sync import broadcast_differing_

_RULE = "All ranks must enter GatheredParameters with the same parameters if modifier_rank is set"

_is_local = ContextVar("is_local", default=False)
# By the process group that shards a parameter.
_replicas: WeakKeyDictionary[dist.ProcessGroup, _Replicas] = WeakKeyDictionary()


def share_edits(intra_node: dist.ProcessGroup, inter_node: dist.ProcessGroup) -> None:
    """Copy edits of the parameters that `intra_node` shards across `inter_node`. Idempotent, not collective."""
    if inter_node.size() > 1:
        _replicas.setdefault(intra_node, _Replicas(inter_node))
        _patch_gathered_parameters()


def share_engine_edits(engine: Any, identical: Iterable[Tensor]) -> None:
    """Copy edits of an engine's parameters, of which `identical` must be equal in all replicas. Not collective."""
    if engine.zero_optimization_stage() != 3:
        return
    identical = set(identical)
    for parameter in engine.module.parameters():
        parameter.decent_is_identical = parameter in identical
        if hasattr(parameter, "ds_process_group"):  # the script may have created this group itself
            share_edits(parameter.ds_process_group, engine.mpu.inter_node)
    # The first only reads, layer by layer, and with the second every replica loads its own weights.
    for name in ("_zero3_consolidated_16bit_state_dict", "load_module_state_dict"):
        setattr(engine, name, local_edits()(getattr(engine, name)))


@contextmanager
def local_edits() -> Iterator[None]:
    """Keep `GatheredParameters` within the shard group, for work that every group does by itself."""
    token = _is_local.set(True)
    try:
        yield
    finally:
        _is_local.reset(token)


class _Replicas:
    """The ranks that hold the same shards as this one. They connect on first use, which most runs never reach."""

    def __init__(self, inter_node: dist.ProcessGroup) -> None:
        self._inter_node = inter_node

    @cached_property
    def _transport(self) -> Transport:
        return connect(self._inter_node, time_limit())

    def copy_edits_(self, parameters: list[Any], edited: list[bool]) -> None:
        """Take steps 2 and 3, given which parameters this replica has edited. Collective."""
        sizes = [parameter.ds_numel for parameter in parameters]
        answers = self._transport.gather((sizes, edited))
        if any(other != sizes for other, _ in answers):
            raise Disagreement(f"{_RULE}, got different ones. To read in one shard group, pass modifier_rank=None.")
        copied = []
        for index, parameter in enumerate(parameters):
            editors = [flags[index] for _, flags in answers]
            is_identical = getattr(parameter, "decent_is_identical", False)
            if (is_identical and any(editors)) or (editors[0] and not all(editors)):
                copied.append(parameter)
        if copied:
            broadcast_differing_(self._transport, _shard_bytes(copied), BUCKET_BYTES)


class _Snapshot:
    """The checksums of this rank's shards of the parameters that one process group shards."""

    def __init__(self, group: dist.ProcessGroup, parameters: list[Any]) -> None:
        self._group = group
        self._parameters = [parameter for parameter in parameters if parameter.ds_process_group is group]
        self._before = self._checksums()

    @torch.inference_mode(False)  # gloo's threads cannot write to inference tensors
    def share_changes(self) -> None:
        """Find the parameters that this shard group has edited since, and update the replicas. Collective."""
        changed = [old != new for old, new in zip(self._before, self._checksums(), strict=True)]
        of_shards = gather_in_group(changed, self._group)
        try:
            _replicas[self._group].copy_edits_(self._parameters, [any(flags) for flags in zip(*of_shards, strict=True)])
        except PeerLost as error:
            raise PeerLost(f"{_RULE}: {error}", rank=error.rank, round=error.round) from error

    def _checksums(self) -> list[int | None]:
        found = checksums(_shard_bytes(self._parameters))
        return [found.get(str(index)) for index in range(len(self._parameters))]


def _shard_bytes(parameters: list[Any]) -> dict[str, Tensor]:
    """Return the nonempty shards by position, as bytes, because `zero.Init` casts new floating-point buffers."""
    shards = enumerate(map(local_part, parameters))
    return {str(index): shard.view(torch.uint8) for index, shard in shards if shard.numel()}


@once
def _patch_gathered_parameters() -> None:
    from deepspeed import zero

    enter = zero.GatheredParameters.__enter__
    leave = zero.GatheredParameters.__exit__

    # The snapshot cannot wait for the exit: in a group of one rank, a gathered parameter is a view of its shard.
    @wraps(enter)
    def snapshot_and_enter(self: Any) -> Any:
        # With `fwd_module`, as in AdaLoRA, every forward pass reads the parameters, and must not wait for other hosts.
        if self.enabled and self.src_rank is not None and self.fwd_module is None and not _is_local.get():
            groups = dict.fromkeys(parameter.ds_process_group for parameter in self.params)
            self.decent_snapshots = [_Snapshot(group, self.params) for group in groups if group in _replicas]
        return enter(self)

    @wraps(leave)
    def leave_and_share(self: Any, *exception: Any) -> Any:
        result = leave(self, *exception)
        # Even after an exception, like DeepSpeed's broadcast, because the other ranks may not have raised it.
        for snapshot in vars(self).pop("decent_snapshots", ()):
            snapshot.share_changes()
        return result

    patch("deepspeed.zero.GatheredParameters", __enter__=snapshot_and_enter, __exit__=leave_and_share)
