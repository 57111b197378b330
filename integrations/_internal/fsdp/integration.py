"""What `decentralize` does to an FSDP2 model and its optimizers when a method starts."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from decent_opt._warnings import warn_for_job
from decent_opt.communication import ShardedHosts, agreement, control
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.fsdp.allreduce import attach_to_all_ranks
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.fsdp.groups import mesh_of, plain_scale_of, shard_groups
from decent_opt.integrations._internal.fsdp.muon import is_torchs_muon, orthogonalize_whole
from decent_opt.integrations._internal.fsdp.saving import average_in_state_dict
from decent_opt.integrations._internal.fsdp.shards import Shard, ShardedModel
from decent_opt.integrations._internal.fsdp.slices import check_same_slices
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.engine_info import HSDP
from decent_opt.optim import Decentralized
from decent_opt.optim.allreduce import AllReduceWorker
from decent_opt.optim.integration import Integration
from decent_opt.optim.worker import wait_as_long_as

logger = logging.getLogger(__name__)
# torch's elementwise optimizers, which give the same result on shards, and those that need whole parameters.
_BY_ELEMENT = {"SGD", "Adam", "AdamW", "NAdam", "RAdam", "Adamax", "Adadelta", "Adagrad", "RMSprop", "Rprop", "ASGD"}
_BY_MATRIX = {"Adafactor", "Muon", "LBFGS", "SparseAdam"}


class FSDPIntegration(Integration):
    """Compresses FSDP2's collectives, or turns HSDP's all-reduce off and makes optimizers step shards."""

    can_reconnect = False

    def __init__(self, model: nn.Module, mesh: DeviceMesh | None) -> None:
        super().__init__(model)
        self._whole = model
        self._mesh = mesh

    def start_allreduce(
        self, optimizer: torch.optim.Optimizer, config: DecentConfig, monitor: Monitor, fresh: bool
    ) -> AllReduceWorker:
        if isinstance(self.model, ShardedModel):
            return super().start_allreduce(optimizer, config, monitor, fresh)  # It says why this cannot work.
        attachment = attach_to_all_ranks(self._whole, self._mesh, config, {}, monitor)
        for base in getattr(optimizer, "joined", [optimizer]):
            base.register_load_state_dict_post_hook(_wrap_local_moments)
        return AllReduceWorker(optimizer, self.model, attachment)

    def prepare_rounds(self, optimizer: torch.optim.Optimizer) -> None:
        if not isinstance(self.model, ShardedModel):
            self.shard(getattr(optimizer, "joined", optimizer))

    def shard(self, optimizer: Any) -> None:
        """Do the work of `prepare_rounds` for the argument of `decentralize`, which may also be a list or a factory."""
        model = self._whole
        free_gathered(model)
        transport = control()
        with agreement(transport) as fingerprint:
            mesh = mesh_of(model) if self._mesh is None else self._mesh
            groups = shard_groups(model, mesh)
            bases = _checked_bases(optimizer)
            fingerprint["mesh"] = f"{mesh.mesh.tolist()} {mesh.mesh_dim_names}"
            shards = ShardedModel(model)
            for base in bases:
                shards.take_over(base)
                if is_torchs_muon(base):
                    orthogonalize_whole(base)
        check_same_slices(model, groups.inter_node, transport)
        self.model = shards
        self.process_group = groups

    def hand_over_to_rounds(self, wrappers: list[Any]) -> None:
        for wrapper in wrappers:
            wrapper.register_step_pre_hook(refuse_scaling)
            wrapper.after_change = partial(free_gathered, self._whole)
        last = wrappers[-1]
        last.monitor.report.info = HSDP
        last.monitor.report.plain_scale = plain_scale_of(self._whole)
        wait_as_long_as(cast(ShardedHosts, self.process_group).intra_node, last.rounds)
        average_in_state_dict(self._whole, last)


def _wrap_local_moments(optimizer: torch.optim.Optimizer) -> None:
    """Turn loaded shards into DTensors. Up to version 0.6.0, the default all-reduce stepped plain shards."""
    for parameter, entries in optimizer.state.items():
        if isinstance(parameter, DTensor):
            shard = Shard.of(parameter)
            for name, value in entries.items():
                if type(value) is Tensor and value.ndim and value.shape == shard.shape:
                    entries[name] = shard.as_part(value)


def check_optimizer(optimizer: Any) -> None:
    """Check that an optimizer computes the same update on shards as on whole parameters, and warn if this is unknown.

    Raises:
        ConfigError: If the optimizer cannot step shards. The message says what to use instead.
    """
    if is_torchs_muon(optimizer):
        return
    name = type(optimizer).__name__
    if isinstance(optimizer, Decentralized):
        raise ConfigError(
            "optimizer must not be decentralized already, because it then holds unsharded parameters. Pass a factory "
            f"instead: functools.partial({name}, lr=...)."
        )
    if not isinstance(optimizer, torch.optim.Optimizer):
        if not callable(optimizer):
            raise ConfigError(
                f"optimizer must be a torch optimizer or a factory for a decent-opt optimizer, got {name}."
            )
    elif name in _BY_MATRIX:
        raise ConfigError(
            f"optimizer must be torch.optim.Muon or elementwise ({', '.join(sorted(_BY_ELEMENT))}), got {name}, which "
            "needs whole parameters while each rank holds only shards."
        )
    elif name not in _BY_ELEMENT:
        warn_for_job(
            logger, "%s will step this rank's shards, which is correct only if it is elementwise, like Adam.", name
        )


def _checked_bases(optimizer: Any) -> list[torch.optim.Optimizer]:
    """Validate the `optimizer` argument and return its torch optimizers, or an empty list for a factory."""
    several = isinstance(optimizer, Sequence) and not isinstance(optimizer, str)
    given = list(optimizer) if several else [optimizer]
    bases = [one for one in given if isinstance(one, torch.optim.Optimizer) and not isinstance(one, Decentralized)]
    if several and (not bases or bases != given):
        kinds = ", ".join(type(one).__name__ for one in given)
        raise ConfigError(
            f"optimizer must be a nonempty list of plain torch optimizers if it is a list, got [{kinds}]."
        )
    for one in given:
        check_optimizer(one)
    return bases


def refuse_scaling(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
    """Reject `GradScaler`, which would detect an overflow on one shard while the replica's other shards step."""
    if getattr(optimizer, "found_inf", None) is not None:
        raise ConfigError(
            "GradScaler is not supported with sharded parameters. Use MixedPrecisionPolicy(param_dtype=torch.bfloat16)."
        )
