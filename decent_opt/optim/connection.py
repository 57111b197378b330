"""Create the worker of a `Decentralized` optimizer: at construction, after unpickling, and for a resumed method."""

from __future__ import annotations

import logging
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from decent_opt.collectives.allreduce.blocks import BlockAllReduce
from decent_opt.collectives.allreduce.quantized import QuantizedAllReduce
from decent_opt.communication import Hosts, ShardedHosts, Transport, connect
from decent_opt.config import DecentConfig
from decent_opt.config.method import SavedMethod, resolve_method
from decent_opt.errors import ConfigError
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.optimizer_events import follow_scalers
from decent_opt.monitoring.process import process
from decent_opt.optim.default_method import DefaultAllReduce, reason_for_allreduce
from decent_opt.optim.wrapper import OptimizerWrapper
from decent_opt.state.optimizer_state import apart_from_base
from decent_opt.state.param_groups import ROUND, STEP
from decent_opt.state.sharding import Transports
from decent_opt.worker.allreduce import AllReduceWorker, connect_allreduce
from decent_opt.worker.base import BaseWorker
from decent_opt.worker.worker import Worker

logger = logging.getLogger(__name__)


class ConnectedOptimizer(OptimizerWrapper):
    """The base class of `Decentralized`, which holds its options and its connection to the other workers."""

    monitor: Monitor
    _config: DecentConfig | ConfigError
    _model: torch.nn.Module | None
    _buffers: list[torch.Tensor]  # for older pickles, which store the buffers instead of the model
    _at_start: dict[str, int] | None
    _subset: bool
    _rounds: BaseWorker | None
    _chooses_method: bool
    _default: DefaultAllReduce | None
    _steps: int  # with "allreduce", the step counter of a copy that has not connected yet
    _saved_blocks: dict[str, Any] | None  # the same for the state of m/n blocks

    def connect(
        self,
        process_group: dist.ProcessGroup | Hosts | None = None,
        model: torch.nn.Module | None = None,
        transport: Transport | None = None,
        allreduce: QuantizedAllReduce | None = None,
    ) -> BaseWorker:
        """Connect to the other workers. This is a collective operation.

        It is called by the constructor, and on first use after unpickling.

        Raises:
            ConfigError: If both `process_group` and `transport` are given, or if the optimizer was created with one of
                them and neither is given. They cannot be pickled, so they must be passed again.
        """
        process.served_optimizers.add(self)
        if model is not None:
            self._model = model
        if allreduce is not None:
            self._adopt(allreduce)
            return self.rounds
        if process_group is not None and transport is not None:
            raise ConfigError(
                "Only one of transport and process_group may be given, got both. A transport already defines its "
                "workers."
            )
        if self._subset and process_group is None and transport is None:
            raise ConfigError(
                "This optimizer was constructed with a process_group or a transport. After copying or unpickling it, "
                "call connect(process_group) or connect(transport=...)."
            )
        timeout = getattr(self._config, "timeout", None)
        intra_node = None
        sharded = isinstance(process_group, ShardedHosts)
        if isinstance(process_group, Hosts):
            intra_node = connect(process_group.intra_node, timeout)
            process_group = process_group.inter_node
        self._process_group = process_group
        self._finds_hosts = transport is None and intra_node is None
        if transport is None:
            transport = connect(process_group, timeout)
        transports = Transports(transport, intra_node, sharded)
        if self._chooses_method:
            self._choose_method(transport.size)
        if isinstance(self._config, DecentConfig) and not self._config.has_rounds:
            self._start_allreduce(self._config, transports)
        else:
            self._start_rounds(transports)
        return self.rounds

    def _choose_method(self, workers: int) -> None:
        """Select the quantized all-reduce if the options name no method and the 1-bit sync does not suit this run."""
        self._chooses_method = False
        if isinstance(self._config, ConfigError):
            return
        optimizers = getattr(self.mixed, "joined", [self.mixed])
        if (reason := reason_for_allreduce(optimizers, self._config, workers)) is not None:
            self._default = DefaultAllReduce(self._config, reason, frozenset(self.mixed.param_groups[0]))
            self._config = DecentConfig.load(self._config, algorithm="allreduce")
            self.monitor.report.reason = reason
            self.monitor.report.is_tunable = False

    def _start_allreduce(self, config: DecentConfig, transports: Transports) -> None:
        group = self._process_group
        make = partial(connect_allreduce, config, transports, self.monitor, group, self._finds_hosts)
        fresh = self._at_start is None
        self._rounds = AllReduceWorker.connect(self.mixed, config, make, transports, self._model, fresh, group)
        self._rounds.resume_at(self._steps)
        self._at_start = {}
        if self._saved_blocks is not None:
            self._load_blocks_state(self._saved_blocks)
            self._saved_blocks = None

    def _start_rounds(self, transports: Transports) -> None:
        self._rounds = Worker(
            self.mixed,
            self._config,
            transports.inter_node,
            self.monitor,
            buffers=self._buffers,
            model=self._model,
            intra_node=transports.intra_node,
            at_start=self._at_start,
            sharded=transports.sharded,
        )
        self._at_start = self._rounds.non_optimized.at_start

    def _adopt(self, allreduce: QuantizedAllReduce) -> None:
        """Step on the gradients that an integration averages with this all-reduce."""
        if isinstance(self._config, ConfigError):
            raise self._config
        allreduce.monitor.sinks += self.monitor.sinks
        self.monitor = allreduce.monitor
        transports = Transports(allreduce.transport, allreduce.intra_node)
        self._rounds = AllReduceWorker(self.mixed, self._config, allreduce, transports, self._model)
        self._rounds.steps = self._steps

    @property
    def defaulted_to_allreduce(self) -> bool:
        """Whether this run uses the quantized all-reduce although its options do not ask for it."""
        return self._default is not None

    def fall_back_to_rounds(self) -> None:
        """Replace an all-reduce that was chosen by default with the method of earlier releases. Collective.

        It is called for a saved run of that method, and when the script sets an option of rounds in `param_groups`.
        """
        if self._default is None:
            return
        self._config = self._default.requested
        self._default = None
        self.monitor.report.reason = None
        if self._rounds is not None:
            self._start_rounds(self._rounds.hand_over_transports())

    def resume_method(self, saved: SavedMethod) -> None:
        """Continue with a checkpoint's method of averaging gradients, unless the options select another. Collective."""
        worker = self.rounds
        requested = self._config if self._default is None else self._default.requested
        assert isinstance(requested, DecentConfig)
        method = resolve_method(requested, saved=saved)
        if method.config.has_rounds or worker.elastic is not None:  # Islands need rounds.
            return
        self._config = method.config
        is_changed = not saved.matches(worker.config)
        if isinstance(worker, AllReduceWorker):
            worker.configure(method)
        else:
            self._start_allreduce(method.config, worker.hand_over_transports())
            self._default = DefaultAllReduce(requested, method.reason, frozenset(self.mixed.param_groups[0]))
            self.monitor.report.reason = method.reason
        if is_changed and self._default is not None and worker.transport.rank == 0 and not worker.alone:
            logger.warning(
                "This run continues with the checkpoint's method, but averages gradients in the optimizer's step. If "
                'the saved run used DDP or FSDP2, pass algorithm="%s": otherwise the resume may not be bit-exact, and '
                "only optimizer.clip_grad_norm_ clips the mean gradient.",
                method.name,
            )

    @property
    def _blocks(self) -> BlockAllReduce | None:
        return self._rounds.allreduce.blocks if isinstance(self._rounds, AllReduceWorker) else None

    def _blocks_state(self) -> dict[str, Any] | None:
        return self._saved_blocks if self._blocks is None else self._blocks.state_dict()

    def _load_blocks_state(self, state: dict[str, Any] | None) -> None:
        if self._blocks is not None:
            self._blocks.load_state_dict(state)

    @property
    def mixed(self) -> torch.optim.Optimizer:
        """The optimizer whose parameters are mixed in the communication rounds."""
        return self.base

    @property
    def rounds(self) -> BaseWorker:
        """The worker that handles everything except the base optimizer's step. Connects first if necessary."""
        return self.connect() if self._rounds is None else self._rounds

    @property
    def local_worker(self) -> Worker:
        """`rounds`, for callers that need a method with local steps."""
        worker = self.rounds
        if not isinstance(worker, Worker):
            raise ConfigError(f'algorithm must be "onebit", "pd" or "cpd" here, got "{worker.config.algorithm}".')
        return worker

    @property
    def allreduce_worker(self) -> AllReduceWorker | None:
        """`rounds` with `algorithm="allreduce"` or `"blocks"`, and None with any other algorithm."""
        return self.rounds if self._uses_allreduce and isinstance(self.rounds, AllReduceWorker) else None

    @property
    def _uses_allreduce(self) -> bool:
        return isinstance(self._config, DecentConfig) and not self._config.has_rounds

    def __getstate__(self) -> dict[str, Any]:
        # The transport and process group are specific to a process, so a copy reconnects. Monitoring records are not
        # copied. The model is included so that, when both are copied together, the new optimizer uses the new model.
        if self._rounds is not None:
            self._rounds.flush_state()
        base, bare = apart_from_base(self.base)
        own = {name: self.__dict__[name] for name in ("_config", "_model", "_buffers", "_at_start", "_subset")}
        if self._uses_allreduce:
            own["_steps"] = self.decent_step
            own["_saved_blocks"] = self._blocks_state()
            own["_default"] = self._default
        return {"base": base, "_bare": bare, **own}

    def __setstate__(self, state: dict[str, Any]) -> None:
        # The constructor calls this instead of Optimizer.__init__, which would create separate parameter groups and
        # state. Optimizer.__setstate__ sets up everything else (hooks, profiling) and leaves those two alone.
        self._rounds = None
        self._model = None
        self._buffers = []
        self._at_start = {}
        self._subset = False
        self._steps = 0
        self._saved_blocks = None
        self._chooses_method = False
        self._default = None
        self.equal_at = 0  # the last step at which all replicas are known to be identical
        self.monitor = Monitor()
        follow_scalers()  # A copy connects in its first step, which a scaler may already have entered.
        super().__setstate__(state)
        self.state.update(self.__dict__.pop("_bare", {}))

    @property
    def decent_step(self) -> int:
        """The number of completed optimizer steps.

        With `algorithm="allreduce"` it is not part of `state_dict`. `decent_opt.checkpoint` restores it, and
        `load_state_dict` takes the base optimizer's own counter, or 0 if it has none.
        """
        if self._uses_allreduce:
            return self._rounds.steps if isinstance(self._rounds, AllReduceWorker) else self._steps
        return int(self.param_groups[0][STEP])

    @property
    def decent_round(self) -> int:
        """The number of completed communication rounds. With `algorithm="allreduce"`, every step counts as one."""
        return self.decent_step if self._uses_allreduce else int(self.param_groups[0][ROUND])
