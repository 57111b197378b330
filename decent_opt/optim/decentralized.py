"""The `Decentralized` wrapper, which adds decentralized training to any torch optimizer.

Each worker steps its own optimizer on its own data and synchronizes with the other workers every p steps. In PD-SGDM
(arXiv 2008.10435) it averages its parameters with those of its neighbors; `algorithm` selects the method.

The wrapper behaves as a `torch.optim.Optimizer` for schedulers, GradScaler, checkpoint tools and training frameworks.
Its `state` and `param_groups` are those of the base optimizer.

With `algorithm="allreduce"` or `"blocks"` there are no rounds: every gradient is averaged (`optim/allreduce.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, ClassVar

import torch
import torch.distributed as dist

from decent_opt.communication import Hosts, SurvivorsTransport, Transport
from decent_opt.config import DecentConfig, Source, resolve
from decent_opt.config.method import DEFAULT, SavedMethod
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.optimizer_state import BLOCKS, for_base, restore_own_entries, without_own_entries
from decent_opt.local_steps.state.saved_method import saved_method
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.optim.connection import ConnectedOptimizer, initial_config
from decent_opt.optim.integration import Integration
from decent_opt.replica.initial_sync import check_steps_alone
from decent_opt.replica.optimizer_step import Closure, Scaling


class Decentralized(ConnectedOptimizer):
    """Wrap a torch optimizer so that it takes local steps and runs a communication round every `period` steps.

        optimizer = Decentralized(torch.optim.AdamW(model.parameters()), algorithm="pd", period=8, topology="ring")

    Construction is collective: it compares the configuration across ranks and broadcasts the parameters of rank 0. With
    a single rank, the wrapper behaves exactly like the base optimizer.

    With `algorithm="allreduce"` the wrapper instead averages quantized gradients at the end of each backward
    pass. Replicas then stay bit-identical, and `state_dict` is exactly the base optimizer's. What is said
    about it below also holds for `algorithm="blocks"`, whose `state_dict` adds this rank's error feedback.

    With local steps, Adam's first moment contains some of its worker's own noise, so its norm differs between ranks and
    from DDP's. A worker whose `GradScaler` finds an overflow skips only its own update, but during `warmup_steps` all
    ranks skip it. If separately wrapped optimizers share parameters, only one of them mixes those.

    Args:
        base: Any torch optimizer over this worker's parameters.
        model: The model that holds the parameters. If given, its buffers are synchronized at the start and averaged in
            `consensus_`, and error messages use its parameter names.
        config: The source of options that are not passed as arguments: a JSON or YAML file, a dict or a `DecentConfig`.
            It is merged with the launcher's options and DECENT_OPT_CONFIG; see docs/configuration.md.
        sinks: Callables that receive each `RoundRecord`.
        process_group: The workers that take part; defaults to all ranks. With `Hosts`, the ranks of a host average
            their gradients at every step and so hold identical parameters (see `decentralize`). With `ShardedHosts`,
            they hold one replica in shards (see `integrations.fsdp`).
        transport: A connection to the other workers, for use when torch.distributed does not connect them. It keeps its
            own timeout.
        integration: For `decentralize`, the framework's `Integration`, in place of `model`, `process_group` and
            `transport`.
        default_algorithm: For `decentralize`, the method of a new run whose options name none.
        options: The fields of `DecentConfig`, such as period, topology, warmup_steps, global_every, outer_momentum,
            momentum_sync, algorithm, bits, compressor, order, gamma, bucket_mb, timeout, sync_init and report.

    Raises:
        ConfigError: If an option is invalid or a parameter's dtype cannot be averaged.
        Disagreement: If the ranks are configured differently. It is raised within 10 s of the last rank's arrival.
        PeerLost: From `step`, if a peer does not take part in a round within `timeout` seconds.
    """

    # The method that a subclass names, unless the options name another.
    algorithm: ClassVar[str | None] = None
    # Whether `step` advances the step counter. If a model has several optimizers, only the last does (see multi.py).
    counts_steps: ClassVar[bool] = True
    # Called after the parameters are modified outside a step, for models that keep copies of them.
    after_change: Callable[[], object] = staticmethod(lambda: None)

    def __init__(
        self,
        base: torch.optim.Optimizer,
        *,
        model: torch.nn.Module | None = None,
        config: Source = None,
        sinks: Iterable[Callable[[RoundRecord], object]] = (),
        process_group: dist.ProcessGroup | Hosts | None = None,
        transport: Transport | None = None,
        integration: Integration | None = None,
        default_algorithm: str = "cpd",
        **options: Any,
    ) -> None:
        if isinstance(base, Decentralized) or not isinstance(base, torch.optim.Optimizer):
            raise ConfigError(
                f"base must be a torch optimizer that is not already decentralized, got {type(base).__name__}"
            )
        check_steps_alone(base)
        integration = integration or Integration(model, process_group, transport)
        self.__setstate__(
            {"base": base, "_config": self._resolve(config, options, default_algorithm), "_at_start": None}
        )
        self._config = initial_config(self._requested, self.mixed)
        self._subset = not integration.can_reconnect
        self._integration = integration
        self.monitor = Monitor(sinks)
        if self._uses_allreduce and "algorithm" not in getattr(self._config, "model_fields_set", ()):
            self.monitor.report.reason = DEFAULT  # A `Worker` knows its own reason.
        self._start()

    def _resolve(self, config: Source, options: dict[str, Any], default: str) -> DecentConfig | ConfigError:
        """Merge the options of all sources."""
        merged = resolve(config, options, self.algorithm or default)
        if self.algorithm is None or isinstance(merged, ConfigError) or "algorithm" in merged.model_fields_set:
            return merged
        return resolve(merged, {"algorithm": self.algorithm})

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Whether GradScaler calls `step` even on an overflow, so that a rank that overflowed still communicates."""
        if not self._uses_allreduce:
            return True
        return bool(getattr(self.base, "_step_supports_amp_scaling", False))

    # -- torch.optim.Optimizer interface -------------------------------------------------------------------------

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
        blocks = self._blocks_state() if self.counts_steps else None
        return self.base.state_dict() if blocks is None else {**self.base.state_dict(), BLOCKS: blocks}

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

        After loading the state of a plain optimizer, rounds are counted from 0. A run whose options name no
        method continues with that of the saved state; all ranks must then load at the same time.

        Raises:
            ConfigError: If `algorithm` is "allreduce" and the state was saved by another method.
        """
        if (saved := saved_method(state_dict["param_groups"][0])) is not None:
            self.resume_method(saved)
        elif BLOCKS in state_dict:
            self.resume_method(SavedMethod(state_dict[BLOCKS]["options"]))
        if self.counts_steps and (BLOCKS in state_dict or self.decent_step or state_dict["state"]):
            self._load_blocks_state(state_dict.get(BLOCKS))
        if self._uses_allreduce:
            self.base.load_state_dict(state_dict)
        else:
            if self._rounds is not None:
                state_dict = self.local_worker.before_load(state_dict)
            self.base.load_state_dict(for_base(state_dict))
            restore_own_entries(self.base, state_dict)
        if self._rounds is not None:
            self._rounds.enter_loaded()

    # -- training ------------------------------------------------------------------------------------------------

    def step(self, closure: Closure | None = None) -> Any:
        """Take one local step with the base optimizer, and run a communication round every `period` steps.

        Args:
            closure: A closure, as the base optimizer accepts it. During the warm-up, gradients are averaged after each
                call.

        Returns:
            The result of the base optimizer's step: the closure's loss, or None.
        """
        return self.rounds.run_step(self, Scaling.of(self), closure)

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
        with self.rounds.join(self.wrappers):
            yield

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context manager inside which backward passes do not average their gradients, like DDP's `no_sync`.

        Use it for all but the last pass of a step, so that accumulated gradients are sent once. The step averages those
        of a plain module that are still local. With local steps, only DDP's own `no_sync` has an effect.
        """
        return nullcontext() if (worker := self.allreduce_worker) is None else worker.no_sync()

    def skip_step(self) -> None:
        """Count a step without applying this worker's gradient, as in `if norm > limit: optimizer.skip_step()`.

        All workers must count the same steps. A worker that omits `step` instead misses a round, and the others wait
        for it. During the warm-up, the mean gradient of the other workers is still applied.

        With `algorithm="allreduce"`, all workers skip the update. With DDP or FSDP2, all of them must call
        this. With a plain module, one is enough.
        """
        self.rounds.skip_step(self)

    def clip_grad_norm_(self, parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Clip gradients like `torch.nn.utils.clip_grad_norm_`, and return their norm.

        With local steps, that is the norm of this worker's own gradient. For SGD, `scale_steps` raises `max_norm` to
        match. With `algorithm="allreduce"`, this first averages any gradients that `no_sync` has kept local.
        """
        return self.rounds.clip_grad_norm_(parameters, max_norm, *args, **kwargs)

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
        """Follow a model that was moved or cast, before the base optimizer modifies its parameters outside a step."""
        if self._rounds is not None:
            self._rounds.follow_moves()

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
