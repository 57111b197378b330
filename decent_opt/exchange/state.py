"""What all collectives of one model share: the current quantization, the meter, and the records of its steps."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING
from weakref import WeakMethod

from decent_opt.collectives.meter import Meter
from decent_opt.config import DecentConfig
from decent_opt.config.method import TITLES, ResolvedMethod
from decent_opt.errors import ConfigError
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.description import Method, Network
from decent_opt.monitoring.optimizer_steps import observe_optimizers
from decent_opt.monitoring.steps import StepCounter

if TYPE_CHECKING:
    from decent_opt.sparse.method import Sparse
    from decent_opt.sparsification.allreduce import BlockAllReduce, BufferBlocks


class ExchangeState:
    """The state of a model's all-reduce and of its sharded collectives. A checkpoint may change the method.

    Attributes:
        lossless: Whether gradients are sent without quantization, so that `bits` does not apply.
        blocks: The exchange and the state of m/n blocks, or None if gradients are quantized.
        make_blocks: Creates `blocks`. Only a model with an all-reduce has it.
        buffer_blocks: The options of `blocks` that no config has, if it samples from whole buffers.
        sparse: The state of the delayed gradients and of the public weights, or None if nothing is delayed.
        prepare_sparse: Connects a new `sparse` to the engine. Weak, because this object may outlive the model.
        on_method_change: Called once, if a checkpoint changes the method.
        step: The number of calls of `end_step`. It only labels the records.
        steps: The model's optimizer steps.
        network: The workers that the records and the report describe.
        has_replicas: Whether an all-reduce averages the gradients over several ranks.
        is_sharded: Whether the model is sharded across hosts.
    """

    def __init__(self, bits: int = 4, lossless: bool = False, monitor: Monitor | None = None) -> None:
        self._bits = bits
        self.lossless = lossless
        self.blocks: BlockAllReduce | None = None
        self.make_blocks: Callable[[DecentConfig, BufferBlocks | None], BlockAllReduce] | None = None
        self.buffer_blocks: BufferBlocks | None = None
        self.sparse: Sparse | None = None
        self.prepare_sparse: WeakMethod[Callable[[], None]] | None = None
        self.on_method_change: Callable[[], None] | None = None
        self.monitor = Monitor() if monitor is None else monitor
        self.meter = Meter()
        self.step = 0
        self.steps = StepCounter(self.monitor.report.end_optimizer_step)
        self.has_replicas = False
        self.is_sharded = False
        self.network = Network(workers=1, hosts=1)

    @property
    def bits(self) -> int:
        """The bits per element in the current exchange."""
        return self._bits if self.sparse is None else self.sparse.bits

    @property
    def method(self) -> str:
        """The method and its rate, as in the records."""
        if self.sparse is not None and self.sparse.config.has_sparse_method:
            bits = "lossless=True" if self.lossless else f"bits={self.bits}"
            return f"sparse:tau={1 / self.sparse.period:g},{bits},weight_share={self.sparse.weight_share:g}"
        if self.lossless:
            return "exact:lossless=True"
        return f"hadamard:bits={self.bits}" if self.blocks is None else f"blocks:tau={self.blocks.tau:g}"

    @property
    def _options(self) -> str:
        """Like `method`, but without the shares that `sparse` has chosen for now."""
        return f"sparse:tau=auto,bits={self._bits}" if self.sparse and self.sparse.auto else self.method

    @property
    def is_exact(self) -> bool:
        """Whether the current step sends its gradients without quantization."""
        return self.lossless or (self.sparse is not None and self.sparse.is_warming_up)

    def configure(self, config: DecentConfig) -> None:
        """Take the method from these options."""
        self._bits = config.bits
        self.lossless = config.lossless
        self.blocks = None
        if config.has_random_blocks and self.make_blocks is not None:
            self.blocks = self.make_blocks(config, self.buffer_blocks)
        if self.sparse is not None:
            self.sparse.close()
            self.sparse = None
        if config.has_schedule:
            from decent_opt.sparse.method import Sparse  # The default method never loads it.

            self.sparse = Sparse(config)
        if self.prepare_sparse is not None and (prepare := self.prepare_sparse()) is not None:
            prepare()

    def resume_with(self, method: ResolvedMethod) -> None:
        """Change to the method of a checkpoint. All ranks must do so between the same two steps."""
        if method.config.has_random_blocks and self.is_sharded:
            raise ConfigError(
                'algorithm must be "blocks" to resume a sharded model from a checkpoint of m/n blocks, which needs one '
                'replica per host, got none. Set it, or set "allreduce" to change the method.'
            )
        self.monitor.report.reason = method.reason
        before = self._options
        running = self.blocks or self.sparse
        if (
            running is None
            or running.config != method.config
            or running.config.has_preset_bits != method.config.has_preset_bits
        ):
            self.configure(method.config)
            self.monitor.report.configure_slices(method.config)
        if self._options != before:
            self.monitor.report.announce_resumed(TITLES[method.name], self._options.partition(":")[2])
            if (notify := self.on_method_change) is not None:
                self.on_method_change = None
                notify()

    def connect(self, network: Network) -> None:
        """Set `network`, and tell the report."""
        self.network = network
        self.monitor.report.connect(network)
        if network.has_processes:  # Threads would count each other's steps.
            observe_optimizers()
            self.steps.follow_optimizers()

    def include_shards(self, network: Network) -> None:
        """Note that the model is sharded across these hosts. They are its workers unless it has replicas too."""
        self.is_sharded = True
        self.monitor.report.is_sharded = True
        if self.network.workers == 1:
            self.connect(network)

    def end_step(self) -> None:
        """Emit a record of the traffic between workers since the last call."""
        self.steps.settle()  # so that the record is not added to a step that this rank has skipped
        self.step += 1
        costs = self.meter.end_step()
        if not (self.has_replicas or self.is_sharded):
            return
        record = costs.record(self.step, self.method, self.network.workers)
        self.monitor.emit(record)
        report = self.monitor.report
        if self.blocks is not None:
            self.blocks.warn_of_traffic(record)
            report.end_exchange(Method("blocks", 32 * self.blocks.tau))
            return
        report.add_wait(costs.control_seconds)
        method = Method("allreduce", self.bits, is_lossless=self.lossless)
        if self.sparse is not None and self.sparse.config.has_sparse_method:
            bits = self._bits / self.sparse.period if self.sparse.period > 1 else self.bits
            method = replace(method, algorithm="sparse", bits=bits, slices=self.sparse.period)
            method = replace(method, weight_share=self.sparse.share, adapts=bool(self.sparse.auto))
        if self.sparse is not None:
            self.sparse.end_exchange(report)
        report.end_exchange(replace(method, has_gradients=costs.has_gradients, has_weights=costs.has_weights))
