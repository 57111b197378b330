"""The lifecycle of one model's compressed collectives, which is the same for every engine.

    attach       connects the model's ranks, and lets the engine's adapter replace the collectives
    each step    the adapter marks backward passes and exchanges, asks whether to hold gradients, and ends the step
    resume_with  changes to the method of a checkpoint, and `resume_at` to its step
    pause        completes held gradients, and runs the framework's own collectives until `resume`
    retire       does the same for good, frees the memory, and stops counting steps
    close        also restores everything that the adapter has replaced

An adapter keeps what differs between engines: the layout of their buffers, the places where scripts can access
gradients, and how held parts are added to them. `tests/integrations/toy_adapter.py` shows how to write one.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Protocol
from weakref import WeakMethod, ref

import torch
import torch.distributed as dist
from torch import nn

from decent_opt._compile import untraced
from decent_opt._debug import debug
from decent_opt._private_api import ALLREDUCE
from decent_opt.communication import DistributedTransport, Transport, time_limit, votes
from decent_opt.communication.bandwidth_test import synchronize
from decent_opt.communication.link_probe import Link
from decent_opt.communication.loopback import LoopbackTransport
from decent_opt.communication.transport import DEFAULT_TIMEOUT
from decent_opt.config import DecentConfig
from decent_opt.config.method import ResolvedMethod
from decent_opt.errors import Unsupported
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.layout import Layout, connect_replicas, distinct_groups
from decent_opt.exchange.loaded import drop_loaded_shards
from decent_opt.exchange.replacements import Replacements
from decent_opt.exchange.sharded import ShardedCollectives
from decent_opt.exchange.state import ExchangeState
from decent_opt.monitoring import Monitor, announcements
from decent_opt.monitoring.engine_info import EngineInfo
from decent_opt.monitoring.optimizer_steps import trains
from decent_opt.monitoring.process import process
from decent_opt.monitoring.sharding_advice import AccumulationAdvice
from decent_opt.replica.comparison import ReplicaComparison

if TYPE_CHECKING:
    from decent_opt.sparse.method import Sparse


_ATTRIBUTE = "_decent_attachment"  # of each module in the layout, so that the attachment lives as long as the model
Connect = Callable[[DecentConfig, Monitor | None], QuantizedAllReduce]


class ExchangeObserver(Protocol):
    """Follows the events that all ranks of a model share, and may pause or resume it at them."""

    def begin_reduction(self, attachment: Attachment) -> None: ...

    def end_exchange(self, attachment: Attachment) -> None: ...


class EngineAdapter(ABC):
    """Connects one model of one engine to its attachment.

    Attributes:
        exchanges_once_per_step: Whether the engine manages accumulation, so that each exchange is an optimizer step.
        checks_tensor_parallel_peers: Whether the adapter makes sure that they quantize alike.
        defers_gradients: Whether its units share their transfers once the strict steps have passed.
        has_plain_collectives: Whether the engine's own collectives reach all ranks, so that the launcher may pause it.
    """

    info: EngineInfo
    exchanges_once_per_step = False
    checks_tensor_parallel_peers = False
    defers_gradients = False
    has_plain_collectives = True

    @abstractmethod
    def layout(self) -> Layout:
        """Describe the model. This does not communicate."""

    @abstractmethod
    def install(self, attachment: Attachment) -> None:
        """Replace the engine's collectives through `attachment.replacements`, which pausing suspends."""

    @abstractmethod
    def follow_exchanges(self, attachment: Attachment) -> None:
        """After `install`, make the engine call `begin_exchange` and `end_exchange` through `attachment.step_hooks`.

        An exchange is a reduction of gradients in which all of the model's ranks take part, compressed or not.
        """

    def complete_gradients(self) -> None:
        """Add all held parts to the engine's gradients. It is collective, and needed only by adapters that hold."""
        raise NotImplementedError

    def flush(self) -> None:
        """Send all that is held before a pause, including the parts of sums that the engine hides from the script."""
        self.complete_gradients()

    def prepare_sparse(self, sparse: Sparse, hooks: Replacements) -> None:
        """Tell `sparse` which tensors the optimizer updates, unless they are the keys of the exchanged gradients."""
        return

    def replicated_parameters(self) -> dict[str, torch.Tensor]:
        """Return the parameters or shards to compare with the other replicas' as an exchange ends, by name."""
        return {}

    # The launcher's measurements need the remaining methods. Their defaults suit most engines.

    def peer_groups(self) -> list[dist.ProcessGroup]:
        """Return process groups that, one after the other, reach all of the model's ranks that the engine knows."""
        return self.layout().groups

    def max_over_peers(self, values: list[float]) -> list[float]:
        """Return the elementwise maximum over those ranks. Collective."""
        tensor = torch.tensor(values, dtype=torch.float64, device=self.layout().device)
        for group in self.peer_groups():
            dist.all_reduce(tensor, dist.ReduceOp.MAX, group)
        return tensor.tolist()

    def why_cannot_pause(self, other_models: int) -> str | None:
        """Return a clause that says why the ranks cannot pause together, if they cannot."""
        return None


class ModuleAdapter(EngineAdapter):
    """The adapter of a model without an engine, for which `optim/gradient_exchange.py` reports the exchanges."""

    has_plain_collectives = False

    def __init__(self, ranks: int, device: torch.device, info: EngineInfo) -> None:
        self.info = info
        self._layout = Layout([], ranks, device)  # No module, because each of its optimizers may have an attachment.

    def layout(self) -> Layout:
        return self._layout

    def install(self, attachment: Attachment) -> None:
        """There are no collectives to replace."""

    def follow_exchanges(self, attachment: Attachment) -> None:
        """The optimizer does."""


def attach(
    adapter: EngineAdapter,
    config: DecentConfig,
    monitor: Monitor | None = None,
    allreduce: QuantizedAllReduce | None = None,
    connect: Connect | None = None,
) -> Attachment:
    """Compress a model's collectives, after closing its earlier attachment. Collective over the model's ranks.

    Args:
        allreduce: Takes the place of a new all-reduce over the layout's replicas. The caller closes it.
        connect: Creates the all-reduce, for replicas that the layout's process group does not describe.

    Raises:
        ConfigError, Disagreement: On every rank, if an option is invalid or differs between ranks.
    """
    layout = adapter.layout()
    for module in layout.modules:
        if (earlier := vars(module).get(_ATTRIBUTE)) is not None:
            earlier.close()
    debug("attach %s to %d ranks on %s with %s", type(adapter).__name__, layout.ranks, layout.device, config.given())
    attachment = Attachment(adapter, layout, config, monitor, allreduce, connect)
    try:
        if process.on_attach is not None and adapter.has_plain_collectives:
            process.on_attach(attachment)
        if attachment.is_active:
            attachment._install()
        else:
            drop_loaded_shards()
    except Unsupported:
        attachment.close()  # The launcher may let the model train without it.
        raise
    for module in layout.modules:
        vars(module)[_ATTRIBUTE] = attachment
    return attachment


def attachment_of(model: nn.Module) -> Attachment | None:
    """Return the attachment of a model, or of the first part of it that has one. It may be paused."""
    return next(filter(None, (vars(module).get(_ATTRIBUTE) for module in model.modules())), None)


class Attachment:
    """Owns one model's collectives, and decides when its gradients are held. Create it with `attach`.

    Attributes:
        state: The current method, the meter and the records, which all of the model's collectives share.
        sharded: The all-gathers and reduce-scatters of the shard groups that span hosts.
        replacements: The adapter's changes to the engine's objects.
        step_hooks: The changes that report exchanges, which pausing does not suspend.
        steps: Counts the optimizer steps, also while the attachment is paused.
        groups: The layout's process groups, with that of the replicas last.
        replica_comparison: Notices that the replicas differ, if there are several.
        accumulation_advice: Advises `micro_batches`. An adapter that needs the option reports its exchanges to it.
    """

    def __init__(
        self,
        adapter: EngineAdapter,
        layout: Layout,
        config: DecentConfig,
        monitor: Monitor | None,
        allreduce: QuantizedAllReduce | None,
        connect: Connect | None = None,
    ) -> None:
        self.adapter = adapter
        self.config = config
        self.ranks = layout.ranks
        self.device = layout.device
        self.shard_groups = layout.shard_groups
        self.replicas = layout.replicas
        self.replacements = Replacements()
        self.groups = layout.groups
        self.step_hooks = Replacements()
        self.observer: ExchangeObserver | None = None
        self.replica_comparison: ReplicaComparison | None = None
        self.is_retired = False
        self.is_closed = False
        self._owns_allreduce = allreduce is None
        if connect is not None:
            allreduce = connect(config, monitor)
        elif allreduce is None and layout.replicas is not None:
            allreduce = connect_replicas(layout.replicas, config, monitor)
        self._allreduce = allreduce
        self.state = _state_without_replicas(config, monitor) if allreduce is None else allreduce.state
        self.steps = self.state.steps
        self.monitor = self.state.monitor
        self.monitor.report.info = adapter.info
        self.sharded = ShardedCollectives(config, self.state, layout.reserved_bytes)
        for process_group in layout.shard_groups:
            self.sharded.over(process_group)
        self.accumulation_advice = AccumulationAdvice(self.monitor.report, config.micro_batches)
        # Weak, because a DDP wrapper that is part of a cycle would keep reducing gradients after the script drops it.
        self._modules = list(map(ref, layout.modules))
        self._is_installed = False
        self._is_in_backward = False
        self._backward_passes = 0  # since gradients were last complete
        self._resumed_step: int | None = None
        self._control: list[DistributedTransport] = []  # which, one after the other, reach the model's ranks

    def __reduce__(self) -> tuple[object, ...]:
        """Leave copies and pickles of the model without an attachment."""
        return type(None), ()

    @property
    def modules(self) -> list[nn.Module]:
        """Those of the layout that still exist."""
        return [module for module in (reference() for reference in self._modules) if module is not None]

    @property
    def allreduce(self) -> QuantizedAllReduce:
        """Averages gradients over the replicas. A model without any gets one only if the public API must return it."""
        if self._allreduce is None:
            self._allreduce = QuantizedAllReduce(LoopbackTransport(), state=self.state)
        return self._allreduce

    @property
    def has_collectives(self) -> bool:
        """Whether the model has any collective to compress."""
        return self.state.has_replicas or bool(self.sharded.active)

    @property
    def is_active(self) -> bool:
        """Whether the attachment is neither paused nor closed."""
        return self.replacements.is_active

    def parameters(self) -> Iterable[nn.Parameter]:
        """Return the parameters of the outermost module."""
        return _parameters_of(self._modules)

    def max_over_ranks(self, values: list[float]) -> list[float]:
        """Return the elementwise maximum over the ranks that share the model's exchanges. Collective."""
        if not self.modules or self.ranks == dist.get_world_size():
            return self.adapter.max_over_peers(values)
        return votes.maximum(self._control, values)

    # -- a step, as the adapter reports it -----------------------------------------------------------------------

    @untraced
    def begin_exchange(self) -> None:
        """Begin an exchange of gradients, unless one is running. The attachment may be paused afterward. Collective."""
        if not (self.steps.is_exchanging or self.is_retired):
            self.steps.begin_exchange()
            self.begin_reduction()

    def begin_reduction(self) -> None:
        """Begin a reduction that need not be an exchange. The first is collective, and may pause the attachment."""
        if self.observer is not None:
            self.observer.begin_reduction(self)

    @untraced
    def end_exchange(self) -> None:
        """End the running exchange, if any. The attachment may be paused or resumed afterward. Collective."""
        if self.steps.is_exchanging:
            self.steps.is_exchanging = False
            if self.adapter.exchanges_once_per_step:
                self.steps.end_step()
            if self.replica_comparison is not None:
                self.replica_comparison.after_exchange()
            if self.observer is not None:
                self.observer.end_exchange(self)

    def begin_backward(self) -> None:
        """Begin a backward pass, unless one is running."""
        if not self._is_in_backward:
            self._is_in_backward = True
            self.sharded.begin_backward()
            self.accumulation_advice.begin_backward(self.steps.completed)

    def end_backward(self) -> None:
        """End a backward pass. Collective."""
        self._is_in_backward = False
        self._backward_passes += 1
        self.sharded.end_pass(is_backward=True)

    def abort_pass(self) -> None:
        """End a pass that has failed, and count micro-batches from zero. This does not communicate."""
        self._is_in_backward = False
        self._backward_passes = 0
        self.sharded.leave_pass()

    @property
    def is_last_micro_batch(self) -> bool:
        """Whether this backward pass ends a step by the option `micro_batches`, for engines that cannot tell."""
        return self._backward_passes + 1 >= (self.config.micro_batches or 1)

    @property
    def has_missed_micro_batches(self) -> bool:
        """Whether the running exchange belongs to a step that began while paused, so that any pass may be its last."""
        if self._resumed_step is not None and self._resumed_step != self.steps.number:
            self._resumed_step = None
        return self._resumed_step is not None

    def should_hold(self, is_last_micro_batch: bool) -> bool:
        """Return whether a reduce-scatter should hold the other hosts' parts of its gradients."""
        return not is_last_micro_batch and self.config.micro_batches != 1

    def complete_gradients(self) -> None:
        """Send whatever is held. Collective if anything is."""
        if self.sharded.is_holding:
            self.adapter.complete_gradients()

    def on_gradient_access(self) -> None:
        """Complete the gradients before the script sees them, and raise if only some ranks access theirs."""
        self.sharded.check_collective_access()
        self.complete_gradients()

    def drop_gradients(self, keys: Iterable[Hashable] | None = None) -> None:
        """Forget what is held for these gradients, or for all, because the engine drops its own."""
        for collectives in self.sharded.active:
            collectives.gradients.drop(keys)
        if keys is None and self.state.sparse is not None:
            self.state.sparse.discard()

    def end_step(self) -> None:
        """Complete the gradients, which the last backward pass may have skipped, and record the traffic. Collective."""
        self.complete_gradients()
        self._backward_passes = 0
        if self.sharded.active:
            if self._allreduce is not None:
                self._allreduce.end_exchange()
            self.sharded.end_step(self.device)
        elif self._allreduce is not None:
            self._allreduce.end_step()

    # -- the lifecycle, between forward and backward passes ------------------------------------------------------

    def resume_with(self, method: ResolvedMethod) -> None:
        """Change to the method of a checkpoint. All ranks must do so between the same two steps."""
        self.state.resume_with(method)
        self.config = method.config

    def resume_at(self, steps: int) -> None:
        """Continue the records, and the warm-up of `sparse`, after the steps of a checkpoint."""
        self.state.step = steps
        if self.state.sparse is not None:
            self.state.sparse.resume_at(steps)

    def drain(self, is_draining: bool = True) -> None:
        """Make `sparse` catch up in the next exchange and step, so that a pause loses nothing. Collective."""
        if self.state.sparse is not None:
            self.state.sparse.is_draining = is_draining

    def pause(self, check: bool = True) -> None:
        """Complete the gradients, and run the framework's own collectives from now on. Collective.

        Args:
            check: Whether to verify that all ranks pause now. Otherwise they communicate only if gradients are held.

        Raises:
            Disagreement, PeerLost: If other ranks do not pause at this point.
        """
        if self.is_active:
            self._log("pause")
            if check:
                self._check_all_ranks("pause")
            self._install()  # A model that starts paused must count its steps too.
            self._suspend()
            self.monitor.report.pause()

    def retire(self) -> None:
        """Pause without any overhead, for the rest of the run. Ranks communicate only if gradients are held."""
        if not self.is_retired:
            self._log("retire")
            self.is_retired = True
            self._suspend()
            self.monitor.report.pause()
            announcements.withdraw(self.monitor.report)
            synchronize(self.device)  # Copies from the cache may be running.
            self.sharded.clear()

    def resume(self, check: bool = True) -> None:
        """Compress again after `pause`. The cache stays valid, because it is compared with the weights. Collective."""
        if not (self.is_active or self.is_closed):
            self._log("resume")
            if check:
                self._check_all_ranks("resume")
            self.is_retired = False
            self._resumed_step = self.steps.number
            self.drain(False)
            self.replacements.resume()
            self.monitor.report.resume()
            self._install()

    def close(self) -> None:
        """Restore the engine, release all memory, and print the run's summary.

        All ranks must close at the same point, but they communicate only if gradients are held.
        """
        if self.is_closed:
            return
        self._log("close")
        self.is_closed = True
        self._suspend()
        self.step_hooks.undo()
        self.replacements.undo()
        self.sharded.clear()
        if self._owns_allreduce and self.state.sparse is not None:
            self.state.sparse.close()
        for module in self.modules:
            vars(module).pop(_ATTRIBUTE, None)
        self.monitor.report.finish()
        announcements.withdraw(self.monitor.report)
        if self._owns_allreduce and self._allreduce is not None:
            self._allreduce.close()

    def _install(self) -> None:
        """Install the adapter at first need, so that a model that is retired from the start stays untouched."""
        if self._is_installed:
            return
        self._is_installed = True
        for collectives in self.sharded.active:
            collectives.group.use_device(self.device)
        if self._allreduce is not None:
            self._allreduce.use_device(self.device)
        self.adapter.install(self)
        self.adapter.follow_exchanges(self)
        if self.has_collectives:
            self._control = self._connect_control()
        if self.state.has_replicas and (levels := [one for one in self._control if one in self.allreduce.levels]):
            self.replica_comparison = ReplicaComparison(self.adapter.replicated_parameters, levels, self._control)
        if self.adapter.exchanges_once_per_step:
            self.steps.follow_engine()
        if self.has_collectives:
            self.state.prepare_sparse = WeakMethod(self._connect_steps)
        self._connect_steps()

    def _connect_steps(self) -> None:
        """Connect the step counter and `sparse` to the other ranks, now and when a checkpoint changes the method."""
        ends_steps = not self.adapter.exchanges_once_per_step
        vote = partial(votes.start_vote, self._control) if ends_steps else None
        self.steps.agree_by(vote, partial(_trains_any, self._modules))
        self.steps.ignores_optimizers = False
        if (sparse := self.state.sparse) is None or not self.has_collectives:
            return
        # Threads and Horovod have no votes in the background, and `sparse` then asks over the all-reduce's transports.
        sparse.bind(
            self._control or ([] if self._allreduce is None else self._allreduce.levels),
            self.steps,
            ends_steps=ends_steps,
            has_replicas=self.state.has_replicas,
            sends_weights=bool(self.sharded.active),
        )
        sparse.is_draining = not self.is_active
        sparse.carry.memory.ranks_on_host = self.sharded.memory.ranks_on_host
        if sparse.auto:
            sparse.auto.parameters = partial(_parameters_of, self._modules)
            sparse.auto.device = self.device  # On unequal hosts, some ranks only receive gradients.
            if group := self.sharded.active and self.sharded.active[0].group:
                share = 1 / max(1, len(group.represented))
                sparse.auto.link = Link(group.gradients, group.represented, group.counterparts, share)
            else:
                sparse.auto.link = Link.of_replicas(self.allreduce.levels)
        self.adapter.prepare_sparse(sparse, self.step_hooks)

    def _connect_control(self) -> list[DistributedTransport]:
        """Return the transports for votes. Only a shard group inside one host has none yet."""
        transports: list[Transport | None] = []
        for group in distinct_groups(self.shard_groups):
            if (collectives := self.sharded.over(group)) is not None:
                transports.append(collectives.group.control)
            elif self.state.has_replicas:
                timeout = self.config.timeout or time_limit(group) or DEFAULT_TIMEOUT
                inside_host = DistributedTransport(group, timeout, cpu_only=True)
                self.allreduce.on_close.append(inside_host.close)
                transports.append(inside_host)
        if self.state.has_replicas:
            transports += [self.allreduce.intra_node, self.allreduce.transport]
        return [one for one in transports if isinstance(one, DistributedTransport) and one.size > 1]

    def _log(self, action: str) -> None:
        debug("%s %s after %d exchanges", action, type(self.adapter).__name__, self.state.step)

    def _suspend(self) -> None:
        self.drain()
        if self.sharded.is_holding:
            self.adapter.flush()
        if self.state.sparse is not None:
            self.state.sparse.drop_delayed()
        if self._allreduce is not None:
            self._allreduce.running_sums.clear()
        self.abort_pass()
        self.sharded.forget_checks()
        self.replacements.suspend()

    def _check_all_ranks(self, action: str) -> None:
        for collectives in self.sharded.active:
            collectives.group.check_collective_pause()
        if self.state.has_replicas:
            self.allreduce.check_same({"the next action of decent-opt": action})


def _state_without_replicas(config: DecentConfig, monitor: Monitor | None) -> ExchangeState:
    ALLREDUCE.check()
    state = ExchangeState(monitor=monitor)
    state.configure(config)
    state.monitor.report.configure(config)
    return state


def _parameters_of(modules: Sequence[ref[nn.Module]]) -> Iterable[nn.Parameter]:
    return next((module.parameters() for reference in modules if (module := reference()) is not None), ())


def _trains_any(modules: Sequence[ref[nn.Module]], optimizer: torch.optim.Optimizer) -> bool:
    return any((module := reference()) is not None and trains(optimizer, module) for reference in modules)
