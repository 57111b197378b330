"""An ordinary engine whose data-parallel collectives are compressed between hosts.

Process groups, partitions, batch sizes and checkpoints are DeepSpeed's own. Most modules of this folder replace
one collective each. Stage 0 and `BF16_Optimizer` need whole gradients, so they get the quantized all-reduce.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Any

import torch.distributed as dist

from decent_opt._private_api import ZERO_ACROSS_HOSTS
from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.algorithms.sharded.collectives import ShardedCollectives
from decent_opt.algorithms.sharded.group import shard_group
from decent_opt.config import DecentConfig
from decent_opt.config.method import ResolvedMethod
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.checks import check_buffers
from decent_opt.integrations._internal.deepspeed.extension import IdenticalReplicas
from decent_opt.integrations._internal.deepspeed.sharded.checkpoint import wrap_checkpoints
from decent_opt.integrations._internal.deepspeed.sharded.stage2_gradients import Stage2Gradients
from decent_opt.integrations._internal.deepspeed.sharded.stage2_weights import Stage2Weights
from decent_opt.integrations._internal.deepspeed.sharded.stage3_gradients import Stage3Gradients
from decent_opt.integrations._internal.deepspeed.sharded.stage3_muon import runs_muon_in_step, send_to_owners
from decent_opt.integrations._internal.deepspeed.sharded.stage3_weights import cache_weights
from decent_opt.integrations._internal.deepspeed.sharded.whole_gradients import average_gradients
from decent_opt.integrations._internal.hooks import call_after, call_around

logger = logging.getLogger(__name__)

_MOMENT_BYTES = 8  # per parameter, which an offloaded Adam allocates in its first step


class ShardedEngine(IdenticalReplicas):
    """`engine.decent` for an engine that keeps its own sharding and model parallelism. Construction is collective.

    Attributes:
        requested: The user's options. The launcher sets them, because `config` includes its default.
        spans_hosts: Whether there is anything to compress.

    Raises:
        ConfigError, Disagreement: On every rank, if an option is invalid or differs between ranks.
    """

    def __init__(self, engine: Any, config: DecentConfig) -> None:
        ZERO_ACROSS_HOSTS.check(engine)
        super().__init__(engine, config)
        self.requested = config
        stage = int(engine.zero_optimization_stage())
        process_group = _data_parallel_group(engine)
        group = shard_group(process_group, config)
        is_like_ddp = stage == 0 and process_group.size() == dist.get_world_size() > 1  # compressed on one host too
        self.spans_hosts = group is not None or is_like_ddp
        reduces_whole = stage <= 1 and not hasattr(engine.optimizer, "reduce_gradients")
        # DeepCompile puts its own collectives into the graph, which our module hooks would only break up.
        compresses = self.spans_hosts and not engine.is_deepcompile_enabled()
        if reduces_whole and compresses:
            # The option counts the ranks of the world, of which this group may have only some.
            host_size = len(group.hosts[0]) if group is not None and isinstance(config.host_size, int) else None
            self.allreduce = QuantizedAllReduce.from_config(config, process_group, self.monitor, host_size)
            call_around(engine, "_reduce_non_expert_gradients", partial(average_gradients, engine, self.allreduce))
        else:
            self.allreduce = QuantizedAllReduce.of_one_replica(config, self.monitor)
        self._sharded = ShardedCollectives(config, self.allreduce, f"ZeRO-{stage}", _offloaded_bytes(engine))
        if stage:
            self._sharded.over(process_group)
        _check_options(engine, config)
        if self.spans_hosts:
            self.monitor.report.is_tunable = False  # The other methods do not support such an engine.
            if not compresses:
                _warn_if_uncompressed("weights and gradients", ["DeepCompile"])
            elif stage or hasattr(engine.optimizer, "real_dp_process_group"):  # A bf16 pipeline shards in stage 0 too.
                self._replace_collectives(stage, reduces_whole)
            else:
                call_after(engine, "_reduce_non_expert_gradients", self._end_step)
        if engine.basic_optimizer is not None:
            wrap_checkpoints(engine)
        self._install()

    def can_adopt(self, config: DecentConfig) -> bool:
        """Return whether other options differ only in the quantization, which can change between steps."""
        fixed = type(config).model_fields.keys() - {"bits", "lossless"}
        return all(getattr(config, name) == getattr(self.config, name) for name in fixed)

    def configure(self, method: ResolvedMethod) -> None:
        """Continue with the number of bits of a checkpoint or a Trainer."""
        self.allreduce.resume_with(method)
        self.config = method.config

    def close(self) -> None:
        """Print the run's summary, and release the cache. Optional."""
        self.monitor.report.finish()
        self._release()

    def _replace_collectives(self, stage: int, reduces_whole: bool) -> None:
        engine = self.engine
        zero = engine.optimizer
        if stage == 3:
            cache_weights(engine, self._sharded)
        elif hasattr(zero, "real_dp_process_group"):  # DeepSpeed 0.18 shards nothing with some settings of stage 1.
            Stage2Weights(zero, self._sharded)
        call_after(engine, "destroy", self._release)
        _warn_if_uncompressed("weights", _obstacles_for_weights(engine))
        if engine.basic_optimizer is None:
            return
        obstacles = [] if reduces_whole else _obstacles_for_gradients(engine)
        _warn_if_uncompressed("gradients", obstacles)
        if not (reduces_whole or obstacles):
            (Stage3Gradients if stage == 3 else Stage2Gradients)(engine, self._sharded)
        call_after(zero, "step", self._end_step)
        send_to_owners(engine, self._sharded)  # last, so that its line follows the start of the report

    def _end_step(self) -> None:
        self.allreduce.step = self.engine.global_steps
        if self._sharded.active:
            self._sharded.end_step(self.engine.device)
        else:
            self.allreduce.end_step()
        self.monitor.report.end_optimizer_step()

    def _release(self) -> None:
        self._sharded.clear()
        self.monitor.sinks.clear()  # The parameters would keep the engine alive through them.


def _data_parallel_group(engine: Any) -> Any:
    """Return the group that the collectives use. ZeRO-3's parameters may have the world, and the engine a clone."""
    own = engine.seq_data_parallel_group
    ranks = dist.get_process_group_ranks(own)
    groups = dict.fromkeys(getattr(parameter, "ds_process_group", own) for parameter in engine.module.parameters())
    return next((group for group in groups if group is not None and dist.get_process_group_ranks(group) == ranks), own)


def _check_options(engine: Any, config: DecentConfig) -> None:
    check_buffers(config)
    steps = engine.gradient_accumulation_steps()
    if engine.basic_optimizer is not None and config.micro_batches not in (None, 1, steps):
        raise ConfigError(
            f"micro_batches must be unset, 1 or DeepSpeed's gradient_accumulation_steps ({steps}), got "
            f"{config.micro_batches}."
        )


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
    if obstacles and dist.get_rank() == 0:
        logger.warning("decent-opt does not compress the %s of an engine with %s.", what, " and ".join(obstacles))
