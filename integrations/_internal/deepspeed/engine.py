"""Add communication rounds and parameter averaging to a DeepSpeed engine.

    engine.step()       DeepSpeed's own step, at an accumulation boundary
                        every p-th step: a round mixes the master weights, then the 16-bit model is updated from them

With ZeRO stages 1 and 2, DeepSpeed's all-gather of the model waits until after the round, so that a step has only one.

A step is anything that `engine.global_steps` counts, whether or not the update was applied. A worker whose gradients
overflow therefore still takes part in the round. A script's own call of `engine.optimizer.step()` is a step too.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial, wraps
from types import MethodType
from typing import Any, Protocol, cast

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt._patching import replaced
from decent_opt.checkpoint.mixture import needs_average, own_is_wanted, watch
from decent_opt.communication import Transport, agreement, ring_all_reduce_bytes
from decent_opt.config import DecentConfig
from decent_opt.exchange.quantized_mean import QuantizedMean
from decent_opt.integrations._internal.deepspeed.equal_start import local_part, untrained_parameters
from decent_opt.integrations._internal.deepspeed.extension import EngineExtension
from decent_opt.integrations._internal.deepspeed.gathered_edits import share_engine_edits
from decent_opt.integrations._internal.deepspeed.master_optimizer import MasterWeightOptimizer
from decent_opt.integrations._internal.deepspeed.master_weights import Masters
from decent_opt.integrations._internal.deepspeed.private_api import disable_grad_sync, enable_grad_sync, scale_first
from decent_opt.local_steps.state.param_groups import DUE, ROUND, STEP
from decent_opt.local_steps.worker import Worker
from decent_opt.monitoring import RoundRecord
from decent_opt.replica.collectives import average_
from decent_opt.replica.initial_sync import broadcast_differing_
from decent_opt.replica.optimizer_step import Scaling
from decent_opt.replica.weight_size import Weight


class OffloadingOptimizer(Protocol):
    """The part of a ZeRO optimizer behind `engine.offload_states`."""

    def offload_states(self, include: set[str], *, pin_memory: bool) -> None: ...
    def reload_states(self) -> None: ...


class DecentEngine(EngineExtension):
    """Run one worker's communication rounds around a DeepSpeed engine.

    The instance is available as `engine.decent`. Construction is collective over the workers that mix: all ranks or,
    with ZeRO, the ranks that hold the same shard.

    Between rounds, a rank waits only for its shard group. The exception is that ZeRO-3 compares the order of parameters
    across all ranks, in the first steps and whenever the model's control flow changes.

    Args:
        engine: the DeepSpeed engine. Its `step` is wrapped, and it gains the methods `consensus_`, `averaged` and
            `consensus_distance`.
        masters: the master weights to mix.
        config: the decent-opt options.
        transport: the transport between the workers that mix.

    Attributes:
        rounds: the `Worker` that runs the algorithm on this rank.
        warmup_steps: the number of initial steps that all-reduce gradients.
        equal_at: the step at which the replicas were last averaged.
    """

    def __init__(self, engine: Any, masters: Masters, config: DecentConfig, transport: Transport) -> None:
        super().__init__(engine, config)
        self.masters = masters
        self.warmup_steps = config.warmup_steps
        self.carrier = MasterWeightOptimizer(masters)
        with agreement(transport) as fingerprint:
            fingerprint.update(
                {
                    "zero_optimization.stage": str(engine.zero_optimization_stage()),
                    "optimizer": type(engine.basic_optimizer).__name__,
                }
            )
        masters.clean()
        self._buffers: dict[str, Tensor] = dict(engine.module.named_buffers())
        self.rounds = Worker(
            cast(torch.optim.Optimizer, self.carrier),
            config.model_copy(update={"shard_group_size": None, "host_size": None}) if masters.shares else config,
            transport,
            self.monitor,
            self._buffers,
            connect_mean=QuantizedMean,
        )
        self.rounds.replica.weights = lambda: [
            Weight.of(p, p.requires_grad, local_part(p)) for p in engine.module.parameters()
        ]
        if masters.shares:
            self.rounds.auto_period.max_over_shards = self._max_over_shards
        # Rounds mix the master weights, but DeepSpeed would send gradients, which usually have 16 bits.
        weights = self._trained_masters()
        if nbytes := sum(weight.nbytes for weight in weights):
            numel = sum(weight.numel() for weight in weights)
            self.monitor.report.plain_scale = numel * engine.communication_data_type.itemsize / nbytes
        untrained = untrained_parameters(engine) if masters.shares else {}
        share_engine_edits(engine, identical=untrained.values() if config.sync_init else ())
        if config.sync_init and not self.rounds.alone:
            if masters.shares:  # DeepSpeed has synchronized these parameters only within a shard group
                shards = {name: local_part(parameter) for name, parameter in untrained.items()}
                broadcast_differing_(transport, shards, self.rounds.bucket_bytes)
            masters.refresh()
        self._step = engine.step
        engine.step = self.step
        self._is_stepping = False
        self._follow_optimizer_steps()
        self.equal_at = 0
        self._watch_saves()
        self._corrects = False
        if isinstance(base := engine.basic_optimizer, torch.optim.Optimizer):
            base.register_step_pre_hook(self._before_update)
            base.register_step_post_hook(self._after_update)
            scale_first(engine, lambda: self.rounds.config.averaged_moment)
        self._install()
        self.enter_phase()

    def _follow_optimizer_steps(self) -> None:
        optimizer = self.engine.optimizer
        update = optimizer.step

        @wraps(update)
        def step(_: object, *args: Any, **kwargs: Any) -> Any:
            def average_and_update() -> Any:
                if self.masters.shares:
                    self._average_gradients()
                return update(*args, **kwargs)

            return average_and_update() if self._is_stepping else self._run(average_and_update, lambda: True)

        optimizer.step = MethodType(step, optimizer)  # torch's schedulers need a bound method.

    def _watch_saves(self) -> None:
        """Warn about the state dict of one replica, and average the one that ZeRO-3 gathers on all ranks."""

        def own(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            with own_is_wanted():
                return call(*args, **kwargs)

        def average(gather: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            with self.rounds.compressed(self.averaged) if needs_average(self) else nullcontext():
                return gather(*args, **kwargs)

        watch(self.engine.module, self, "engine")
        self.replacements.wrap(self.engine, "save_checkpoint", own)
        self.replacements.wrap(self.engine, "load_checkpoint", own)
        self.replacements.wrap(self.engine, "_zero3_consolidated_16bit_state_dict", average)

    # -- training ------------------------------------------------------------------------------------------------

    def step(self, *args: Any, **kwargs: Any) -> Any:
        """Run DeepSpeed's step. If it was an optimizer step, count it and run a round if one is due."""
        before = self.engine.global_steps
        return self._run(partial(self._step, *args, **kwargs), lambda: self.engine.global_steps != before)

    def _run(self, step: Callable[[], Any], has_stepped: Callable[[], bool]) -> Any:
        self._follow_buffers()
        self.rounds.before_step()
        self.carrier.follow_schedule()
        with self.masters.postponing_gather() as gathers, replaced(self, _is_stepping=True):
            result = step()
        is_mixed = False
        try:
            is_mixed = has_stepped() and self._after_step()
        finally:  # A script may catch `PeerLost` and save the model, which must then be whole.
            if is_mixed:
                self.masters.refresh()
            else:
                for gather in gathers:
                    gather()
        return result

    def _after_step(self) -> bool:
        """Count an optimizer step, and return whether a round has changed the master weights."""
        rounds = self.rounds
        group = rounds.group
        self.carrier.follow_moments()
        in_warmup = rounds.averages_gradients
        if in_warmup and not self.masters.shares:
            self._record_all_reduce()
        counters_before = group[ROUND], group[DUE]
        rounds.after_step()
        if in_warmup:
            self.enter_phase()
        return (group[ROUND], group[DUE]) != counters_before

    def _before_update(self, base: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        """Prepare the moment corrections before the optimizer steps.

        With ZeRO, this hook runs once for each partition of the master weights.
        """
        scaling = Scaling.of(base)
        was_scaled = scaling.grad_scale is not None
        self._corrects = not self.rounds.averages_gradients and self.rounds.local_step.prepare(base, scaling)
        if self._corrects and was_scaled:
            base.grad_scale = None  # type: ignore[attr-defined]

    def _after_update(self, base: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        if self._corrects:
            self.rounds.local_step.complete(base, Scaling.of(base).found_inf)

    def enter_phase(self) -> None:
        """Enable DeepSpeed's gradient all-reduce during the warm-up and disable it afterward (stage 0 only)."""
        if self.rounds.alone or self.masters.shares:
            return
        if self.rounds.averages_gradients:
            enable_grad_sync(self.engine)
        else:
            disable_grad_sync(self.engine)

    def _record_all_reduce(self) -> None:
        """Record DeepSpeed's warm-up all-reduce, which sends all trainable gradients in its communication dtype."""
        numel = sum(p.numel() for p in self.engine.module.parameters() if p.requires_grad)
        dtype: torch.dtype = self.engine.communication_data_type
        sent = ring_all_reduce_bytes(numel * dtype.itemsize, self.rounds.transport.size)
        unscaled = round(sent / self.monitor.report.plain_scale)  # The monitor expects the master weights' dtype.
        self.monitor.emit(RoundRecord("gradient", self.rounds.group[STEP] + 1, -1, {-1: sent}, {-1: sent}, unscaled))

    def _average_gradients(self) -> None:
        """Average gradients across shard groups during the warm-up. ZeRO only averages them within a group."""
        if self.rounds.averages_gradients:
            start_time = time.perf_counter()
            gradients = self.masters.gradients()
            sent, _ = average_(self.rounds.transport, gradients, self.rounds.bucket_bytes)
            self.rounds.record_gradient_average(sent, start_time, self._trained_masters())

    def _max_over_shards(self, values: list[float]) -> list[float]:
        maximum = torch.tensor(values, dtype=torch.float64, device=self.engine.device)
        dist.all_reduce(maximum, dist.ReduceOp.MAX, group=self.engine.mpu.intra_node)
        return maximum.tolist()

    def _trained_masters(self) -> list[Tensor]:
        return [weight for weight in self.rounds.replica.parameters().values() if weight.requires_grad]

    def enter_loaded(self, state_dict: dict[str, Any] | None) -> None:
        """Restore decent-opt's state after DeepSpeed has loaded a checkpoint.

        Args:
            state_dict: the saved state of the `MasterWeightOptimizer`, or None if the checkpoint has none.
        """
        self.carrier.load_state_dict(state_dict)
        self.rounds.enter_loaded()
        self.equal_at = 0
        self.enter_phase()

    # -- consensus -----------------------------------------------------------------------------------------------

    def consensus_(self) -> None:
        """Replace each worker's parameters with the average, x_k <- (1/n) sum_j x_j. Collective."""
        self._follow_buffers()
        self.rounds.consensus_()
        self.equal_at = self.rounds.group[STEP]
        self._refresh()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Temporarily replace the parameters with the workers' average, for evaluation or saving. Collective."""
        self._follow_buffers()
        try:
            with self.rounds.averaged(), replaced(self, equal_at=self.rounds.group[STEP]):
                self._refresh()
                yield
        finally:
            self._refresh()

    def consensus_distance(self) -> float:
        """Return the consensus distance sqrt((1/n) sum_k ||x_k - xbar||^2). Collective."""
        distance = self.rounds.consensus_distance()
        if not self.masters.shares:
            return distance
        square = torch.tensor([distance**2], device=self.engine.device)  # master weights may be in host memory
        dist.all_reduce(square, group=self.engine.mpu.intra_node)
        return float(square.sqrt())

    def close(self) -> None:
        """Finish a round in flight and release the process group after the last step. Optional and collective."""
        self.rounds.close()
        self._refresh()

    def _follow_buffers(self) -> None:
        if self._buffers:  # `Module.to` replaces them.
            self._buffers.update(self.engine.module.named_buffers())

    def _refresh(self) -> None:
        """Update the model from the master weights between two steps, when the script may have offloaded both."""
        optimizer: OffloadingOptimizer = self.engine.optimizer
        offloaded = set(getattr(optimizer, "offloaded_states", ()))
        if offloaded:
            optimizer.reload_states()
        self.masters.refresh()
        if offloaded:
            # If DeepSpeed has pinned buffers, it reloads from them, so they must get the new values.
            optimizer.offload_states(offloaded, pin_memory=any("pin_buffer" in name for name in vars(optimizer)))
