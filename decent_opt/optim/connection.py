"""Create the worker of a `Decentralized` optimizer: at construction, after unpickling, and for a resumed method."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

import torch
import torch.distributed as dist

from decent_opt._upgrades import upgrade_wrapper
from decent_opt.communication import Hosts, Transport
from decent_opt.config import DecentConfig
from decent_opt.config.method import SavedMethod, resolve_method, with_local_steps
from decent_opt.errors import ConfigError
from decent_opt.exchange.quantized_mean import QuantizedMean
from decent_opt.local_steps.state.optimizer_state import apart_from_base
from decent_opt.local_steps.state.param_groups import ROUND, STEP
from decent_opt.local_steps.state.saved_method import saved_method
from decent_opt.local_steps.worker import Worker
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.optimizer_events import follow_scalers
from decent_opt.monitoring.process import process
from decent_opt.optim.allreduce import AllReduceWorker
from decent_opt.optim.integration import Integration
from decent_opt.optim.worker import BaseWorker
from decent_opt.optim.wrapper import OptimizerWrapper
from decent_opt.replica.backward_hooks import add_hook, remove_hooks
from decent_opt.replica.initial_sync import parameters_of
from decent_opt.sparsification.allreduce import BlockAllReduce


def initial_config(requested: DecentConfig | ConfigError, optimizer: Any) -> DecentConfig | ConfigError:
    """Return the options with which optimizers start. If they have loaded a state of local steps, they keep those."""
    if isinstance(requested, ConfigError) or requested.has_rounds:
        return requested
    try:
        saved = next(filter(None, map(saved_method, optimizer.param_groups)), None)
        return resolve_method(requested, saved).config
    except ConfigError as error:
        return error


class ConnectedOptimizer(OptimizerWrapper):
    """The base class of `Decentralized`, which holds its options and its connection to the other workers."""

    monitor: Monitor
    _requested: DecentConfig | ConfigError  # the user's options
    _config: DecentConfig | ConfigError  # those of the present method, which may be the default or a checkpoint's
    _model: torch.nn.Module | None
    _buffers: list[torch.Tensor]  # for older pickles, which store the buffers instead of the model
    _at_start: dict[str, int] | None
    _subset: bool
    _integration: Integration
    _rounds: BaseWorker | None
    _steps: int  # with "allreduce", the step counter of a worker that has yet to start
    _saved_blocks: dict[str, Any] | None  # the same for the state of m/n blocks

    def connect(
        self,
        process_group: dist.ProcessGroup | Hosts | None = None,
        model: torch.nn.Module | None = None,
        transport: Transport | None = None,
    ) -> BaseWorker:
        """Connect a copied or unpickled optimizer to the other workers, as its first use does. Collective.

        Raises:
            ConfigError: If both `process_group` and `transport` are given, or if the optimizer was created with one of
                them and neither is given. They cannot be pickled, so they must be passed again.
        """
        if self._subset and process_group is None and transport is None:
            raise ConfigError(
                "This optimizer was constructed with a process_group or a transport. After copying or unpickling it, "
                "call connect(process_group) or connect(transport=...)."
            )
        self._integration = Integration(self._model if model is None else model, process_group, transport)
        return self._start()

    def move_to(self, integration: Integration) -> None:
        """Let a framework's integration take over an optimizer that was constructed for a plain module. Collective."""
        if (worker := self.allreduce_worker) is None:
            integration.hand_over_to_rounds(self.wrappers)
            return
        integration.process_group = self._integration.process_group
        integration.transport = self._integration.transport
        integration.transports = self._integration.transports
        self._integration = integration
        self._steps = worker.steps
        self._saved_blocks = self._blocks_state()
        worker.stop()
        self._start()

    def resume_method(self, saved: SavedMethod) -> None:
        """Continue with the method of a checkpoint, unless the options name another. Collective if it changes.

        Between local steps and averaged gradients, the present method ends, and the integration that set the model up
        starts the saved one. A `Worker` itself changes between the methods with local steps, when it gets their state.

        Raises:
            ConfigError: If the saved replicas differ, and the options ask for a method that keeps them identical.
        """
        if saved.has_rounds and not self._uses_allreduce:
            return
        worker = self.rounds
        requested = self._requested
        assert isinstance(requested, DecentConfig)
        method = resolve_method(requested, saved=saved)
        if not saved.has_rounds and (method.config.has_rounds or worker.elastic is not None):  # Islands need rounds.
            return
        self._config = method.config
        if isinstance(worker, AllReduceWorker) and not saved.has_rounds:
            worker.attachment.resume_with(method)
        else:
            worker.stop()
            self._start()
            self.monitor.report.reason = method.reason

    def _start(self) -> BaseWorker:
        """Start the method of `_config`."""
        process.served_optimizers.add(self)
        remove_hooks(parameters_of(self.mixed))  # An earlier optimizer may have averaged their gradients.
        integration = self._integration
        if isinstance(self._config, DecentConfig) and not self._config.has_rounds:
            worker = integration.start_allreduce(self.mixed, self._config, self.monitor, fresh=self._at_start is None)
            self._rounds = worker
            self._at_start = {}
            self.monitor = worker.attachment.monitor
            if self._steps:
                worker.resume_at(self._steps)
            if self._saved_blocks is not None:
                self._load_blocks_state(self._saved_blocks)
            self._steps = 0
            self._saved_blocks = None
        else:
            integration.prepare_rounds(self.mixed)
            transports = integration.connect(getattr(self._config, "timeout", None))
            self._rounds = Worker(
                self.mixed,
                self._config,
                transports.inter_node,
                self.monitor,
                buffers=self._buffers,
                model=integration.model,
                intra_node=transports.intra_node,
                at_start=self._at_start,
                sharded=transports.sharded,
                connect_mean=QuantizedMean,
            )
            if isinstance(self._requested, DecentConfig) and not self._requested.has_rounds:
                # `_config` has the options of one checkpoint, which must not override those of the next.
                self._rounds.requested = with_local_steps(self._requested)
            self._at_start = self._rounds.non_optimized.at_start
        self._model = integration.model
        self._share_worker()
        if not self._uses_allreduce:
            integration.hand_over_to_rounds(self.wrappers)
        return self._rounds

    def _share_worker(self) -> None:
        """Pass the worker and its options on to the other optimizers of the model, if there are any."""

    @property
    def wrappers(self) -> list[Any]:
        """The optimizers that share this one's worker, in the order of their steps."""
        return [self]

    @property
    def _blocks(self) -> BlockAllReduce | None:
        return self._rounds.attachment.state.blocks if isinstance(self._rounds, AllReduceWorker) else None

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
            own["_requested"] = self._requested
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
        self.equal_at = 0  # the last step at which all replicas are known to be identical
        self.monitor = Monitor()
        follow_scalers()  # A copy connects in its first step, which a scaler may already have entered.
        super().__setstate__(state)
        self.state.update(self.__dict__.pop("_bare", {}))
        upgrade_wrapper(vars(self), self.param_groups[0])
        if "_steps" in state:
            for parameter in parameters_of(self.base):
                add_hook(parameter, partial(_connect_in_backward, ref(self)))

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


def _connect_in_backward(reference: ref[ConnectedOptimizer], parameter: torch.Tensor) -> None:
    """Connect a copy at its first gradient, so that this pass too is averaged before the script clips it."""
    if (optimizer := reference()) is not None:
        with suppress(ConfigError):  # The step raises it, and the script may never take one with this copy.
            if (worker := optimizer.allreduce_worker) is not None and worker.exchange is not None:
                worker.exchange.note_gradient(parameter)
