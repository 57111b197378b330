"""The collectives of one sharded model, for each process group that its framework uses.

Meshes, shards, optimizer state and checkpoints stay as the script made them. A framework's adapter passes only its
all-gathers and reduce-scatters (`allreduce/sharded/`) through here. Every weight has one owner, so nothing can diverge,
and nothing needs to be saved. NCCL is called in program order, never from a thread.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import sub
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.allreduce.sharded.all_gather import CachedAllGather
from decent_opt.allreduce.sharded.fast_path import FastPath
from decent_opt.allreduce.sharded.group import ShardGroup, shard_group
from decent_opt.allreduce.sharded.reduce_scatter import QuantizedReduceScatter
from decent_opt.collectives.memory import MemoryPool, pools
from decent_opt.collectives.meter import StepCosts
from decent_opt.communication import Traffic, agreement
from decent_opt.config import DecentConfig
from decent_opt.exchange.allreduce import method_fingerprint
from decent_opt.exchange.state import ExchangeState
from decent_opt.monitoring import sharding_advice
from decent_opt.monitoring.costs import Costs
from decent_opt.monitoring.progress import Progress
from decent_opt.monitoring.report import EARLY_STEPS


class Collectives(NamedTuple):
    """The two collectives over one process group."""

    group: ShardGroup
    weights: CachedAllGather
    gradients: QuantizedReduceScatter


class ShardedCollectives:
    """Owns a model's cache and held gradients, which are freed with it.

    Args:
        state: The quantization and the records, which the model's all-reduce shares.
        reserved_bytes: As in `MemoryPool`.
    """

    def __init__(self, config: DecentConfig, state: ExchangeState, reserved_bytes: int = 0) -> None:
        self.config = config
        self.state = state
        self.memory = MemoryPool(config, reserved_bytes)
        self._by_ranks: dict[ShardGroup, Collectives] = {}
        self._by_process_group: dict[dist.ProcessGroup | None, Collectives | None] = {}
        self._records = 0
        self._is_first_pass = True
        self._has_noted_edits = False
        self._has_noted_muon = False
        self._has_gradients = False
        self._first_step_bytes: tuple[int, int] | None = None  # up to the step that fills the cache

    @property
    def active(self) -> list[Collectives]:
        """The collectives of the groups that span hosts."""
        return list(self._by_ranks.values())

    @property
    def is_holding(self) -> bool:
        """Whether any gradient is incomplete."""
        return any(collectives.gradients.is_holding for collectives in self.active)

    def over(self, process_group: dist.ProcessGroup | None) -> Collectives | None:
        """Return the collectives of a group, or None if it is inside one host. The first call is collective.

        Raises:
            ConfigError, Disagreement: On all its ranks, if their options are invalid or differ.
        """
        if process_group not in self._by_process_group:
            group = shard_group(process_group, self.config)
            self._by_process_group[process_group] = None if group is None else self.add(group)
        return self._by_process_group[process_group]

    def add(self, group: ShardGroup) -> Collectives:
        """Return the collectives over these connections. The first call is collective."""
        if group not in self._by_ranks:
            with agreement(group.control) as fingerprint:
                fingerprint.update(method_fingerprint(self.config), micro_batches=str(self.config.micro_batches))
                fingerprint.update(strict_cache=str(self.config.strict_cache))
            self.memory.ranks_on_host = max(self.memory.ranks_on_host, len(group.local_ranks))
            self.state.include_shards(group.network)
            weights = CachedAllGather(group, self.memory, self.state.meter)
            gradients = QuantizedReduceScatter(group, self.memory, self.state)
            self._by_ranks[group] = Collectives(group, weights, gradients)
        return self._by_ranks[group]

    def begin_forward(self, is_training: bool) -> None:
        """Begin a forward pass of the whole model. All-gathers outside its passes are strict."""
        self.memory.note_pass()
        if self._is_first_pass and not self.memory.is_waiting:
            self._is_first_pass = False
            if self.config.report:
                self._show_progress(Progress("filling this host's weight cache", None))
        for fast_path in self._fast_paths():
            fast_path.optimizer_steps = self.state.steps.completed
            fast_path.begin_forward(is_training)

    def begin_backward(self) -> None:
        """Begin a backward pass."""
        for fast_path in self._fast_paths():
            fast_path.begin_backward()

    def leave_pass(self) -> None:
        """End a pass that may have failed, without communicating."""
        self._show_progress(None)
        for fast_path in self._fast_paths():
            fast_path.leave_pass()

    def forget_checks(self) -> None:
        """Compare the weights again in the next pass, because passes in between will not be reported."""
        for fast_path in self._fast_paths():
            fast_path.forget_check()

    def end_pass(self, is_backward: bool) -> None:
        """Run `FastPath.end_pass` for all groups."""
        self.leave_pass()
        for fast_path in self._fast_paths():
            fast_path.end_pass(is_backward)
            if fast_path.has_edits and not self._has_noted_edits:
                self._has_noted_edits = True
                self.state.monitor.report.note(
                    "the weights change during forward or backward passes, so every all-gather compares them, which "
                    "waits for the GPU and for the other hosts"
                )
        if not is_backward:
            self._count_forward_pass()

    def check_collective_access(self) -> None:
        """Raise unless all ranks are about to complete their gradients, because the script accesses them."""
        for collectives in self.active:
            if collectives.gradients.is_holding:
                collectives.group.check_collective_access()

    def send_held(self) -> Iterator[tuple[Any, Tensor]]:
        """Run `QuantizedReduceScatter.send_held` for all groups."""
        for collectives in self.active:
            yield from collectives.gradients.send_held()

    def end_step(self, device: torch.device) -> None:
        """Record the traffic since the last call, unless the all-reduce has just done so, and report on memory."""
        self._has_gradients |= self.state.meter.costs.has_gradients or self.state.has_replicas
        if self.state.meter.costs != StepCosts():
            self._count_control_traffic()
            self.state.end_step()
        self._records += 1
        report = self.state.monitor.report
        if self._records == 1:
            self.state.meter.time_on(device, self.active[0].group.gradients)
            if self.memory.is_waiting:
                sharding_advice.note_waiting_cache(report)
        if self._first_step_bytes is None and not self.memory.is_waiting:
            self._first_step_bytes = self._sent_bytes()
            carry = 0 if self.state.sparse is None else self.state.sparse.carry.memory.nbytes
            sharding_advice.note_memory(report, self.memory.device, self.memory.nbytes + carry, _used_bytes())
        elif self._first_step_bytes is not None and self._records == EARLY_STEPS:
            if self._has_gradients:
                sharding_advice.advise_replicas(report, *map(sub, self._sent_bytes(), self._first_step_bytes))
            if device.type == "cuda" and self.memory.device.type == "cpu" and self.memory.integrated_gpu is None:
                sharding_advice.advise_gpu_memory(report, device, _used_bytes())
        self.memory.note_pass()  # ZeRO-1, ZeRO-2 and Megatron report no forward passes.

    def count_muon_step(self, bits: int, supports_replicas: bool) -> None:
        """Add Muon's traffic to the report now. If it came after `end_step`, only the next record has it.

        Args:
            bits: What an element of a matrix takes on the way to its owner, and again on the way back.
            supports_replicas: Whether this Muon also works with one replica per host.
        """
        self.state.monitor.report.plain_sends_more = True
        if not self.active:
            return
        self._count_unrecorded()
        if not self._has_noted_muon:
            self._has_noted_muon = True
            hosts = len(self.active[0].group.hosts)
            more = 2 * bits * (hosts - 1) / hosts**2
            remedy = "; one replica per host would send none" if supports_replicas else ""
            self.state.monitor.report.note(
                f"Muon's updates cross hosts uncompressed, at about {more:.2g} more bits per parameter and step{remedy}"
            )

    def clear(self) -> None:
        """Release the memory after training. Ranks may do so at different times, and all-gathers keep working."""
        for collectives in self.active:
            collectives.weights.clear()
            collectives.gradients.clear()
        self.memory.clear()
        if self.state.sparse is not None:
            self.state.sparse.clear()

    def _show_progress(self, progress: Progress | None) -> None:
        for collectives in self.active:
            collectives.weights.progress = progress

    def _fast_paths(self) -> list[FastPath]:
        return [] if self.config.strict_cache else [collectives.weights.fast_path for collectives in self.active]

    def _count_control_traffic(self) -> None:
        costs = self.state.meter.costs
        for collectives in self.active:
            traffic = collectives.group.take_control_traffic()
            costs.traffic.include(Traffic(traffic.sent, traffic.received))
            costs.control_seconds += sum(traffic.wait_seconds.values())

    def _count_forward_pass(self) -> None:
        self._count_control_traffic()  # Another model may use the same groups next.
        if self._records == 0:  # A reference model never ends a step.
            self._count_unrecorded()

    def _count_unrecorded(self) -> None:
        costs = self.state.meter.costs
        so_far = Costs(
            wait_seconds=costs.blocked_seconds + costs.control_seconds,
            codec_seconds=costs.encode_seconds + costs.decode_seconds,
            host_seconds=costs.host_seconds,
            sent_bytes=sum(costs.traffic.sent.values()),
            plain_bytes=costs.other_plain_bytes,
        )
        self.state.monitor.report.add_unrecorded(so_far)

    def _sent_bytes(self) -> tuple[int, int]:
        """Return this rank's bytes of weights, and its bytes in all."""
        return sum(collectives.weights.sent_bytes for collectives in self.active), self.state.monitor.bytes_sent


def _used_bytes() -> int:
    return sum(pool.nbytes for pool in pools)
