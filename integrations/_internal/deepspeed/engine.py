"""What a DeepSpeed engine gets from us: rounds after its steps, and the workers' average.

    engine.step()       DeepSpeed's own step, at an accumulation boundary
                        every p-th: masters -> a round with the neighbours -> masters -> the 16-bit model follows

A step is one that `engine.global_steps` counts, whether or not it was applied: where one worker's gradients overflow it
still takes part in the round.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.utils.data import DistributedSampler

from decent_opt.buckets.collectives import average_, broadcast_
from decent_opt.communication import Transport, agreement, ring_all_reduce_bytes
from decent_opt.config import DecentConfig
from decent_opt.integrations._internal.deepspeed.master_optimizer import Carrier
from decent_opt.integrations._internal.deepspeed.master_weights import Masters
from decent_opt.integrations._internal.deepspeed.private_api import before_update, scale_first, silence, unsilence
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.state.param_groups import DUE, ROUND
from decent_opt.worker.local_step import Scaling
from decent_opt.worker.worker import Worker


class DecentEngine:
    """Rounds of one worker around a DeepSpeed engine, which is found at `engine.decent`.

    Construction is collective over the workers that mix: all ranks, or with ZeRO those that hold the same shard.

    Args:
        engine: the DeepSpeed engine; its `step` is wrapped, and it gets `consensus_`, `averaged`, `consensus_distance`.
        masters: what is mixed.
        config: the options.
        transport: to the workers that mix.

    Attributes:
        rounds: the worker's side of the algorithm.
        monitor: the records.
        warmup_steps: first steps, in which gradients are all-reduced.
    """

    def __init__(self, engine: Any, masters: Masters, config: DecentConfig, transport: Transport) -> None:
        self.engine, self.masters, self.config = engine, masters, config
        self.monitor, self.warmup_steps = Monitor([self._write]), config.warmup_steps
        self.carrier = Carrier(masters)
        with agreement(transport) as fingerprint:
            fingerprint.update(
                {
                    "zero_optimization.stage": str(engine.zero_optimization_stage()),
                    "optimizer": type(engine.basic_optimizer).__name__,
                    "gradient_accumulation_steps": str(engine.gradient_accumulation_steps()),
                }
            )
        masters.clean()
        self.rounds = Worker(
            cast(torch.optim.Optimizer, self.carrier),
            config.model_copy(update={"shard_group_size": None}),
            transport,
            self.monitor,
            dict(engine.module.named_buffers()),
        )
        if config.sync_init and not self.rounds.alone:
            broadcast_(transport, list(masters.frozen()), self.rounds.bucket_bytes)
            masters.refresh()
        self._step, engine.step = engine.step, self.step
        self._corrects = False
        if isinstance(base := engine.basic_optimizer, torch.optim.Optimizer):
            base.register_step_pre_hook(self._before_update)
            base.register_step_post_hook(self._after_update)
            scale_first(engine, lambda: self.rounds.config.averaged_moment)
        if masters.shares:
            before_update(engine, self._average_gradients)
            self._loader, engine.deepspeed_io = engine.deepspeed_io, self.deepspeed_io
            if engine.training_dataloader is not None:
                engine.training_dataloader = self.deepspeed_io(engine.training_data)
        for name in ("consensus_", "averaged", "consensus_distance"):
            setattr(engine, name, getattr(self, name))
        engine.decent = self
        self.enter_phase()

    # -- training ------------------------------------------------------------------------------------------------

    def step(self, *args: Any, **kwargs: Any) -> Any:
        """DeepSpeed's step; where it was an optimizer step, it is counted, and a round runs if one is due."""
        before = self.engine.global_steps
        self.rounds.before_step()
        self.carrier.follow_schedule()
        result = self._step(*args, **kwargs)
        if self.engine.global_steps != before:
            self._after_step()
        return result

    def _after_step(self) -> None:
        rounds, group = self.rounds, self.rounds.group
        self.carrier.follow_moments()
        warming = rounds.averages_gradients
        if warming and not self.masters.shares:
            self._record_all_reduce()
        exchanged = group[ROUND], group[DUE]
        rounds.after_step()
        if (group[ROUND], group[DUE]) != exchanged:
            self.masters.refresh()
        if warming:
            self.enter_phase()

    def _before_update(self, base: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        """DeepSpeed's optimizer is about to step, with ZeRO once for each part of the masters."""
        scaling = Scaling.of(base)
        was_scaled = scaling.grad_scale is not None
        self._corrects = not self.rounds.averages_gradients and self.rounds.local_step.prepare(base, scaling)
        if self._corrects and was_scaled:
            base.grad_scale = None  # type: ignore[attr-defined]

    def _after_update(self, base: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        if self._corrects:
            self.rounds.local_step.complete(base, Scaling.of(base).found_inf)

    def enter_phase(self) -> None:
        """Stage 0: DeepSpeed's all-reduce of gradients in the warm-up, and none after it."""
        if self.rounds.alone or self.masters.shares:
            return
        if self.rounds.averages_gradients:
            unsilence(self.engine)
        else:
            silence(self.engine)

    def _record_all_reduce(self) -> None:
        """The warm-up's all-reduce is DeepSpeed's own: of every trainable parameter, in the type that it sends."""
        numel = sum(p.numel() for p in self.engine.module.parameters() if p.requires_grad)
        dtype: torch.dtype = self.engine.communication_data_type
        sent = ring_all_reduce_bytes(numel * dtype.itemsize, self.rounds.transport.size)
        self.monitor.emit(RoundRecord("gradient", self.engine.global_steps, -1, {-1: sent}, {-1: sent}, sent))

    def _average_gradients(self) -> None:
        """With ZeRO gradients are averaged inside a shard group only; in the warm-up across the groups, too."""
        if self.rounds.averages_gradients:
            began, gradients = time.perf_counter(), self.masters.gradients()
            sent, _ = average_(self.rounds.transport, gradients, self.rounds.bucket_bytes)
            self.rounds.record_gradient_average(sent, began, gradients)

    def deepspeed_io(
        self,
        dataset: Any,
        batch_size: int | None = None,
        route: str = "train",
        pin_memory: bool = True,
        data_sampler: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """As DeepSpeed's, each rank with data of its own; DeepSpeed would give every shard group the same."""
        if data_sampler is None:
            data_sampler = DistributedSampler(dataset, shuffle=route == "train")
        return self._loader(dataset, batch_size, route, pin_memory, data_sampler, *args, **kwargs)

    def enter_loaded(self, state_dict: dict[str, Any] | None) -> None:
        """After DeepSpeed has loaded a checkpoint: our part of it, None where it has none."""
        self.carrier.load_state_dict(state_dict)
        self.rounds.enter_loaded()
        self.enter_phase()

    # -- consensus -----------------------------------------------------------------------------------------------

    def consensus_(self) -> None:
        """x_k <- (1/n) sum_j x_j on every rank; collective."""
        self.rounds.consensus_()
        self.masters.refresh()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Evaluate, or save, the workers' average; each worker's own parameters come back after it. Collective."""
        try:
            with self.rounds.averaged():
                self.masters.refresh()
                yield
        finally:
            self.masters.refresh()

    def consensus_distance(self) -> float:
        """Return sqrt((1/n) sum_k ||x_k - xbar||^2). Collective."""
        distance = self.rounds.consensus_distance()
        if not self.masters.shares:
            return distance
        square = torch.tensor([distance**2], device=self.engine.device)  # masters may be in host memory
        dist.all_reduce(square, group=self.engine.mpu.intra_node)
        return float(square.sqrt())

    def close(self) -> None:
        """Complete a round in flight and release the process group; collective, optional, after the last step."""
        self.rounds.close()
        self.masters.refresh()

    # -- records -------------------------------------------------------------------------------------------------

    def _write(self, record: RoundRecord) -> None:
        """Pass a record on to DeepSpeed's own monitor, which writes on rank 0."""
        monitor = self.engine.monitor
        if monitor.enabled and self.engine.global_rank == 0:
            monitor.write_events(
                [
                    (f"decent_opt/{record.kind}/{name}", value, self.engine.global_samples)
                    for name, value in record.scalars().items()
                ]
            )
