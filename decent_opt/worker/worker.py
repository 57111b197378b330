"""Rounds: everything that one worker does besides the base optimizer's step.

An optimizer step is `before_step`, the base optimizer's own step (`local_step`) and `after_step`. The last one counts
the step, and runs a round when one is due (`runner.py`). `Decentralized` calls them in its `step`, `GossipState` from
an optimizer's step hooks. Hyperparameters and counters are read from, and kept in, `param_groups`
(`hyperparameters.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from decent_opt._compile import untraced
from decent_opt.algorithms.adam.detect import LearnsFromAverages
from decent_opt.algorithms.base import exact_average_stats
from decent_opt.algorithms.cpd_sgdm.setup import digests
from decent_opt.algorithms.onebit.algorithm import make_algorithm
from decent_opt.algorithms.setup import (
    AlgorithmSetup,
    agree,
    bytes_of_buckets,
    make_setup,
    preset_of,
    take_values_of_rank_0,
    warn_about_options,
)
from decent_opt.buckets.collectives import broadcast_
from decent_opt.communication import DistributedTransport, Transport, agreement
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError, DecentError, PeerLost
from decent_opt.monitoring import Monitor
from decent_opt.state import outer_momentum, param_groups
from decent_opt.state.buffers import NonOptimizedTensors
from decent_opt.state.param_groups import DUE, GAMMA, OUTER, PERIOD, PRESET, ROUND, STEP, WARMUP, round_is_due
from decent_opt.state.replica import Replica, describe
from decent_opt.state.sharding import ShardedState, Transports, check_part
from decent_opt.worker.auto_period import AutoPeriod
from decent_opt.worker.averaging import Consensus
from decent_opt.worker.local_step import LocalStep
from decent_opt.worker.peer_loss import ElasticGroup, PeerLossRecovery, UnevenData

logger = logging.getLogger(__name__)


class Worker:
    """One worker's side of PD-SGDM around a base optimizer.

    Args:
        optimizer: the base; its `state` and `param_groups` carry all that must survive.
        config: the options, or what is wrong with them, which the other ranks are told before it is raised.
        transport: this worker's access to the others. Construction is collective.
        monitor: gets a record per exchange.
        model: names the parameters in errors. Its other tensors start equal, and are averaged if training changes them
            (`unstepped.py`).
        buffers: stand in for the model's where there is no model.
        inside: with hosts, access to the workers of the own host; `transport` then goes across hosts.
        sharded: the ranks of a host hold shards of one replica, not copies of it.
        at_start: `NonOptimizedTensors.at_start` of an optimizer that was copied or unpickled, whose workers may differ.
            None: the run begins here, from rank 0's values if the config says so.

    Attributes:
        runner: runs the rounds.
        sharded_state: None without `shard_state`.
        local_step: takes the base optimizer's step.
        data: do workers still have batches?
        elastic: changes the group of workers when some are lost or come; None: the loss of one is an error.

    Raises:
        ConfigError: a value is not allowed; every rank raises.
        Disagreement: the ranks differ in options, or in names, shapes or dtypes of parameters; every rank raises.
    """

    _closed = False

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
    ) -> None:
        self.optimizer, self.replica = optimizer, Replica(optimizer, model)
        shard_state = (
            getattr(config, "shard_state", False) and intra_node is not None and intra_node.size > 1 and not sharded
        )
        self._transports = transports = Transports(transport, intra_node, sharded, shard_state)
        self._learner = optimizer if isinstance(optimizer, LearnsFromAverages) else None
        non_optimized = NonOptimizedTensors(
            self.replica, model, buffers, getattr(config, "buffers", "local"), self.copies
        )
        fresh = at_start is None
        setup = agree(self.replica, config, transports, non_optimized.fingerprint, self._learner, fresh)
        assert isinstance(config, DecentConfig)
        self._asked, self._rule, self._gamma = config, setup.rule, setup.gamma
        if isinstance(transport, DistributedTransport):
            transport.through_host = config.message_path != "device"
            if not transport.through_host:
                # NCCL connects a group at its first call, which all ranks have to make. In a round not all may send.
                transport.average_([torch.zeros(1, device=self.replica.device)])
        self.sharded_state = None
        if intra_node is not None and shard_state:
            self.sharded_state = ShardedState(self.replica, intra_node, bytes_of_buckets(config))
        self.runner = make_algorithm(setup, self.replica, transport, monitor, non_optimized)
        self.replica.wait_with(self.wait_until_read)
        if self.config.sync_init and fresh and not self.alone:
            take_values_of_rank_0(self.replica, model, non_optimized.buffers(), transport, self.bucket_bytes)
        non_optimized.begin(transport, at_start)
        self.enter_hyperparameters()
        if transport.rank == 0 and not self.alone:
            warn_about_options(self.replica, self.config, self.group[GAMMA])
        self.runner.check_loaded(fresh)
        survives = self.config.on_peer_loss == "continue" and not self.alone
        self.elastic: ElasticGroup | None = PeerLossRecovery(self.runner, transports) if survives else None
        self.data, self._auto_period = UnevenData(self.runner), AutoPeriod.of(self.config, config)
        self.local_step = LocalStep(self.runner, self._learner, self.data, self._surviving)
        self._consensus = Consensus(self.runner, transports, self._surviving, self.sharded_state)

    @property
    def config(self) -> DecentConfig:
        """The options in force."""
        return self.runner.config

    def close(self) -> None:
        """Complete a round in flight and release the transports."""
        try:
            self.runner.settle()
            if self.sharded_state is not None and self.config.overlap_steps and not self._closed:
                self.sharded_state.broadcast_()
        except PeerLost as error:
            if self.elastic is None:
                raise
            logger.warning("%s; what it sent last is missing", error)  # the others need not go on without it
        finally:
            self._closed = True
            self.replica.release()
            for part in (*self.transports, self.elastic):
                if part is not None:
                    part.close()

    @property
    def transport(self) -> Transport:
        """To the workers that mix. After the loss of a peer there is another one."""
        return self.runner.transport

    @property
    def transports(self) -> list[Transport]:
        """To the workers that mix, and with hosts to those of the own host."""
        return [self.transport, *([] if self._transports.intra_node is None else [self._transports.intra_node])]

    @property
    def shards(self) -> Transport | None:
        """To the ranks that step and mix the other parts of this replica; None if there are none."""
        return self._transports.shards

    @property
    def copies(self) -> Transport | None:
        """To the ranks of the own host, if they hold copies of this replica."""
        return self._transports.intra_node if self._transports.have_copies else None

    @property
    def bucket_bytes(self) -> int:
        """The upper limit of a message."""
        return self.runner.bucket_bytes

    @property
    def group(self) -> dict[str, Any]:
        """The first parameter group, which holds the counters and the hyperparameters that are in force."""
        return param_groups.in_force(self.optimizer)

    @property
    def alone(self) -> bool:
        """A world of one rank: nothing is exchanged, and there is no outer momentum."""
        return self.transport.size == 1

    @property
    def averages_gradients(self) -> bool:
        """Does the coming step average gradients exactly: in the warm-up, or because the base asks for it?"""
        return self.local_step.averages_gradients

    # -- changes of what is in force -----------------------------------------------------------------------------

    def enter_hyperparameters(self) -> None:
        """Write hyperparameters and counters into every group; the first group's win."""
        in_force = param_groups.enter(self.optimizer, self.config, self._gamma, self._rule)
        for group in self.optimizer.param_groups if self.sharded_state is None else ():
            group.pop(param_groups.SHARD, None)  # of a file with groups alone, which stands beside the ranks' parts
            group.pop(param_groups.KEEPERS, None)
        self._entries_ready = False
        self._warming = in_force[STEP] < in_force[WARMUP]

    def before_load(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Call it before `load_state_dict`, and load what it returns; `ConfigError` for another rank's part."""
        check_part(state_dict["state"], state_dict["param_groups"], self._transports)
        # These may be the optimizer's own dicts, filled in place, which the next line writes to.
        state = {index: dict(entries) for index, entries in state_dict["state"].items()}
        self.runner.store_corrections()  # what the neighbours have sent has to be taken, if not used
        return {**state_dict, "state": state}

    def enter_loaded(self) -> None:
        """Call it after `load_state_dict`: what was loaded is in force from here on, also how to exchange."""
        if self.sharded_state is not None:
            self.sharded_state.take_own()
        transports = self._transports._replace(inter_node=self.transport)
        if preset_of(self._asked, self.replica) != self._rule:
            self._replace_runner(make_setup(self.replica, self._asked, transports), self.transport)
        self.enter_hyperparameters()
        self.runner.check_loaded()

    def _replace_runner(self, setup: AlgorithmSetup, transport: Transport) -> None:
        self._rule, self._gamma = setup.rule, setup.gamma
        self.runner = make_algorithm(setup, self.replica, transport, self.runner.monitor, self.runner.non_optimized)
        for part in (self.data, self.local_step, self._consensus, self.elastic):
            if part is not None:
                part.runner = self.runner

    def continue_with(self, transport: Transport) -> None:
        """Go on with other workers: a graph for their number, an exact average, new public copies. Collective."""
        if self.alone and self._warming:
            self.local_step.end_learning()
        self._transports = transports = self._transports._replace(inter_node=transport)
        try:
            setup = make_setup(self.replica, self._asked, transports)
        except ConfigError:  # a hypercube of seven
            setup = make_setup(self.replica, DecentConfig.load(self._asked, topology="ring"), transports)
        # With a new runner all workers begin to compare from the start, as newcomers do.
        if self.group[GAMMA] == self._gamma:
            self.group[GAMMA] = None  # the user has not edited it, and the new graph has another one
        self._replace_runner(setup, transport)
        self.enter_hyperparameters()
        self._auto_period = AutoPeriod.of(self.config)  # the rule stays: an island's other ranks would not hear of it
        self.runner.check_loaded()
        self.runner.regroup(transport, setup.gossip, setup.matrix)

    def _surviving(self) -> AbstractContextManager[None]:
        return nullcontext() if self.elastic is None else self.elastic.surviving()

    def admit(self, group: dict[str, Any]) -> None:
        """Call it after a parameter group was added, which every rank does at the same step; collective."""
        self.replica.claim()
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
            if self.config.algorithm == "cpd" and not self.config.sync_init:
                fingerprint.update(digests(new))
        if self.config.sync_init:
            broadcast_(self.transport, list(new.values()), self.bucket_bytes)

    # -- one optimizer step --------------------------------------------------------------------------------------

    @untraced
    def before_step(self) -> None:
        """Wait until the parameters may change, and make our entries in the state that are missing."""
        if self.replica.device.type == "cuda" and torch.cuda.is_current_stream_capturing() and not self.alone:
            raise DecentError(
                "optimizer.step() is being captured into a CUDA graph, whose replays would never run a round: capture "
                "the forward and backward pass, and call step() after each replay"
            )
        self.wait_until_read()
        if self.elastic is not None:
            self.elastic.before_step()
        self.replica.wait_for_mixers()
        self.replica.note_gradients()
        if not self._entries_ready and not self.alone:
            self.runner.own.create(self.replica.trainable().values(), bool(self.group[OUTER]))
        self._entries_ready = True

    def wait_until_read(self) -> None:
        self.runner.wait_until_read()

    def flush_state(self) -> None:
        self.runner.store_corrections()

    def finish_round(self) -> None:
        self.runner.settle()

    def hide_own_state(self) -> AbstractContextManager[None]:
        return self.runner.own.hidden()

    def second_moments(self) -> dict[str, Tensor]:
        return {} if self.runner.second_moments is None else self.runner.second_moments.by_name()

    def record_gradient_average(self, sent: int, began: float, gradients: Sequence[Tensor]) -> None:
        self.runner.record("gradient", -1, exact_average_stats(sent, began), gradients)

    @property
    def non_optimized(self) -> NonOptimizedTensors:
        return self.runner.non_optimized

    @property
    def parts(self) -> int:
        return self.runner.parts

    @untraced
    def after_step(self) -> None:
        """Count the step; apply what is due, and run a round if one is due."""
        self._count_and_mix()
        if self.sharded_state is not None:
            self.sharded_state.broadcast_()

    def _count_and_mix(self) -> None:
        self.replica.take_turn()
        group = self.group
        step_ended = 0.0 if self._auto_period is None else self._auto_period.end_step(self.replica.device)
        step = group[STEP] + 1
        for g in self.optimizer.param_groups:
            g[STEP] = step
        if self.alone:
            return
        if isinstance(self.transport, DistributedTransport):
            self.transport.progress = step, group[ROUND]
        with self._surviving():
            if group[DUE] is not None and step >= group[DUE]:
                self.runner.settle()
            if self._warming and step >= group[WARMUP]:
                self._end_warmup()
            due = round_is_due(step, group[PERIOD], group[WARMUP], self.runner.parts)
            if due and step > self.runner.no_exchange_before and self.data.anyone_goes_on():
                self.runner.run()
                if self._auto_period is not None:
                    self._auto_period.after_round(self.runner, step_ended, self._transports.intra_node)
                    if group[PRESET] != self._rule:
                        self.enter_loaded()
        if self._auto_period is not None:
            self._auto_period.count_step(step_ended)

    def _end_warmup(self) -> None:
        self._warming = False
        if self.group[OUTER]:
            parameters = list(self.replica.trainable().values())
            self.runner.own.create(parameters, with_outer_momentum=True)
            outer_momentum.restart(self.optimizer, parameters)
        self.runner.are_equal(surely=False)
        self.local_step.end_learning()

    # -- consensus; collective -----------------------------------------------------------------------------------

    def consensus_(self) -> None:
        """x_k <- (1/n) sum_j x_j on every rank, buffers too; a round in flight is completed first."""
        if not self.alone:
            self._consensus.reach_()

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Hold the workers' average inside the block, and every worker's own values again after it."""
        if self.alone:
            yield
            return
        self.runner.wait_until_read()
        with self._consensus.held():
            yield

    def consensus_distance(self) -> float:
        """Return sqrt((1/n) sum_k ||x_k - xbar||^2) of the parameters, exactly."""
        return 0.0 if self.alone else self._consensus.distance()
