"""`AllReduceWorker`: what a `Decentralized` optimizer does with `algorithm="allreduce"` or `"blocks"`.

Gradients are averaged before every step, so replicas stay bit-identical. There are no rounds, and nothing is added to
the optimizer's state or parameter groups. Usually a hook on the model (DDP, FSDP2) averages the gradients during the
backward pass, and this class only counts steps. For a plain module it averages them itself (`gradient_exchange.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_  # bound here because `decent_opt.run` patches it

from decent_opt.algorithms.adam.detect import LearnsFromAverages
from decent_opt.collectives.allreduce.quantized import QuantizedAllReduce, method_fingerprint
from decent_opt.communication import agreement
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.method import ResolvedMethod
from decent_opt.errors import ConfigError, PeerLost
from decent_opt.monitoring import Monitor
from decent_opt.state.ddp_ignored import is_ddp_ignored
from decent_opt.state.initial_sync import (
    COMPARE_EVERY,
    parameters_of,
    replica_fingerprint,
    shared_parameters,
    take_values_of_rank_0,
)
from decent_opt.state.param_groups import STEP
from decent_opt.state.replica import PIPELINE_HINT, describe, wait_for_mixers_of
from decent_opt.state.sharding import ShardedState, Transports, needs_closure
from decent_opt.worker.base import Wrapper, wait_as_long_as
from decent_opt.worker.gradient_exchange import GradientExchange
from decent_opt.worker.local_step import Closure, Scaling, is_state_probe, scaled_step
from decent_opt.worker.peer_loss import ElasticGroup
from decent_opt.worker.replica_sync import ReplicaSync

Join = Callable[[], AbstractContextManager[object]]
_CHECKED_STEP = 2  # by now every other optimizer has stepped once, whether before or after this one


class AllReduceWorker:
    """Steps a base optimizer on averaged gradients; this is `optimizer.rounds` with `algorithm="allreduce"`.

    It implements `BaseWorker`.

    Args:
        optimizer: the base optimizer, or a combined view of several.
        layout: the transports for small collectives, and how a replica is laid out over the ranks of a host.

    Attributes:
        steps: the number of optimizer steps taken.
    """

    # No rank holds a shard of our state, because there is none.
    sharded_state: ShardedState | None = None
    # The set of workers is fixed.
    elastic: ElasticGroup | None = None

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        config: DecentConfig,
        allreduce: QuantizedAllReduce,
        layout: Transports,
        model: nn.Module | None,
    ) -> None:
        self.optimizer = optimizer
        self.config = config
        self.allreduce = allreduce
        self.transport = layout.inter_node
        self.transports = [one for one in (layout.inter_node, layout.intra_node) if one is not None]
        self._sync = ReplicaSync(optimizer, config, layout, model)
        self.copies = self._sync.copies
        self.shards = layout.shards
        self._layout = layout
        self.alone = all(transport.size == 1 for transport in self._sync.replicas)
        self._sync.syncs_buffers = "buffers" in config.model_fields_set and not self.alone
        self.bucket_bytes = bytes_of_buckets(config)
        self.steps = 0
        self._exchange: GradientExchange | None = None  # None with a single rank, or if an integration does it all
        self._model = model
        self._join: Join | None = None
        self._is_in_join = False

    @classmethod
    def connect(
        cls,
        optimizer: torch.optim.Optimizer,
        config: DecentConfig,
        make_allreduce: Callable[[], QuantizedAllReduce],
        layout: Transports,
        model: nn.Module | None,
        fresh: bool,
        process_group: dist.ProcessGroup | None = None,
    ) -> AllReduceWorker:
        """Create a worker that averages the gradients itself. Collective.

        Args:
            make_allreduce: called once the ranks have agreed on the options.
            fresh: whether the run starts here, from rank 0's values. False for a copied or unpickled optimizer.
            process_group: the group whose timeout applies, so that all wait while one rank evaluates or saves.

        Raises:
            ConfigError, Disagreement: an option is invalid, or the ranks differ in options or parameters.
        """
        # The nesting is that of `handshake.agree`, which a rank with another algorithm runs at this point.
        on_host = nullcontext(dict[str, str]()) if layout.intra_node is None else agreement(layout.intra_node)
        with on_host as host_fingerprint, agreement(layout.inter_node, PIPELINE_HINT) as fingerprint:
            host_fingerprint["config"] = repr(config)
            fingerprint.update(_fingerprint(optimizer, config, model, fresh))
        worker = cls(optimizer, config, make_allreduce(), layout, model)
        wait_as_long_as(process_group, worker)
        if worker.alone:
            return worker
        worker.start_averaging()
        if fresh and config.sync_init:
            take_values_of_rank_0(worker._sync.replicas, parameters_of(optimizer), model, worker.bucket_bytes)
        return worker

    def start_averaging(self) -> None:
        """Average the optimizer's gradients before clipping and stepping. This call does not communicate."""
        model = self._model
        self._exchange = GradientExchange(self.allreduce, self._sync.replicas, self.optimizer, model)
        self._sync.is_plain_module = True
        self.allreduce.index([*(() if model is None else model.parameters()), *parameters_of(self.optimizer)])

    def leave_averaging_to_hook(self, parameters: Iterable[Tensor], join: Join | None) -> None:
        """Stop averaging the gradients of these parameters, because a hook on the model now does.

        Args:
            join: returns the model's context manager for uneven inputs, if it has one.
        """
        if self._exchange is not None:
            self._exchange.hooked = set(parameters)
            self._sync.is_plain_module = not self._exchange.hooked
        self._join = join

    @property
    def exchange(self) -> GradientExchange | None:
        """The object that averages gradients in the step; None if they all arrive averaged."""
        return self._exchange if self._exchange is not None and self._exchange.is_needed else None

    def configure(self, method: ResolvedMethod) -> None:
        """Continue with the method of a checkpoint, which also averages gradients."""
        self.config = method.config
        self.allreduce.resume_with(method)

    def close(self) -> None:
        """Release the transports."""
        self.allreduce.close()
        for transport in self.transports:
            transport.close()

    def hand_over_transports(self) -> Transports:
        """Stop working, and return the transports, still open, for another worker."""
        if self._exchange is not None:
            self._exchange.forget()
        if self.allreduce.transport is not self.transport:
            self.allreduce.close()
        return self._layout

    # -- one optimizer step --------------------------------------------------------------------------------------

    def run_step(self, wrapper: Wrapper, scaling: Scaling, closure: Closure | None) -> Any:
        """Step the wrapper's base optimizer, and count the step."""
        if is_state_probe(wrapper.base, closure):
            return wrapper.base.step()
        result = self.step(wrapper.base, scaling, closure)
        if wrapper.counts_steps:
            self.count_step()
        return result

    def step(self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None) -> Any:
        """Step one base optimizer on the averaged gradients, unless they have overflowed or some rank skips."""
        parameters = parameters_of(base)
        exchange = self.exchange
        wait_for_mixers_of(parameters)
        try:
            if closure is not None:
                with suppress(_Skipped):
                    return base.step(self._averaging(closure, base))
                return None
            if exchange is not None:
                exchange.average_scaled_(parameters, scaling)
                if exchange.is_dropped(parameters):
                    return None
            return base.step() if scaling.found_inf is None else scaled_step(base, scaling, parameters)
        finally:
            if exchange is not None:
                exchange.forget(parameters)

    def count_step(self) -> None:
        """End the step, after the last base optimizer has stepped or skipped."""
        self.steps += 1
        if self._exchange is not None:
            self._exchange.end_step()
        if self._sync.is_plain_module:  # Its exchange ends only now, after the base optimizer's step.
            self.allreduce.state.steps.end_step()
        if self.steps == _CHECKED_STEP and self._sync.is_plain_module and not self._is_in_join:
            self._sync.warn_about_other_parameters()
        is_compared = self.steps % COMPARE_EVERY == 0 and not self._is_in_join
        if is_compared and self._sync.average_diverged_parameters(self.steps):
            self._drop_residuals()

    def _averaging(self, closure: Closure, base: torch.optim.Optimizer) -> Closure:
        """Return a closure that calls the given one and then averages what the base optimizer will read."""
        parameters = parameters_of(base)

        def averaging_closure() -> Any:
            if self.exchange is not None:
                self.exchange.forget(parameters)
            loss = closure()
            if self.exchange is not None:
                self.exchange.average_scaled_(parameters, Scaling(None, None))
                if self.exchange.is_dropped(parameters):
                    raise _Skipped
            if self.alone or not needs_closure(base):
                return loss
            # The loss determines how often LBFGS calls the closure, so it must be equal on all ranks.
            mean = torch.as_tensor(loss).detach().clone().reshape(1)
            for transport in reversed(self._sync.replicas):
                transport.average_([mean])
            return mean[0]

        return averaging_closure

    def skip_step(self, wrapper: Wrapper) -> None:
        """Skip this step's update of one base optimizer on all ranks.

        Raises:
            PeerLost: the gradients were averaged already, and the other ranks do not skip.
        """
        parameters = parameters_of(wrapper.base)
        exchange = self.exchange
        if exchange is None or not exchange.is_dropped(parameters):
            if exchange is not None and (own := exchange.own(parameters)):
                exchange.average_(own, skip=True)
            elif not self._is_in_join:  # a rank that has run out of batches would not answer
                self._check_that_all_skip()
        if exchange is not None:
            exchange.forget(parameters)
        wrapper.zero_grad()
        if wrapper.counts_steps:
            self.count_step()

    def _check_that_all_skip(self) -> None:
        """Wait for the other ranks. If they applied the mean gradient instead, the replicas would stay different."""
        try:
            for transport in self._sync.replicas:
                transport.gather(None)
        except PeerLost as error:
            raise PeerLost(
                f'skip_step() must be called on all ranks with algorithm="{self.config.algorithm}". Decide by a value '
                f"that all ranks share, such as the gradient norm. {error}",
                rank=error.rank,
                round=error.round,
            ) from error

    def clip_grad_norm_(self, parameters: Tensor | Iterable[Tensor], *args: Any, **kwargs: Any) -> Tensor:
        """Clip the averaged gradients with torch's function."""
        listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        if self.exchange is not None:
            self.exchange.average_for_clipping_(listed if self.shards is None else self._shards_of(listed))
        return clip_grad_norm_(listed, *args, **kwargs)

    def _shards_of(self, parameters: list[Tensor]) -> list[Tensor]:
        """Return the local shards that stand for these DTensors in the optimizer."""
        local = shared_parameters(parameters_of(self.optimizer), self._model).values()
        shard_of = {getattr(shard, "whole", shard): shard for shard in local}
        return [shard_of.get(parameter, parameter) for parameter in parameters]

    # -- uneven inputs -------------------------------------------------------------------------------------------

    @contextmanager
    def join(self, wrappers: Sequence[Wrapper]) -> Iterator[None]:
        """After the block, contribute zero gradients until all ranks are done, and then catch up with the last one.

        Raises:
            ConfigError: the model or an optimizer does not support uneven inputs.
        """
        if self.alone:
            yield
            return
        bases = [wrapper.base for wrapper in wrappers]
        hook_can_join = self._join is not None and self.exchange is None
        if any(map(needs_closure, bases)) or not (self._sync.is_plain_module or hook_can_join):
            raise ConfigError(
                f'All ranks must have the same number of batches with algorithm="{self.config.algorithm}" and a '
                "sharded model, hosts=, LBFGS or parameters that DDP does not reduce, got join(). Pad or truncate the "
                "data, as DistributedSampler does."
            )
        self._is_in_join = True
        try:
            with nullcontext() if self._join is None else self._join():
                yield
        finally:
            self._is_in_join = False
        if self.exchange is not None:
            self.exchange.shadow_until_all_are_done()
        for transport in reversed(self._sync.replicas):
            self.steps = self._sync.catch_up(bases, transport, self.steps)
        self._drop_residuals()

    def _drop_residuals(self) -> None:
        """Keep replicas that have just been made equal from moving apart again under `sparse`."""
        if self.allreduce.state.sparse is not None:
            self.allreduce.state.sparse.weights.drop()

    # -- consensus; see `ReplicaSync` ----------------------------------------------------------------------------

    def consensus_(self) -> None:
        self._sync.consensus_()

    def averaged(self) -> AbstractContextManager[None]:
        return self._sync.averaged()

    def consensus_distance(self) -> float:
        return self._sync.consensus_distance()

    # -- changes of the optimizer --------------------------------------------------------------------------------

    def admit(self, group: dict[str, Any]) -> None:
        """Take in a parameter group that every rank has just added. Collective."""
        if self._exchange is None:
            return
        self.allreduce.index(group["params"])
        new = {f"{i} of the new group": p for i, p in enumerate(group["params"]) if not is_ddp_ignored(p)}
        for transport in self._sync.replicas:
            with agreement(transport) as fingerprint:
                fingerprint.update(describe(new))
        if self.config.sync_init:
            self._sync.broadcast_(new)

    @staticmethod
    def check_loadable(state_dict: dict[str, Any]) -> None:
        """Raise `ConfigError` for the state of a method with rounds, whose replicas would never converge here."""
        if any(STEP in group for group in state_dict["param_groups"]):
            raise ConfigError(
                'The optimizer state must come from a plain optimizer or from algorithm="allreduce", got that of a '
                "method whose replicas differ. Resume with the options of the saved run. To switch methods afterward, "
                "call consensus_() and load rank 0's plain_state_dict() on all ranks."
            )

    def enter_loaded(self) -> None:
        """Continue counting from the base optimizer's own step counter, if it has one, as Adam does."""
        counts = [entries["step"] for entries in self.optimizer.state.values() if "step" in entries]
        scalars = [count for count in counts if isinstance(count, (int, float)) or getattr(count, "ndim", None) == 0]
        self.resume_at(max(map(int, scalars), default=0))

    def resume_at(self, steps: int) -> None:
        """Continue counting steps, also in the monitor's records, from this number."""
        self.steps = steps
        self.allreduce.step = steps

    def flush_state(self) -> None:
        """Do nothing, because nothing is in flight between steps."""

    def finish_round(self) -> None:
        """Do nothing, because nothing is in flight between steps."""

    def wait_until_read(self) -> None:
        """Do nothing, because no other thread reads the parameters."""


def connect_allreduce(
    config: DecentConfig,
    layout: Transports,
    monitor: Monitor,
    process_group: dist.ProcessGroup | None,
    finds_hosts: bool,
) -> QuantizedAllReduce:
    """Create an all-reduce over the transports, or with `finds_hosts` over the hosts of the process group."""
    transports = layout.inter_node, layout.intra_node if layout.have_copies else None
    return QuantizedAllReduce.from_config(config, process_group if finds_hosts else transports, monitor)


class _Skipped(Exception):
    """Raised from a closure to leave the base optimizer's step, because another rank skips it."""


def _fingerprint(
    optimizer: torch.optim.Optimizer, config: DecentConfig, model: nn.Module | None, fresh: bool
) -> dict[str, str]:
    """Validate the options, and return everything that must be equal on all ranks."""
    if isinstance(optimizer, LearnsFromAverages):
        raise ConfigError(
            f'algorithm must be "pd" or "cpd" with LocalAdamW, which takes local steps, got "{config.algorithm}". '
            "Use decentralize() with torch.optim.AdamW."
        )
    optimizers = getattr(optimizer, "joined", [optimizer])
    return method_fingerprint(config) | replica_fingerprint(optimizers, config, model, fresh)
