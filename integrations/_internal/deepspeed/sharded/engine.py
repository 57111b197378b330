"""`engine.decent` for an ordinary engine, whose batch sizes and checkpoints stay DeepSpeed's own."""

from __future__ import annotations

from typing import Any

from decent_opt._private_api import ZERO_ACROSS_HOSTS
from decent_opt.config import DecentConfig
from decent_opt.config.method import ResolvedMethod
from decent_opt.config.method_rules import JOB_OPTIONS
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.attachment import attach
from decent_opt.integrations._internal.deepspeed.checks import check_own_layout
from decent_opt.integrations._internal.deepspeed.extension import IdenticalReplicas
from decent_opt.integrations._internal.deepspeed.sharded.adapter import ZeROAdapter
from decent_opt.integrations._internal.deepspeed.sharded.checkpoint import wrap_checkpoints


class ShardedEngine(IdenticalReplicas):
    """Attaches `ZeROAdapter` to an engine. Construction is collective.

    Attributes:
        requested: The user's options, whereas `config` may be a checkpoint's.
        state: The current method.

    Raises:
        ConfigError, Disagreement: On every rank, if an option is invalid or differs between ranks.
    """

    def __init__(self, engine: Any, config: DecentConfig) -> None:
        ZERO_ACROSS_HOSTS.check(engine)
        super().__init__(engine, config)
        self.requested = config
        self._attachment = attach(ZeROAdapter(engine, config), config, self.monitor)
        self.state = self._attachment.state
        check_own_layout(config, None if engine.basic_optimizer is None else engine.gradient_accumulation_steps())
        if self._attachment.sharded.active:
            self.replacements.after(engine, "destroy", self._release)
        if engine.basic_optimizer is not None:
            wrap_checkpoints(engine, self.replacements)
        self._install()

    @property
    def allreduce(self) -> QuantizedAllReduce:
        """The engine's all-reduce, which has the current bits."""
        return self._attachment.allreduce

    def can_adopt(self, config: DecentConfig) -> bool:
        """Return whether other options differ only in the compression, which can change between steps."""
        fixed = type(config).model_fields.keys() & JOB_OPTIONS
        return config.keeps_sharding and all(getattr(config, name) == getattr(self.config, name) for name in fixed)

    def configure(self, method: ResolvedMethod) -> None:
        """Continue with the method of a checkpoint or a Trainer."""
        self.state.resume_with(method)
        self.config = method.config

    def close(self) -> None:
        """Print the run's summary, and release the cache. Optional."""
        self.monitor.report.finish()
        self._release()

    def _release(self) -> None:
        """Free the memory. The collectives stay, because ranks may get here at different times and gather later."""
        self._attachment.sharded.clear()
        self.monitor.sinks.clear()  # The parameters would keep the engine alive through them.
