"""The adapter of a DeepSpeed engine that keeps its own process groups, partitions and model parallelism.

The other modules of this folder replace one collective each. Stage 0 and `BF16_Optimizer` need whole gradients, so they
get the quantized all-reduce.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from decent_opt.allreduce.sharded.group import shard_group
from decent_opt.communication import time_limit
from decent_opt.communication.groups import set_time_limit
from decent_opt.config import DecentConfig
from decent_opt.config.switches import raise_if_required
from decent_opt.errors import ConfigError
from decent_opt.exchange.attachment import Attachment
from decent_opt.exchange.layout import Layout
from decent_opt.exchange.loaded import drop_loaded_shards
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.deepspeed.extension import DeepSpeedAdapter, engine_info
from decent_opt.integrations._internal.deepspeed.sharded.stage2_gradients import Stage2Gradients
from decent_opt.integrations._internal.deepspeed.sharded.stage2_weights import Stage2Weights
from decent_opt.integrations._internal.deepspeed.sharded.stage3_gradients import Stage3Gradients
from decent_opt.integrations._internal.deepspeed.sharded.stage3_muon import runs_muon_in_step, send_to_owners
from decent_opt.integrations._internal.deepspeed.sharded.stage3_weights import cache_weights
from decent_opt.integrations._internal.deepspeed.sharded.whole_gradients import average_gradients

if TYPE_CHECKING:
    from decent_opt.sparse.method import Sparse


logger = logging.getLogger(__name__)

_MOMENT_BYTES = 8  # per parameter, which an offloaded Adam allocates in its first step


class ZeROAdapter(DeepSpeedAdapter):
    """Replaces the data-parallel collectives of one engine. Construction is collective."""

    exchanges_once_per_step = True

    def __init__(self, engine: Any, config: DecentConfig) -> None:
        self.info = engine_info(engine, supports_local_steps=False)
        self._engine = engine
        self._stage = int(engine.zero_optimization_stage())
        _inherit_timeout(engine)
        self._process_group = _data_parallel_group(engine)
        is_like_ddp = self._stage == 0 and self._process_group.size() == dist.get_world_size() > 1
        self._is_needed = shard_group(self._process_group, config) is not None or is_like_ddp
        # A bf16 pipeline shards in stage 0 too.
        self._is_sharded = self._stage > 0 or hasattr(engine.optimizer, "real_dp_process_group")
        self._reduces_whole = self._stage <= 1 and not hasattr(engine.optimizer, "reduce_gradients")
        self._gradients: Stage2Gradients | Stage3Gradients | None = None
        self._weights: Stage2Weights | None = None
        self._sends_muon = False

    def layout(self) -> Layout:
        return Layout(
            modules=[self._engine],
            ranks=dist.get_world_size(),
            device=self._engine.device,
            shard_groups=[self._process_group] if self._stage else [],
            replicas=self._process_group if self._reduces_whole and self._is_needed else None,
            reserved_bytes=_offloaded_bytes(self._engine),
        )

    def install(self, attachment: Attachment) -> None:
        self._attachment = attachment
        engine = self._engine
        if not self._is_needed:
            return
        # DeepCompile puts its own collectives into the graph, which our module hooks would only break up.
        if engine.is_deepcompile_enabled():
            _warn_if_uncompressed("weights and gradients", ["DeepCompile"])
            drop_loaded_shards()
            return
        if self._reduces_whole:
            average = partial(average_gradients, engine, attachment.allreduce)
            attachment.replacements.wrap(engine, "_reduce_non_expert_gradients", average)
        if self._is_sharded:
            self._install_for_weights()
            if engine.basic_optimizer is not None:
                self._install_for_training()
        else:
            attachment.replacements.after(engine, "_reduce_non_expert_gradients", self._end_step)

    def follow_exchanges(self, attachment: Attachment) -> None:
        """An exchange lasts from the first backward pass until ZeRO's step, which is collective even if it skips."""
        engine = self._engine
        if engine.basic_optimizer is None:
            return
        last = (engine.optimizer, "step") if self._is_sharded else (engine, "_reduce_non_expert_gradients")
        attachment.step_hooks.before(engine, "backward", attachment.begin_exchange)
        attachment.step_hooks.before(*last, attachment.begin_exchange)  # The script may call `loss.backward()`.
        attachment.step_hooks.after(*last, attachment.end_exchange)

    def prepare_sparse(self, sparse: Sparse, hooks: Replacements) -> None:
        engine = self._engine
        obstacles = ["DeepCompile"] if engine.is_deepcompile_enabled() else []
        if engine.basic_optimizer is not None and not self._reduces_whole:
            obstacles += _obstacles_for_gradients(engine)
        if obstacles:
            raise ConfigError(
                f"DeepSpeed must use its standard reduction of gradients with sparse, got {' and '.join(obstacles)}."
            )
        super().prepare_sparse(sparse, hooks)

    def complete_gradients(self) -> None:
        assert self._gradients is not None
        self._gradients.complete()

    def _install_for_weights(self) -> None:
        engine = self._engine
        if self._stage == 3:
            cache_weights(engine, self._attachment)
        elif hasattr(engine.optimizer, "real_dp_process_group"):  # DeepSpeed 0.18 may shard nothing in stage 1.
            self._weights = Stage2Weights(engine.optimizer, self._attachment.sharded)
        _warn_if_uncompressed("weights", _obstacles_for_weights(engine))

    def _install_for_training(self) -> None:
        engine = self._engine
        zero = engine.optimizer
        attachment = self._attachment
        obstacles = [] if self._reduces_whole else _obstacles_for_gradients(engine)
        _warn_if_uncompressed("gradients", obstacles)
        if not (self._reduces_whole or obstacles):
            self._gradients = (Stage3Gradients if self._stage == 3 else Stage2Gradients)(engine, attachment)
        if hasattr(zero, "finalize_gradient_accumulation_boundary"):
            attachment.replacements.before(
                zero, "finalize_gradient_accumulation_boundary", attachment.complete_gradients
            )
        self._sends_muon = send_to_owners(engine, attachment)
        attachment.replacements.wrap(zero, "step", self._step)

    def _step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        # A script that manages accumulation itself can step without a backward pass at the boundary.
        self._attachment.complete_gradients()
        with nullcontext() if self._weights is None else self._weights.compressed_step():
            result = step(*args, **kwargs)
        self._end_step()
        if self._sends_muon:  # last, so that its line follows the start of the report
            bits = 2 * torch.finfo(self._engine.optimizer.communication_data_type).bits  # gradient and momentum
            self._attachment.sharded.count_muon_step(bits, supports_replicas=False)
        return result

    def _end_step(self) -> None:
        self._attachment.state.step = self._engine.global_steps
        self._attachment.end_step()


def _inherit_timeout(engine: Any) -> None:
    """Give the default group's timeout to the groups that DeepSpeed has created without one. Ours copy theirs."""
    groups = {engine.seq_data_parallel_group, *getattr(engine.optimizer, "real_dp_process_group", ())}
    for parameter in engine.module.parameters():
        groups.update(getattr(parameter, name, None) for name in ("ds_process_group", "ds_zero_param_process_group"))
    for group in groups - {None}:
        default = distributed_c10d._get_default_timeout(dist.get_backend(group))
        if time_limit(group) == default.total_seconds() and (limit := time_limit()) is not None:
            set_time_limit(group, limit)


def _data_parallel_group(engine: Any) -> Any:
    """Return the group that the collectives use. ZeRO-3's parameters may have the world, and the engine a clone."""
    own = engine.seq_data_parallel_group
    ranks = dist.get_process_group_ranks(own)
    groups = dict.fromkeys(getattr(parameter, "ds_process_group", own) for parameter in engine.module.parameters())
    return next((group for group in groups if group is not None and dist.get_process_group_ranks(group) == ranks), own)


def _offloaded_bytes(engine: Any) -> int:
    if not engine.zero_cpu_offload():
        return 0
    numel = sum(getattr(p, "ds_numel", p.numel()) for p in engine.module.parameters() if p.requires_grad)
    return int(_MOMENT_BYTES * numel // engine.dp_world_size)


def _obstacles_for_weights(engine: Any) -> list[str]:
    """Return the settings with which DeepSpeed gathers weights in a way of its own."""
    zero = engine._config.zero_config
    settings = {
        "zero_quantized_weights": zero.zero_quantized_weights,
        "zero_quantized_nontrainable_weights": zero.zero_quantized_nontrainable_weights,
        "stage3_use_all_reduce_for_fetch_params": zero.use_all_reduce_for_fetch_params,
    }
    return [name for name, is_set in settings.items() if is_set and zero.stage == 3]


def _obstacles_for_gradients(engine: Any) -> list[str]:
    """Return the settings with which DeepSpeed reduces gradients in a way of its own."""
    zero = engine._config.zero_config
    has_muon = any(group.get("use_muon") for group in engine.basic_optimizer.param_groups)
    settings = {
        "Muon": has_muon and not runs_muon_in_step(engine),
        "zero_quantized_gradients": zero.stage == 3 and zero.zero_quantized_gradients,
        "contiguous_gradients=false": zero.stage < 3 and not engine.optimizer.contiguous_gradients,
        "MiCS": getattr(zero, "mics_shard_size", -1) > 0,
        "Reflow": "Reflow" in type(engine.optimizer).__name__,
        "ZenFlow": engine.zenflow,
    }
    return [name for name, is_set in settings.items() if is_set]


def _warn_if_uncompressed(what: str, obstacles: list[str]) -> None:
    if obstacles and "gradients" in what:
        raise_if_required(f"decent-opt does not compress those of an engine with {' and '.join(obstacles)}.")
    if obstacles and dist.get_rank() == 0:
        logger.warning("decent-opt does not compress the %s of an engine with %s.", what, " and ".join(obstacles))
