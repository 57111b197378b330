"""What every method adds to a DeepSpeed engine: records for its monitor, data for each rank, and consensus methods."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch.utils.data import DistributedSampler

from decent_opt.config import DecentConfig
from decent_opt.exchange.attachment import EngineAdapter
from decent_opt.exchange.layout import distinct_groups
from decent_opt.exchange.replacements import Replacements
from decent_opt.integrations._internal.deepspeed.init import ShardGroups
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.engine_info import EngineInfo
from decent_opt.monitoring.usage import Usage

if TYPE_CHECKING:
    from decent_opt.sparse.method import Sparse


class EngineExtension:
    """The base class of `engine.decent`. Subclasses define `consensus_`, `averaged` and `consensus_distance`.

    Attributes:
        engine: the DeepSpeed engine.
        config: the decent-opt options.
        monitor: receives the communication records.
        replacements: the changes to the engine that do not belong to an attachment.
    """

    def __init__(self, engine: Any, config: DecentConfig) -> None:
        self.engine = engine
        self.config = config
        self.replacements = Replacements()
        self.monitor = Monitor([self._write])
        self.monitor.report.enabled = config.report
        self.monitor.report.usage = Usage.DEEPSPEED
        if not engine.zero_optimization():  # The other stages have no all-reduce between replicas to compare with.
            self.monitor.report.info = engine_info(engine)

    def _install(self) -> None:
        """Become `engine.decent`, and give the engine the consensus methods and, with shard groups, the data loader."""
        engine = self.engine
        if isinstance(engine.mpu, ShardGroups):
            give_each_rank_own_data(engine)
        for name in ("consensus_", "averaged", "consensus_distance"):
            self.replacements.set(engine, **{name: getattr(self, name)})
        self.replacements.set(engine, decent=self)

    def _write(self, record: RoundRecord) -> None:
        """Forward a record to DeepSpeed's monitor, which writes on rank 0."""
        monitor = self.engine.monitor
        if monitor.enabled and self.engine.global_rank == 0:
            monitor.write_events(
                [
                    (f"decent_opt/{record.kind}/{name}", value, self.engine.global_samples)
                    for name, value in record.scalars().items()
                ]
            )


class IdenticalReplicas(EngineExtension):
    """The consensus methods of an engine that averages every gradient."""

    def consensus_(self) -> None:
        """Do nothing, because the replicas are identical."""

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Do nothing, because every replica equals the average."""
        yield

    def consensus_distance(self) -> float:
        """Return 0.0, because the replicas are identical."""
        return 0.0


def engine_info(engine: Any, supports_local_steps: bool = True) -> EngineInfo:
    """Describe an engine to the run report."""
    return EngineInfo(f"ZeRO-{int(engine.zero_optimization_stage())}", supports_local_steps, replicas_may_help=False)


def give_each_rank_own_data(engine: Any) -> None:
    """Replace the default sampler of a ZeRO engine's data loaders, which gives every shard group the same data."""
    if "deepspeed_io" in engine.__dict__:
        return
    make_loader = engine.deepspeed_io

    def deepspeed_io(
        dataset: Any,
        batch_size: int | None = None,
        route: str = "train",
        pin_memory: bool = True,
        data_sampler: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        if data_sampler is None:
            data_sampler = DistributedSampler(dataset, shuffle=route == "train")
        return make_loader(dataset, batch_size, route, pin_memory, data_sampler, *args, **kwargs)

    engine.deepspeed_io = deepspeed_io
    if engine.training_dataloader is not None:
        engine.training_dataloader = deepspeed_io(engine.training_data)


class DeepSpeedAdapter(EngineAdapter):
    """An engine spans all ranks."""

    _engine: Any

    def peer_groups(self) -> list[dist.ProcessGroup]:
        return distinct_groups(filter(None, [dist.group.WORLD]))

    def prepare_sparse(self, sparse: Sparse, hooks: Replacements) -> None:
        from decent_opt.integrations._internal.deepspeed.sparse import prepare_engine

        prepare_engine(self._engine, sparse, hooks)
