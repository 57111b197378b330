"""`Worker`: everything that one worker does around the base optimizer's step.

An optimizer step consists of `before_step`, the base optimizer's own step (`local_step.py`) and `after_step`. The last
counts the step and, when a round is due, lets the algorithm run it (`algorithm.py`). `Decentralized` calls them
via `run_step`, and `GossipState` from an optimizer's step hooks. Hyperparameters and counters live in the parameter
groups (`local_steps/state/param_groups.py`).

Every training step counts: a rank that skips its update after an overflow still joins the round. A step that only
initializes state does not count. Islands change membership together, before a step, when collective calls such as
`averaged()`, in which a new island cannot take part, have finished.

Overlapped rounds are received on a background thread (`communication/message_thread.py`), so read the public copies
only after `finish_round`. The thread never touches the parameters or the base optimizer's state, because users may
hold those tensors. Values that the CPU needs from a GPU are copied asynchronously and read in the
next round.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import clip_grad_norm_  # bound here because `decent_opt.run` patches it

from decent_opt._compile import untraced
from decent_opt.communication import DistributedTransport, Transport, agreement
from decent_opt.communication.survey import one_worker_per_host, survey
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.method import ResolvedMethod
from decent_opt.errors import ConfigError, DecentError, PeerLost
from decent_opt.local_steps.adam.detect import LearnsFromAverages
from decent_opt.local_steps.algorithm import Algorithm, AlgorithmSetup
from decent_opt.local_steps.auto_period import AutoPeriod
from decent_opt.local_steps.averages.averaging import Consensus
from decent_opt.local_steps.description import adapted, method_of
from decent_opt.local_steps.handshake import agree, take_values_of_rank_0, warn_about_options
from decent_opt.local_steps.high_rate import HighRate
from decent_opt.local_steps.hosts import JOIN, HostWorkers
from decent_opt.local_steps.local_step import LocalStep
from decent_opt.local_steps.mean_gradients import ConnectMean
from decent_opt.local_steps.messages.stats import exact_average_stats
from decent_opt.local_steps.peer_loss import ElasticGroup, PeerLossRecovery
from decent_opt.local_steps.scaled_steps import ScaledSteps, clip_for_mean
from decent_opt.local_steps.setup import make_setup, make_setup_after_regrouping, method_to_run
from decent_opt.local_steps.state import param_groups
from decent_opt.local_steps.state.buffers import NonOptimizedTensors
from decent_opt.local_steps.state.moves import Placement, follow_aliases
from decent_opt.local_steps.state.param_groups import DUE, GAMMA, OUTER, PERIOD, ROUND, STEP, WARMUP, round_is_due
from decent_opt.local_steps.state.replica import Replica
from decent_opt.local_steps.state.saved_method import enter_method, saved_method
from decent_opt.local_steps.state.sharding import ShardedState, check_part
from decent_opt.local_steps.uneven_data import UnevenData
from decent_opt.monitoring import Monitor
from decent_opt.monitoring.description import Method
from decent_opt.replica.collectives import broadcast_
from decent_opt.replica.fingerprint import describe
from decent_opt.replica.initial_sync import digests
from decent_opt.replica.optimizer_step import Closure, Scaling, Wrapper, called, is_state_probe, needs_closure
from decent_opt.replica.transports import Transports
from decent_opt.topology import Topology

logger = logging.getLogger(__name__)


class Worker:
    """Drives an algorithm around a base optimizer; this is `optimizer.rounds`. Construction is collective.

    Args:
        optimizer: the base optimizer. Its `state` and `param_groups` hold everything that a resumed run needs.
        config: the options, or the error that reading them raised. The other ranks are told before it is re-raised.
        transport: the transport to the other workers.
        monitor: receives one record per exchange.
        buffers: used in place of the model's buffers if there is no model.
        model: names the parameters in errors. Its other tensors start equal on all workers, and are averaged if
            training changes them (`local_steps/state/buffers.py`).
        intra_node: with hosts, the transport to the ranks of this host. `transport` then connects the hosts.
        at_start: `NonOptimizedTensors.at_start` of an optimizer that was copied or unpickled, whose workers may
            already differ. None if the run starts here, from rank 0's values unless `sync_init` is False.
        sharded: whether the ranks of a host hold shards of one replica rather than copies of it.
        connect_mean: creates the all-reduce with which `high_rate` averages gradients.

    Attributes:
        requested: the user's options, without those of a loaded state.
        method: the method of the run. `config` differs from it only if its topology does not suit the survivors.
        algorithm: runs the rounds. Loading a state and islands may replace it.
        non_optimized: the model's tensors that no optimizer updates.
        hosts: groups the ranks into hosts, and averages their gradients.
        sharded_state: None without the option `shard_state`.
        local_step: takes the base optimizer's step.
        scaled_steps: scales the learning rate during that step.
        data: tracks whether any worker still has batches.
        averages: computes the workers' averages.
        auto_period: fits the period to the link with `period="auto"`.
        high_rate: replaces the preset's local steps with averaged gradients while the learning rate is high.
        elastic: changes the set of workers when some are lost or join; None if the loss of a peer is an error.

    Raises:
        ConfigError: an option is invalid. Every rank raises.
        Disagreement: the ranks differ in options, or in names, shapes or dtypes of parameters. Every rank raises.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        config: DecentConfig | ConfigError,
        transport: Transport,
        monitor: Monitor,
        buffers: Sequence[Tensor] | Mapping[str, Tensor] = (),
        model: torch.nn.Module | None = None,
        intra_node: Transport | None = None,
        at_start: dict[str, int] | None = None,
        sharded: bool = False,
        *,
        connect_mean: ConnectMean,
    ) -> None:
        self.optimizer = optimizer
        self.replica = Replica(optimizer, model)
        self._monitor = monitor
        self._closed = False
        self._placement = Placement(optimizer)
        self._state_created = False
        fresh = at_start is None
        learner = optimizer if isinstance(optimizer, LearnsFromAverages) else None

        # Agree on the options. Until then `config` may be an error.
        try:
            if isinstance(config, DecentConfig):
                self.requested = config
                self.method = method_to_run(self.replica, config, transport.rank == 0)
                config = self.method.config
        except ConfigError as error:
            config = error
        given = Transports(transport, intra_node, sharded)
        self.hosts = HostWorkers(self.replica, model, config if isinstance(config, DecentConfig) else None, given)
        transports = self.hosts.transports
        buffer_rule: Any = getattr(config, "buffers", "local") or "average"
        self.non_optimized = NonOptimizedTensors(self.replica, model, buffers, buffer_rule)
        setup = agree(self.replica, config, transports, self.non_optimized.fingerprint, learner, fresh)
        config = setup.config
        if (chosen := self.hosts.choose(config, transports)) != transports:
            if not self.group[STEP]:
                self.group[GAMMA] = None  # It was chosen for the graph of the ranks.
            setup = make_setup(self.replica, config, chosen)
        self.non_optimized.intra_node = chosen.intra_node if chosen.have_copies else None
        network = survey(chosen.inter_node, chosen.intra_node)

        # Create the algorithm.
        if isinstance(across := chosen.inter_node, DistributedTransport):
            across.through_host = config.message_path != "device"
            if not across.through_host:
                # NCCL connects a group in its first call, which all ranks must make. In a round, some may not send.
                across.average_([torch.zeros(1, device=self.replica.device)])
        self.sharded_state = None
        if chosen.intra_node is not None and chosen.shard_state:
            self.sharded_state = ShardedState(self.replica, chosen.intra_node, bytes_of_buckets(config))
        self.algorithm = self._make_algorithm(setup)
        monitor.report.enabled = config.report
        monitor.report.asks_for_recovery = config.recovery
        monitor.report.connect(adapted(network, self.algorithm))

        # Start from equal values.
        if self.config.sync_init and fresh and not self.alone:
            take_values_of_rank_0(self.replica, model, self.non_optimized.buffers(), transport, self.bucket_bytes)
        self.non_optimized.begin(transport, at_start)
        self.enter_hyperparameters()
        if transport.rank == 0 and not self.alone:
            warn_about_options(self.replica, self.config, self.group[GAMMA])
        self.algorithm.on_load(fresh)

        self.elastic: ElasticGroup | None = None
        if self.config.on_peer_loss == "continue" and not self.alone:
            self.elastic = PeerLossRecovery(self.config, transports, self._regroup_survivors)
        self.data = UnevenData(self.algorithm)
        self.local_step = LocalStep(self.algorithm, learner, self.data, self._surviving, connect_mean)
        self.scaled_steps = ScaledSteps(self.local_step)
        self.scaled_steps.attach()
        self.auto_period = AutoPeriod()
        self.high_rate = HighRate(self.algorithm, self.auto_period)
        self.averages = Consensus(self.algorithm, self._surviving, self.sharded_state)

    def _make_algorithm(self, setup: AlgorithmSetup) -> Algorithm:
        self._default_gamma = setup.gamma
        return setup.algorithm(self.replica, setup, self._monitor, self.non_optimized)

    def close(self) -> None:
        """Complete the round in flight and release the transports."""
        try:
            self.finish_round()
            if self.sharded_state is not None and self.config.overlap_steps and not self._closed:
                self.sharded_state.broadcast_()
            self._monitor.report.finish()
        except PeerLost as error:
            if self.elastic is None:
                raise
            logger.warning("%s; its last message is not applied", error)  # training is over, so nobody has to regroup
        finally:
            self._closed = True
            self.scaled_steps.release()
            self.replica.release()
            self.hosts.release()
            for part in (*self.connections, self.elastic):
                if part is not None:
                    part.close()

    def stop(self) -> None:
        """Stop working, and leave the transports open for another worker."""
        self.finish_round()
        self.scaled_steps.release()
        self.replica.release()
        self.hosts.release()
        for group in self.optimizer.param_groups:
            for key in group.keys() - param_groups.without_ours(group).keys():
                del group[key]

    # -- one optimizer step --------------------------------------------------------------------------------------

    def run_step(self, wrapper: Wrapper, scaling: Scaling, closure: Closure | None) -> Any:
        """Take a local step with the wrapper's base optimizer, and run a round if one is due."""
        base = wrapper.base
        probe = is_state_probe(base, closure)
        self.replica.note_update(base)
        self.before_step()
        if not probe:
            closure = self.average_within_host(base, scaling, closure)
        sharded = self.sharded_state
        if sharded is not None and closure is not None:
            closure = called(closure)  # evaluate it now, because it computes the gradients of all parameters
        own_gradients = nullcontext() if sharded is None else sharded.own_gradients()
        with self.hide_own_state(), own_gradients, self.scaled_steps.restoring():
            result = base.step(closure) if probe else self.local_step(base, scaling, closure)
        if wrapper.counts_steps and not probe:
            self.after_step()
        return result

    def skip_step(self, wrapper: Wrapper) -> None:
        """Take a step without gradients, so that this worker does not miss a round."""

        def empty_closure() -> Tensor:
            wrapper.zero_grad()
            return torch.zeros((), device=self.replica.device)

        wrapper.zero_grad()
        wrapper.step(empty_closure if needs_closure(wrapper.base) else None)
        if self.hosts.is_active:
            wrapper.zero_grad()  # The step has used the gradients of the host's other ranks.

    def join(self, wrappers: Sequence[Wrapper]) -> AbstractContextManager[None]:
        """Return a context after which this worker skips steps until all workers have run out of batches."""

        def skip() -> None:
            for wrapper in wrappers:
                self.skip_step(wrapper)

        if self.hosts.is_grouped:  # A script that has built the groups itself knows which ranks must step together.
            self._check_hosts(JOIN, averages=True)
        return self.data.until_all_are_done(skip)

    def clip_grad_norm_(self, parameters: Any, *args: Any, **kwargs: Any) -> Tensor:
        """Clip by the norm of this worker's own gradient, or with SGD, as DDP would clip the mean."""
        return clip_for_mean(clip_grad_norm_, [self.scaled_steps], parameters, *args, **kwargs)

    @untraced
    def before_step(self) -> None:
        """Follow moved parameters, and create our entries in the state if they are missing."""
        if self.replica.device.type == "cuda" and torch.cuda.is_current_stream_capturing() and not self.alone:
            raise DecentError(
                "optimizer.step() is being captured into a CUDA graph, whose replays would never run a round: capture "
                "the forward and backward pass, and call step() after each replay"
            )
        self.follow_moves()
        self.scaled_steps.restore()  # The last step may have raised.
        self._placement.record()
        if self.elastic is not None:
            self.elastic.before_step()
        self.replica.note_gradients()
        if not self._state_created and not self.alone:
            # Parameters that were unfrozen may differ across workers, so the next round creates their entries.
            unfrozen = self.algorithm.last_round.left_out()
            parameters = [p for p in self.replica.trainable().values() if id(p) not in unfrozen]
            self.algorithm.own.create(parameters, bool(self.group[OUTER]))
        self._state_created = True

    @untraced
    def average_within_host(
        self, base: torch.optim.Optimizer, scaling: Scaling, closure: Closure | None
    ) -> Closure | None:
        """Average the gradients now or in the returned closure: inside a host, and at a high rate across hosts too.

        Call it after `before_step`.
        """
        closure = self.hosts.average_gradients(base, scaling, closure)  # first, since other ranks may wait in a pass
        if self.hosts.is_active and self.hosts.is_check_due():
            self._check_hosts(averages=True)
        if self.follow_rate() and self.data.anyone_goes_on():
            self.data.share_rates(base)
            closure = self.local_step.use_mean_gradients(base, scaling, closure)
        return closure

    def follow_rate(self) -> bool:
        """Return whether the coming update must use the quantized mean of the gradients. Collective in some steps."""
        self.high_rate.decide(self.consensus_, has_fixed_workers=self.elastic is None and not self.alone)
        return self.local_step.quantizes_gradients

    def _check_hosts(self, obstacle: str | None = None, averages: bool = False) -> None:
        """Continue with one worker per rank, or raise, if hosts have met an obstacle. Collective."""
        if not self.hosts.is_active:
            return
        if self.sharded_state is None:  # Otherwise every step broadcasts the parameters.
            if self.hosts.merge_resumed_(self.bucket_bytes):
                self.algorithm.on_load()
            obstacle = obstacle or self.hosts.find_obstacle()
        if obstacle:
            self.flush_state()
            self.hosts.give_up(obstacle)
            self._continue_as(self.method)
            if averages:  # Otherwise the next round would restart the public copies with an uncompressed average.
                with self.compressed_averages():
                    self.consensus_()

    def hide_own_state(self) -> AbstractContextManager[None]:
        """Return a context for the base optimizer's step, in which it does not mistake our entries for its own."""
        return self.algorithm.own.hidden()

    @untraced
    def after_step(self) -> None:
        """Count the step, complete an overlapped round that is due, and run the next round if one is due."""
        self.replica.take_turn()
        group = self.group
        step = group[STEP] + 1
        self.algorithm.set_entry(STEP, step)

        if not self.alone:
            is_local = not self.local_step.quantizes_gradients
            self.auto_period.end_step(self.replica.device)
            if isinstance(self.transport, DistributedTransport):
                self.transport.progress = step, group[ROUND]
            with self._surviving():
                if group[DUE] is not None and step >= group[DUE]:
                    self.algorithm.finish_round()
                if self._in_warmup and step >= group[WARMUP]:
                    self._end_warmup()
                due = is_local and round_is_due(step, group[PERIOD], group[WARMUP], self.parts)
                if due and step > self.algorithm.no_exchange_before and self.data.anyone_goes_on():
                    self.auto_period.before_round(self.algorithm)
                    self.algorithm.run_round()
            self.auto_period.begin_step()
            self.algorithm.last_round.after_step()
            self._monitor.report.add_step_factor(self.scaled_steps.end_step())
            self._monitor.report.end_step(self._method, is_steady=is_local and not self._in_warmup)

        if self.sharded_state is not None:
            self.sharded_state.broadcast_()

    def _method(self) -> Method:
        return method_of(self.algorithm, self.method.reason)

    def _end_warmup(self) -> None:
        self._in_warmup = False
        self.algorithm.restart_outer_momentum()
        self.algorithm.on_synchronized(verified=False)
        self.local_step.end_learning()

    def follow_moves(self) -> None:
        """Make the optimizer refer to the model's present weights, which the script may have moved or cast."""
        self._placement.follow()

    def finish_round(self) -> None:
        """Wait for the round in flight, if there is one, and complete it."""
        with self.as_trained():
            self.algorithm.finish_round()

    def as_trained(self) -> AbstractContextManager[None]:
        """Put the parameters back where the last step had them, for work between two steps."""
        return self._placement.restored(self.non_optimized.buffers())

    def record_gradient_average(self, sent: int, began: float, gradients: Sequence[Tensor]) -> None:
        """Record an exact average of gradients that an integration started at `began` and has just finished."""
        self.algorithm.record("gradient", -1, exact_average_stats(sent, began), gradients)

    # -- averages; all are collective ----------------------------------------------------------------------------

    @contextmanager
    def compressed_averages(self) -> Iterator[None]:
        """Compress the averages that begin in this block, as integrations do with those that they insert."""
        self.averages.compresses = True
        try:
            yield
        finally:
            self.averages.compresses = False

    def consensus_(self) -> None:
        """Replace every worker's parameters and buffers by their average, after completing the round in flight."""
        if not self.alone:
            with self.as_trained():
                self._check_hosts()
                self.averages.reach_()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Hold the workers' average inside the block, and restore every worker's own values after it."""
        if self.alone:
            yield
            return
        with ExitStack() as block:
            with self.as_trained():
                self._check_hosts()
                block.enter_context(self.averages.held())
            block.callback(follow_aliases, self.optimizer)  # The script may move its model inside the block.
            yield

    @contextmanager
    def compressed(self, averaged: Callable[[], AbstractContextManager[None]]) -> Iterator[None]:
        """Enter a wrapper's `averaged()` with compression. Averages that the script takes inside it are exact."""
        with ExitStack() as block:
            with self.compressed_averages():
                block.enter_context(averaged())
            yield

    def consensus_distance(self) -> float:
        """Return sqrt((1/n) sum_k ||x_k - xbar||^2) of the parameters, exactly."""
        with self.as_trained():
            return 0.0 if self.alone else self.averages.distance()

    # -- saving and loading --------------------------------------------------------------------------------------

    def flush_state(self) -> None:
        """Write everything in flight into the optimizer's state. Call this before saving or copying the state."""
        self.scaled_steps.restore()  # The last step may have raised.
        with self.as_trained():
            self.algorithm.flush_state()

    def before_load(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Prepare for `load_state_dict`, and return the state dict to load.

        Raises:
            ConfigError: the state dict is another rank's shard.
        """
        check_part(state_dict["state"], state_dict["param_groups"], self.algorithm.transports)
        # These may be the optimizer's own dicts, filled in place, and flushing writes to those.
        state = {index: dict(entries) for index, entries in state_dict["state"].items()}
        self.flush_state()  # messages in flight must be received, even though they are discarded
        return {**state_dict, "state": state}

    def enter_loaded(self) -> None:
        """Adopt a state after `load_state_dict`, including the method that it was saved with."""
        if self.sharded_state is not None:
            self.sharded_state.take_own()
        method = method_to_run(self.replica, self.requested, self.transport.rank == 0)
        if (saved := saved_method(self.optimizer.param_groups[0])) is not None and self.transport.rank == 0:
            saved.warn_of_changes(method.config)
        self._continue_as(method)
        self.scaled_steps.attach()

    def _continue_as(self, method: ResolvedMethod) -> None:
        """Continue from the optimizer's state with this method, and with the workers that it asks for."""
        transports = self.hosts.choose(method.config, self.algorithm.transports)
        is_regrouped = transports != self.algorithm.transports
        if method.config != self.method.config or is_regrouped:
            self._replace_algorithm(make_setup(self.replica, method.config, transports))
        self.method = method
        if is_regrouped:
            self.non_optimized.intra_node = transports.intra_node
            self._monitor.report.connect(adapted(survey(self.transport, transports.intra_node), self.algorithm))
        self.enter_hyperparameters()
        self.algorithm.on_load()
        self.auto_period.restart()
        self.high_rate.restart()

    def enter_hyperparameters(self) -> None:
        """Write the method, hyperparameters and counters into every parameter group. The first group's values win."""
        in_force = enter_method(self.optimizer, self.method.config, self._default_gamma)
        if self.sharded_state is None:
            # A checkpoint of a run with `shard_state` also has a file with only the groups, which keeps these entries.
            for group in self.optimizer.param_groups:
                group.pop(param_groups.SHARD, None)
                group.pop(param_groups.KEEPERS, None)
        self._state_created = False
        self._placement.record()
        self._in_warmup = in_force[STEP] < in_force[WARMUP]

    def _replace_algorithm(self, setup: AlgorithmSetup) -> None:
        self.algorithm = self._make_algorithm(setup)
        self.data.algorithm = self.algorithm
        self.local_step.algorithm = self.algorithm
        self.averages.algorithm = self.algorithm
        self.high_rate.algorithm = self.algorithm

    # -- changes of the parameters or of the set of workers ------------------------------------------------------

    def admit(self, group: dict[str, Any]) -> None:
        """Take in a parameter group that every rank has just added. Collective."""
        self.replica.claim()
        group.pop(param_groups.UNMIXED, None)  # the script may have copied the options of another group
        if self.alone:
            param_groups.check_alike(self.optimizer, group)
            self.enter_hyperparameters()
            return
        added = {id(p) for p in group["params"]}
        new = {name: p for name, p in self.replica.parameters().items() if id(p) in added}
        with agreement(self.transport) as fingerprint:
            param_groups.check_alike(self.optimizer, group)
            self.enter_hyperparameters()
            fingerprint.update(describe(new))
            if self.algorithm.compressor is not None and not self.config.sync_init:
                fingerprint.update(digests(new))
        if self.config.sync_init:
            broadcast_(self.transport, list(new.values()), self.bucket_bytes, shows_progress=True)

    def continue_with(self, transport: Transport) -> None:
        """Continue with a new set of islands, from their exact average and with a new gamma. Collective among them."""
        if self.alone and self._in_warmup:
            self.local_step.end_learning()
        setup = self._setup_for(transport, self.method.config)
        if self.group[GAMMA] == self._default_gamma:
            self.group[GAMMA] = None  # the user has not edited it, and the new topology has its own
        # A new algorithm object puts all workers in the same position as those that have just joined.
        self._replace_algorithm(setup)
        self.enter_hyperparameters()
        self.algorithm.last_round.forget()
        self.algorithm.on_load()
        self.algorithm.regroup(setup)
        self.auto_period.regroup(self.algorithm)
        network = one_worker_per_host(transport, setup.transports.intra_node)
        self._monitor.report.connect(adapted(network, self.algorithm))

    def _regroup_survivors(self, transport: Transport) -> Topology:
        """Continue with the workers that remain after a loss, keeping gamma. Return their topology."""
        setup = self._setup_for(transport, self.config)
        self.algorithm.regroup(setup)
        self.auto_period.regroup(self.algorithm)
        return setup.topology

    def _setup_for(self, transport: Transport, config: DecentConfig) -> AlgorithmSetup:
        transports = self.algorithm.transports._replace(inter_node=transport)
        return make_setup_after_regrouping(self.replica, config, transports)

    def _surviving(self) -> AbstractContextManager[None]:
        return nullcontext() if self.elastic is None else self.elastic.surviving()

    # -- what callers can ask ------------------------------------------------------------------------------------

    @property
    def config(self) -> DecentConfig:
        """The options in force."""
        return self.algorithm.config

    @property
    def group(self) -> dict[str, Any]:
        """The first parameter group, whose hyperparameters and counters are in force."""
        return param_groups.in_force(self.optimizer)

    @property
    def transport(self) -> Transport:
        """The transport to the other workers. It is replaced after the loss of a peer."""
        return self.algorithm.transport

    @property
    def transports(self) -> list[Transport]:
        """The transport to the other workers and, with hosts, that to the ranks of this host."""
        intra_node = self.algorithm.transports.intra_node
        return [self.transport] if intra_node is None else [self.transport, intra_node]

    @property
    def connections(self) -> list[Transport]:
        """All open transports, including those of another grouping of the ranks."""
        return list(dict.fromkeys([*self.transports, *self.hosts.connections]))

    @property
    def copies(self) -> Transport | None:
        """The transport to the ranks of this host if they hold copies of this replica, else None."""
        transports = self.algorithm.transports
        return transports.intra_node if transports.have_copies else None

    @property
    def bucket_bytes(self) -> int:
        """The maximum size of a bucket, in bytes."""
        return self.algorithm.bucket_bytes

    @property
    def parts(self) -> int:
        """The number of rounds that exchange the whole model once."""
        return self.algorithm.parts

    @property
    def alone(self) -> bool:
        """Whether this is the only worker. It then exchanges nothing and has no outer momentum."""
        return self.transport.size == 1

    @property
    def averages_gradients(self) -> bool:
        """Whether the next step averages gradients exactly: in the warm-up, or because the base optimizer asks."""
        return self.local_step.averages_gradients
