"""The `Decentralized` wrapper, which adds decentralized training to any torch optimizer.

Each worker steps its own optimizer on its own data and synchronizes with the other workers every p steps. In PD-SGDM
(arXiv 2008.10435) it averages its parameters with those of its neighbors; the options select the algorithm.

The wrapper behaves as a `torch.optim.Optimizer` for schedulers, GradScaler, checkpoint tools and training frameworks.
Its `state` and `param_groups` are those of the base optimizer.

With `algorithm="allreduce"` there are no rounds: gradients are averaged at every step (`worker/allreduce.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, ClassVar, cast

import torch
import torch.distributed as dist
from torch.nn.utils import clip_grad_norm_ as torch_clip_grad_norm_  # bound here because `decent_opt.run` patches it

from decent_opt.algorithms.gradient_allreduce.quantized import QuantizedAllReduce
from decent_opt.communication import Hosts, ShardedHosts, SurvivorsTransport, Transport, connect
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.errors import ConfigError
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.monitoring.activity import connected_optimizers
from decent_opt.optim.default_method import DefaultAllReduce, reason_for_allreduce
from decent_opt.state.optimizer_state import apart_from_base, for_base, restore_own_entries, without_own_entries
from decent_opt.state.param_groups import ROUND, STEP
from decent_opt.state.sharding import Transports, needs_closure
from decent_opt.worker.allreduce import AllReduceWorker, connect_allreduce
from decent_opt.worker.clip_grad import clip_grad_norm_
from decent_opt.worker.local_step import Scaling, called, is_state_probe
from decent_opt.worker.worker import Worker

Closure = Callable[[], Any]
# These optimizers share work or parameters across ranks and require identical gradients.
_COMMUNICATING = {"ZeroRedundancyOptimizer", "PostLocalSGDOptimizer", "_DistributedOptimizer"}


class Decentralized(torch.optim.Optimizer):
    """Wrap a torch optimizer so that it takes local steps and runs a communication round every `period` steps.

        optimizer = Decentralized(torch.optim.AdamW(model.parameters()), algorithm="pd", period=8, topology="ring")

    Construction is collective: it compares the configuration across ranks and broadcasts the parameters of rank 0. With
    a single rank, the wrapper behaves exactly like the base optimizer.

    With `algorithm="allreduce"` the wrapper instead averages quantized gradients once per step, in `clip_grad_norm_` or
    else in `step`. Replicas then stay bit-identical, and `state_dict` is exactly the base optimizer's.

    With local steps, Adam's first moment contains some of its worker's own noise, so its norm differs between ranks and
    from DDP's. A worker whose `GradScaler` finds an overflow skips only its own update, but during `warmup_steps` all
    ranks skip it. If separately wrapped optimizers share parameters, only one of them mixes those.

    Args:
        base: Any torch optimizer over this worker's parameters.
        model: The model that holds the parameters. If given, its buffers are synchronized at the start and averaged in
            `consensus_`, and error messages use its parameter names.
        config: The source of options that are not passed as arguments: a JSON or YAML file, a dict or a `DecentConfig`.
            Defaults to the value of the environment variable DECENT_OPT_CONFIG.
        sinks: Callables that receive each `RoundRecord`.
        process_group: The workers that take part; defaults to all ranks. With `Hosts`, the ranks of a host average
            their gradients at every step and so hold identical parameters (see `decentralize`). With `ShardedHosts`,
            they hold one replica in shards (see `integrations.fsdp`).
        transport: A connection to the other workers, for use when torch.distributed does not connect them. It keeps its
            own timeout.
        allreduce: For integrations, a `QuantizedAllReduce` that is already attached to the model, so that gradients
            arrive averaged. It implies `algorithm="allreduce"` and its own `bits`. The wrapper then only steps `base`
            and never inspects its parameters, which may be DTensors. It does not communicate at construction, shares
            `allreduce.monitor`, and closes `allreduce` in `close`. Calling `end_step` is up to the integration.
        choose_method: Whether to use the quantized all-reduce where the options name no method and the 1-bit sync does
            not suit the optimizer (`default_method.py`), as `decentralize` does.
        options: The fields of `DecentConfig`, such as period, topology, warmup_steps, global_every, outer_momentum,
            momentum_sync, algorithm, bits, compressor, order, gamma, bucket_mb, timeout, sync_init and report.

    Raises:
        ConfigError: If an option is invalid or a parameter's dtype cannot be averaged.
        Disagreement: If the ranks are configured differently. It is raised within 10 s of the last rank's arrival.
        PeerLost: From `step`, if a peer does not take part in a round within `timeout` seconds.
    """

    # A subclass's defaults for options that are set neither as arguments nor in `config`.
    config_defaults: ClassVar[dict[str, Any]] = {}
    # Whether `step` advances the step counter. If a model has several optimizers, only the last does (see multi.py).
    counts_steps: ClassVar[bool] = True
    # Called after the parameters are modified outside a step, for models that keep copies of them.
    after_change: Callable[[], object] = staticmethod(lambda: None)

    base: torch.optim.Optimizer
    monitor: Monitor
    _config: DecentConfig | ConfigError
    _model: torch.nn.Module | None
    _buffers: list[torch.Tensor]  # for older pickles, which store the buffers instead of the model
    _at_start: dict[str, int] | None
    _subset: bool
    _rounds: Worker | AllReduceWorker | None
    _chooses_method: bool
    _default: DefaultAllReduce | None
    _steps: int  # with "allreduce", the step counter of a copy that has not connected yet

    def __init__(
        self,
        base: torch.optim.Optimizer,
        *,
        model: torch.nn.Module | None = None,
        config: Source = None,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | Hosts | None = None,
        transport: Transport | None = None,
        allreduce: QuantizedAllReduce | None = None,
        choose_method: bool = False,
        **options: Any,
    ) -> None:
        if isinstance(base, Decentralized) or not isinstance(base, torch.optim.Optimizer):
            raise ConfigError(
                f"base must be a torch optimizer that is not already decentralized, got {type(base).__name__}"
            )
        if communicating := _COMMUNICATING.intersection(kind.__name__ for kind in type(base).__mro__):
            raise ConfigError(
                f"base must be an optimizer that steps without communication, got {communicating.pop()}, which needs "
                "the same gradients on all ranks. Pass the optimizer that it wraps, and use shard_state to shard its "
                "state inside each host."
            )
        if allreduce is not None:
            options["bits"] = allreduce.bits
        resolved = self._resolve(config, options)
        self.__setstate__({"base": base, "_config": resolved, "_model": model, "_at_start": None})
        self.monitor = Monitor(sinks)
        self._chooses_method = choose_method
        self._subset = process_group is not None or transport is not None or allreduce is not None
        self.connect(process_group, transport=transport, allreduce=allreduce)

    def _resolve(self, config: Source, options: dict[str, Any]) -> DecentConfig | ConfigError:
        """Resolve the configuration from `options`, then `config`, then `config_defaults`."""
        return resolve(config, options, self.config_defaults)

    def connect(
        self,
        process_group: dist.ProcessGroup | Hosts | None = None,
        model: torch.nn.Module | None = None,
        transport: Transport | None = None,
        allreduce: QuantizedAllReduce | None = None,
    ) -> Worker:
        """Connect to the other workers. This is a collective operation.

        It is called by the constructor, and on first use after unpickling.

        Raises:
            ConfigError: If both `process_group` and `transport` are given, or if the optimizer was created with one of
                them and neither is given. They cannot be pickled, so they must be passed again.
        """
        connected_optimizers.add(self)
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
        finds_hosts = transport is None and intra_node is None
        if transport is None:
            transport = connect(process_group, timeout)
        transports = Transports(transport, intra_node, sharded)
        if self._chooses_method:
            self._choose_method(transport.size)
        if isinstance(config := self._config, DecentConfig) and config.algorithm == "allreduce":
            make = partial(connect_allreduce, config, transports, self.monitor, process_group, finds_hosts)
            fresh = self._at_start is None
            self._rounds = AllReduceWorker.connect(self.mixed, config, make, transports, self._model, fresh)
            self._rounds.resume_at(self._steps)
            self._at_start = {}
        else:
            self._start_rounds(transports)
        return self.rounds

    def _choose_method(self, workers: int) -> None:
        """Select the quantized all-reduce if the options name no method and the 1-bit sync does not suit this run."""
        self._chooses_method = False
        if isinstance(self._config, ConfigError):
            return
        optimizers = getattr(self.mixed, "optimizers", [self.mixed])
        if (reason := reason_for_allreduce(optimizers, self._config, workers)) is not None:
            self._default = DefaultAllReduce(self._config, reason, frozenset(self.mixed.param_groups[0]))
            self._config = DecentConfig.load(self._config, algorithm="allreduce")
            self.monitor.report.reason = reason
            self.monitor.report.is_tunable = False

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
        if isinstance(worker := self._rounds, AllReduceWorker):
            self._start_rounds(worker.hand_over_transports())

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
    def mixed(self) -> torch.optim.Optimizer:
        """The optimizer whose parameters are mixed in the communication rounds."""
        return self.base

    @property
    def rounds(self) -> Worker:
        """The `Worker` that handles everything except the base optimizer's step. Connects first if necessary.

        With `algorithm="allreduce"` it is an `AllReduceWorker`, which lacks the attributes that concern rounds.
        """
        return self.connect() if self._rounds is None else cast(Worker, self._rounds)

    @property
    def allreduce_worker(self) -> AllReduceWorker | None:
        """`rounds` with `algorithm="allreduce"`, and None with any other algorithm."""
        return cast(AllReduceWorker, self.rounds) if self._uses_allreduce else None

    @property
    def _uses_allreduce(self) -> bool:
        return isinstance(self._config, DecentConfig) and self._config.algorithm == "allreduce"

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Whether GradScaler calls `step` even on an overflow, so that a rank that overflowed still communicates."""
        if (worker := self.allreduce_worker) is None or worker.exchange is not None:
            return True
        return bool(getattr(self.base, "_step_supports_amp_scaling", False))

    # -- torch.optim.Optimizer interface -------------------------------------------------------------------------

    @property
    def state(self) -> Any:
        """The base optimizer's state, including this library's entries, whose keys start with "decent_"."""
        return self.base.state

    @state.setter
    def state(self, value: Any) -> None:
        self.base.state = value

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The base optimizer's parameter groups, which also hold this library's hyperparameters and counters."""
        return self.base.param_groups

    @param_groups.setter
    def param_groups(self, value: list[dict[str, Any]]) -> None:
        self.base.param_groups = value

    @property
    def defaults(self) -> dict[str, Any]:
        """The base optimizer's default hyperparameters."""
        return self.base.defaults

    @defaults.setter
    def defaults(self, value: dict[str, Any]) -> None:
        self.base.defaults = value

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients of all parameters."""
        self.base.zero_grad(set_to_none)

    def __getstate__(self) -> dict[str, Any]:
        # The transport and process group are specific to a process, so a copy reconnects. Monitoring records are not
        # copied. The model is included so that, when both are copied together, the new optimizer uses the new model.
        if self._rounds is not None:
            self._rounds.flush_state()
        base, bare = apart_from_base(self.base)
        own = {name: self.__dict__[name] for name in ("_config", "_model", "_buffers", "_at_start", "_subset")}
        if self._uses_allreduce:
            own["_steps"] = self.decent_step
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
        self._chooses_method = False
        self._default = None
        self.equal_at = 0  # the last step at which all replicas are known to be identical
        self.monitor = Monitor()
        super().__setstate__(state)
        self.state.update(self.__dict__.pop("_bare", {}))

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group and broadcast its parameters from rank 0.

        Every rank must call this at the same step.
        """
        self.base.add_param_group(param_group)
        self.rounds.admit(self.param_groups[-1])

    def state_dict(self) -> dict[str, Any]:
        """Return the base optimizer's state dict, including this library's entries and counters.

        The result describes this rank only, and the call is not collective. If a round is in flight, this waits for it
        and stores its pending correction.
        """
        if self._rounds is not None:
            self._rounds.flush_state()
        return self.base.state_dict()

    def plain_state_dict(self) -> dict[str, Any]:
        """Return a state dict without this library's entries, for resuming with the base optimizer under plain DDP.

        Call `consensus_()` first, so that all ranks resume from the same parameters.

        Raises:
            ConfigError: If this rank holds only a shard of the state.
        """
        if self._rounds is not None and self._rounds.sharded_state is not None:
            raise ConfigError(
                "shard_state must be False for plain_state_dict(), got True. Resume from a checkpoint without "
                "shard_state first."
            )
        return without_own_entries(self.state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state dict of this optimizer or of a plain base optimizer.

        After loading the state of a plain optimizer, rounds are counted from 0. A run that defaulted to the quantized
        all-reduce continues with the method of the saved state; all ranks must then load at the same time.

        Raises:
            ConfigError: If `algorithm` is "allreduce" and the state was saved by another method.
        """
        if any(STEP in group for group in state_dict["param_groups"]):
            self.fall_back_to_rounds()
        if self._uses_allreduce:
            AllReduceWorker.check_loadable(state_dict)
            self.base.load_state_dict(state_dict)
        else:
            if self._rounds is not None:
                state_dict = self.rounds.before_load(state_dict)
            self.base.load_state_dict(for_base(state_dict))
            restore_own_entries(self.base, state_dict)
        if self._rounds is not None:
            self._rounds.enter_loaded()

    # The base optimizer runs these hooks, but they receive the wrapper, on which the user registered them.
    def register_state_dict_pre_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_state_dict_pre_hook(lambda _: hook(self), prepend)

    def register_state_dict_post_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_state_dict_post_hook(lambda _, saved: hook(self, saved), prepend)

    def register_load_state_dict_pre_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_load_state_dict_pre_hook(lambda _, saved: hook(self, saved), prepend)

    def register_load_state_dict_post_hook(self, hook: Callable[..., Any], prepend: bool = False) -> Any:
        return self.base.register_load_state_dict_post_hook(lambda _: hook(self), prepend)

    # -- training ------------------------------------------------------------------------------------------------

    def step(self, closure: Closure | None = None) -> Any:
        """Take one local step with the base optimizer, and run a communication round every `period` steps.

        Args:
            closure: A closure, as the base optimizer accepts it. During the warm-up, gradients are averaged after each
                call.

        Returns:
            The result of the base optimizer's step: the closure's loss, or None.
        """
        if self._default is not None and self._default.is_overridden(self.mixed.param_groups[0]):
            self.fall_back_to_rounds()
        rounds = self.rounds
        probe = is_state_probe(self.base, closure)
        if (worker := self.allreduce_worker) is not None:
            if probe:
                return self.base.step()
            result = worker.step(self.base, Scaling.of(self), closure)
            if self.counts_steps:
                worker.count_step()
            return result
        rounds.before_step()
        sharded = rounds.sharded_state
        if sharded is not None and closure is not None:
            closure = called(closure)  # evaluate it now, because it computes the gradients of all parameters
        with rounds.hide_own_state(), nullcontext() if sharded is None else sharded.own_gradients():
            result = self.base.step(closure) if probe else rounds.local_step(self.base, Scaling.of(self), closure)
        if self.counts_steps and not probe:
            rounds.after_step()
        return result

    @contextmanager
    def join(self) -> Iterator[None]:
        """Return a context manager for training with uneven inputs. This is a collective operation.

        Use it as `with optimizer.join(): for batch in data: ...`. A worker that has run out of batches keeps mixing its
        parameters with the others, and applies their mean gradient during the warm-up, until all workers have run out.
        All workers leave the block at the same step. A worker may also have no data at all.

        Before each exchange, the workers send one extra number that says whether they still have data.

        With `algorithm="allreduce"`, such a worker contributes zero gradients, as under DDP's `join`. At the end it
        takes the parameters and optimizer state of the last worker. Its learning rate scheduler does not advance.
        """
        with self._join([self]):
            yield

    def _join(self, wrappers: Sequence[Decentralized]) -> AbstractContextManager[None]:
        """Return the context manager for uneven inputs of all optimizers that share this one's worker."""
        if (worker := self.allreduce_worker) is not None:
            return worker.join([wrapper.base for wrapper in wrappers])

        def skip() -> None:
            for wrapper in wrappers:
                wrapper.skip_step()

        return self.rounds.data.until_all_are_done(skip)

    def skip_step(self) -> None:
        """Count a step without applying this worker's gradient, as in `if norm > limit: optimizer.skip_step()`.

        All workers must count the same steps. A worker that omits `step` instead misses a round, and the others wait
        for it. During the warm-up, the mean gradient of the other workers is still applied.

        With `algorithm="allreduce"`, all workers skip the update. If a hook averages the gradients in the backward
        pass, all of them must call this. Otherwise, as in a run that chose this method by default, one is enough.
        """
        if (worker := self.allreduce_worker) is not None:
            worker.skip(self.base)
            if self.counts_steps:
                worker.count_step()
            return

        def empty_closure() -> torch.Tensor:
            self.zero_grad()
            return torch.zeros((), device=self.rounds.replica.device)

        self.zero_grad()
        self.step(empty_closure if needs_closure(self.base) else None)

    def clip_grad_norm_(self, parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Clip gradients by the norm of the workers' mean gradient, as `torch.nn.utils.clip_grad_norm_` does under DDP.

        With `momentum_pull`, which is enabled by default for AdamW and for SGD with momentum, that norm is estimated
        without communication and returned. Otherwise this calls torch's function, which uses the norm of the local
        gradient. With `algorithm="allreduce"`, it averages the gradients and clips them, and is collective. In a run
        that chose that method by default, an infinite `max_norm` returns the local norm without communication.
        """
        if self._default is not None and max_norm == math.inf:  # a query, which a script may make on one rank only
            return torch_clip_grad_norm_(parameters, max_norm, *args, **kwargs)
        if (worker := self.allreduce_worker) is not None:
            return worker.clip_grad_norm_(parameters, max_norm, *args, **kwargs)
        return clip_grad_norm_(self.rounds, parameters, max_norm, *args, **kwargs)

    def train(self) -> None:
        """Switch the base optimizer to training mode, if it has one, as Schedule-Free optimizers do."""
        if hasattr(self.base, "train"):
            self.before_change()
            self.base.train()

    def eval(self) -> None:
        """Switch the base optimizer to evaluation mode, if it has one, as Schedule-Free optimizers do."""
        if hasattr(self.base, "eval"):
            self.before_change()
            self.base.eval()

    def before_change(self) -> None:
        """Prepare for the base optimizer to modify the parameters outside a step."""
        if self._rounds is not None:
            self._rounds.wait_until_read()

    # -- consensus -----------------------------------------------------------------------------------------------

    def consensus_(self) -> None:
        """Replace the parameters and floating-point buffers on every rank by their average over all workers.

        This is a collective operation that computes x_k <- (1/n) sum_j x_j.
        """
        self.rounds.consensus_()
        self.equal_at = self.decent_step
        self.after_change()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Return a context manager that temporarily replaces the parameters by the workers' average.

        Use it for evaluation. Each worker's own parameters are restored on exit. This is a collective operation.
        """
        previous_equal_at = self.equal_at
        try:
            with self.rounds.averaged():
                self.equal_at = self.decent_step
                self.after_change()
                yield
        finally:
            self.equal_at = previous_equal_at
            self.after_change()

    def consensus_distance(self) -> float:
        """Return the workers' root-mean-square distance from their average, sqrt((1/n) sum_k ||x_k - xbar||^2).

        This is a collective operation that costs one all-reduce of the model.
        """
        return self.rounds.consensus_distance()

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

    @property
    def place_among_survivors(self) -> tuple[int, int] | None:
        """This worker's (rank, size) among the survivors if training continued after a peer loss, otherwise None."""
        transport = None if self._rounds is None else self._rounds.transport
        return (transport.rank, transport.size) if isinstance(transport, SurvivorsTransport) else None

    def close(self) -> None:
        """Finish any round in flight, print the run's summary, and release the process group.

        This is an optional collective operation, to be called after the last step.
        """
        if self._rounds is not None:
            self._rounds.close()
