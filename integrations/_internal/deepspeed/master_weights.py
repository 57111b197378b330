"""Access to DeepSpeed's master weights, the tensors that its optimizer updates.

There is one class per layout. Each locates the master weights and updates the model from them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._patching import replaced
from decent_opt._private_api import TESTED, check_instance
from decent_opt.errors import ConfigError


class Masters:
    """Master weights for stage 0 in float32, and the base class for the other layouts.

    In this layout the master weights are the model's own parameters, so the model needs no refresh.

    Attributes:
        engine: the DeepSpeed engine.
        groups: for each parameter group, a mapping from names to the tensors that the optimizer updates.
    """

    shares = False
    """Whether a replica is sharded across the ranks of a shard group."""

    needs: tuple[str, ...] = ()
    """The attributes of `engine.optimizer` that this class requires."""

    def __init__(self, engine: Any) -> None:
        self.engine = engine
        check_instance("deepspeed", type(engine.optimizer).__name__, engine.optimizer, self.needs)
        self.groups: list[dict[str, Tensor]] = self.find()

    def find(self) -> list[dict[str, Tensor]]:
        """Return the named master weights of each parameter group."""
        groups = self.engine.optimizer.param_groups
        return [self._named(group["params"], group["params"]) for group in groups]

    def clean(self) -> None:
        """Zero the elements of the master weights and their moments that belong to no parameter."""

    def padding(self) -> list[Tensor]:
        """Return views of the padding in the master weights, which DeepSpeed does not save.

        Sign compression changes these elements, and they contribute to its scales.
        """
        return []

    def refresh(self) -> None:
        """Update the model from the master weights after mixing. Collective within a shard group."""

    def postponing_gather(self) -> AbstractContextManager[Sequence[Callable[[], None]]]:
        """Return a context for DeepSpeed's step that collects its all-gathers of the model instead of running them.

        The caller must run them afterward, or call `refresh`, which makes them unnecessary.
        """
        return nullcontext(())

    def gradients(self) -> list[Tensor]:
        """Return this rank's ZeRO shard of the gradients for the upcoming step."""
        return []

    def _named(self, parameters: Sequence[Tensor], masters: Sequence[Tensor]) -> dict[str, Tensor]:
        names = self.engine.param_names
        return {names.get(p, f"parameter {i}"): m for i, (p, m) in enumerate(zip(parameters, masters, strict=True))}


class Unfused(Masters):
    """Master weights for stage 0 in 16-bit precision: a float32 copy of each parameter."""

    needs = ("fp16_groups", "fp32_groups", "overflow_checker")

    def find(self) -> list[dict[str, Tensor]]:
        optimizer = self.engine.optimizer
        return [self._named(*pair) for pair in zip(optimizer.fp16_groups, optimizer.fp32_groups, strict=True)]

    @torch.no_grad()
    def refresh(self) -> None:
        optimizer = self.engine.optimizer
        for parameters, masters in zip(optimizer.fp16_groups, optimizer.fp32_groups, strict=True):
            torch._foreach_copy_(list(parameters), list(masters))


class Fused(Masters):
    """Master weights for stage 0 in 16-bit precision with a fused optimizer: one flat float32 copy per group."""

    needs = ("fp16_groups", "fp32_groups_flat", "overflow_checker")

    def find(self) -> list[dict[str, Tensor]]:
        return [{f"group {i}": flat} for i, flat in enumerate(self.engine.optimizer.fp32_groups_flat)]

    @torch.no_grad()
    def refresh(self) -> None:
        optimizer = self.engine.optimizer
        for parameters, flat in zip(optimizer.fp16_groups, optimizer.fp32_groups_flat, strict=True):
            parts = flat.split([p.numel() for p in parameters])
            torch._foreach_copy_(list(parameters), [part.view_as(p) for part, p in zip(parts, parameters, strict=True)])


class Partitions(Masters):
    """Master weights for ZeRO stages 1 and 2: this rank's partition of one flat float32 copy per group."""

    shares = True
    needs = (
        "single_partition_of_fp32_groups",
        "averaged_gradients",
        "cpu_offload",
        "update_lp_params",
        "groups_padding",
    )

    def find(self) -> list[dict[str, Tensor]]:
        flats = self.engine.optimizer.single_partition_of_fp32_groups
        return [{f"shard of group {i}": flat} for i, flat in enumerate(flats)]

    def padding(self) -> list[Tensor]:
        optimizer = self.engine.optimizer
        pairs = zip(optimizer.single_partition_of_fp32_groups, optimizer.groups_padding, strict=True)
        return [flat.detach()[len(flat) - count :] for flat, count in pairs]

    def refresh(self) -> None:
        self.engine.optimizer.update_lp_params()  # casts this partition to 16 bits, then all-gathers in the group

    @contextmanager
    def postponing_gather(self) -> Iterator[Sequence[Callable[[], None]]]:
        from deepspeed.runtime.zero import stage_1_and_2

        gather = stage_1_and_2.all_gather_dp_groups
        postponed: list[Callable[[], None]] = []

        def postpone(*args: Any, **kwargs: Any) -> None:
            postponed.append(partial(gather, *args, **kwargs))

        with replaced(stage_1_and_2, all_gather_dp_groups=postpone):
            yield postponed

    def gradients(self) -> list[Tensor]:
        if self.engine.optimizer.cpu_offload:  # the gradients are already attached to the master weights
            return _gradients_of(self.groups)
        averaged: Mapping[int, Sequence[Tensor | None] | None] = self.engine.optimizer.averaged_gradients
        return [g for index in sorted(averaged) for g in averaged[index] or () if g is not None]


class Weights(Masters):
    """Master weights for ZeRO stage 3: this rank's flat partition of each sub-group of a parameter group."""

    shares = True
    needs = (
        "fp16_groups",
        "fp32_partitioned_groups_flat",
        "sub_group_to_group_id",
        "averaged_gradients",
        "offload_optimizer",
        "checkpoint_event_prologue",
        "checkpoint_event_epilogue",
    )

    def find(self) -> list[dict[str, Tensor]]:
        optimizer = self.engine.optimizer
        groups: list[dict[str, Tensor]] = [{} for _ in optimizer.param_groups]
        for index, flat in enumerate(optimizer.fp32_partitioned_groups_flat):
            groups[optimizer.sub_group_to_group_id[index]][f"shard of sub-group {index}"] = flat
        return groups

    @torch.no_grad()
    def clean(self) -> None:
        # If a parameter does not divide evenly among the ranks, its shards are padded with uninitialized memory.
        optimizer = self.engine.optimizer
        rank = dist.get_rank(self.engine.mpu.intra_node)
        for parameters, flat in zip(optimizer.fp16_groups, optimizer.fp32_partitioned_groups_flat, strict=True):
            sizes = [p.partition_numel() for p in parameters]
            if sum(sizes) != flat.numel():
                raise ConfigError(
                    "This version of DeepSpeed lays out ZeRO-3 shards in an unknown way; install a version that "
                    f"decent-opt was tested with ({', '.join(TESTED['deepspeed'])})."
                )
            moments = [m for m in self.engine.basic_optimizer.state.get(flat, {}).values() if torch.is_tensor(m)]
            for tensor in (flat, *(m for m in moments if m.shape == flat.shape)):
                for parameter, part in zip(parameters, tensor.split(sizes), strict=True):
                    part[max(parameter.ds_numel - rank * part.numel(), 0) :].zero_()

    @torch.no_grad()
    def refresh(self) -> None:
        optimizer = self.engine.optimizer
        # Small parameters stay unsharded on every rank. Release them first and gather them last to avoid stale values.
        optimizer.checkpoint_event_prologue()
        for index in range(len(optimizer.fp32_partitioned_groups_flat)):
            optimizer._reassign_or_swap_out_partitioned_parameters(index)
        optimizer.checkpoint_event_epilogue()

    def gradients(self) -> list[Tensor]:
        if self.engine.optimizer.offload_optimizer:
            return _gradients_of(self.groups)
        averaged: Mapping[int, Sequence[Tensor]] = self.engine.optimizer.averaged_gradients
        return [g for index in sorted(averaged) for g in averaged[index]]


def _gradients_of(groups: list[dict[str, Tensor]]) -> list[Tensor]:
    return [master.grad for group in groups for master in group.values() if master.grad is not None]
