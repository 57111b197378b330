"""The interface between a worker and its algorithm, and the parts of a round that all algorithms share.

The worker (`worker.py`) decides when something happens, and the algorithm decides what is sent:

    run_round                  when a round is due; it calls `exchange`, or takes an exact average instead
    finish_round               before anything that needs the result of an overlapped round
    flush_state, on_load       before the optimizer's state is saved, and after it was loaded
    regroup                    after workers were lost or have joined

Every algorithm follows these rules:

* A round has two phases. The first encodes and sends the messages, and the second waits for them and applies them.
  Training may continue in between. Blocking PD-SGDM rounds process one bucket at a time to limit memory.
* Each bucket is one uint8 message per peer, with a header that the receiver checks (`messages/message.py`).
* State is stored where torch expects it, under keys that start with `decent_`: options and counters in `param_groups`,
  and tensors in `optimizer.state[param]`.
* State tensors are created no earlier than the first step. `torch.distributed.checkpoint` initializes an optimizer only
  if its state is empty, so it would otherwise drop the base optimizer's moments.
* Messages in flight are never lost. `state_dict`, copying and closing wait for them and keep the pending correction, so
  one rank can save on its own.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from decent_opt.communication import Transport, ring_all_reduce_bytes
from decent_opt.compression import Compressor
from decent_opt.config import DecentConfig
from decent_opt.config.buckets import bytes_of_buckets
from decent_opt.config.values import parts_for
from decent_opt.local_steps.identical_workers import IdenticalWorkersCheck
from decent_opt.local_steps.messages.stats import RoundStats, exact_average_stats
from decent_opt.local_steps.state import outer_momentum, param_groups
from decent_opt.local_steps.state.buffers import NonOptimizedTensors
from decent_opt.local_steps.state.consistency import LastMixed, digest_of
from decent_opt.local_steps.state.extremes import finite_masks, with_masks
from decent_opt.local_steps.state.last_round import LastRound
from decent_opt.local_steps.state.nonfinite import NonFiniteRecovery, nothing_left
from decent_opt.local_steps.state.optimizer_state import OF_ROUNDS, REMAINDER, OwnState
from decent_opt.local_steps.state.param_groups import DUE, GAMMA, GLOBAL, MATRIX, OUTER, ROUND, STEP, SYNC, period_now
from decent_opt.local_steps.state.period_fit import fit_in_force
from decent_opt.local_steps.state.replica import Replica
from decent_opt.local_steps.step_scale import StepScale
from decent_opt.monitoring import Monitor, RoundRecord
from decent_opt.replica.bucket import Fragment
from decent_opt.replica.checksums import Checksums
from decent_opt.replica.collectives import average_
from decent_opt.replica.transports import Transports
from decent_opt.topology import Peers, Topology


@dataclass(frozen=True)
class AlgorithmSetup:
    """A validated choice of algorithm and options; `setup.make_setup` creates it.

    Attributes:
        algorithm: the class that runs the rounds.
        config: the options in force, including those of the preset.
        compressor: None if parameters are sent uncompressed.
        gamma: the consensus step size; None if workers move all the way to their neighbors' mean.
    """

    algorithm: type[Algorithm]
    config: DecentConfig
    transports: Transports
    topology: Topology
    compressor: Compressor | None
    gamma: float | None


class Algorithm(ABC):
    """Base class of the algorithms that exchange parameters; one instance runs the rounds of one worker.

    Args:
        replica: the optimizer's parameters. Its parameter groups hold the hyperparameters and counters.
        setup: the options that all workers have agreed on.
        monitor: receives one record per exchange.
        non_optimized: the model's tensors that no optimizer updates.

    Attributes:
        state_keys: the per-parameter entries that the algorithm keeps in the optimizer's state.
        step_scale: measures the factor on the local steps; None if they are not scaled.
        masked: the parameters that had entries of -inf at the start or the last load.
        matrix: a digest of the mixing matrices in force.
        last_round: the parameters that the last round exchanged. During a round, it describes the previous one.
        no_exchange_before: a step number. After the loss of a peer, some workers are ahead of others, and nothing is
            exchanged until all have reached this step.
    """

    state_keys: ClassVar[tuple[str, ...]] = ()
    step_scale: StepScale | None = None

    def __init__(
        self, replica: Replica, setup: AlgorithmSetup, monitor: Monitor, non_optimized: NonOptimizedTensors
    ) -> None:
        self.replica = replica
        self.optimizer = replica.optimizer
        self.config = setup.config
        self.compressor = setup.compressor
        self.transports = setup.transports
        self.matrix = digest_of(setup.topology)
        self.monitor = monitor
        self.non_optimized = non_optimized
        self.no_exchange_before = -1
        self.bucket_bytes = bytes_of_buckets(setup.config)
        self.own = OwnState(self.optimizer, self.state_keys)
        self.recovery = NonFiniteRecovery(replica, raises=setup.config.on_nonfinite == "raise")
        self.last_mixed = LastMixed(replica.trainable(), self.bucket_bytes)
        self.last_round = LastRound(replica)
        self.masked: list[Tensor] = []
        self._identical_workers = IdenticalWorkersCheck()
        non_optimized.rounds = 0
        replica.on_change = self.own.fit

    # -- what every algorithm implements -------------------------------------------------------------------------

    @classmethod
    @abstractmethod
    def configure(
        cls, config: DecentConfig, topology: Topology, replica: Replica, transports: Transports
    ) -> tuple[Compressor | None, float | None]:
        """Validate the options, and return the compressor and gamma. Does not communicate.

        Raises:
            ConfigError: the algorithm does not support these options.
        """

    @abstractmethod
    def connect(self, topology: Topology) -> None:
        """Set up the exchange over `self.transports`. Called by the constructor, and again by `regroup`."""

    @abstractmethod
    def exchange(self, tensors: dict[str, Tensor], round: int, checksums: Checksums | None) -> None:
        """Run one round of the method on these tensors, or start it if it overlaps with the next steps.

        Args:
            checksums: of the non-optimized tensors, to be passed to `compare_non_optimized`.
        """

    @abstractmethod
    def finish_round(self) -> None:
        """Wait for the round in flight, if there is one, and complete it."""

    @abstractmethod
    def flush_state(self) -> None:
        """Write everything that a resumed run needs into the optimizer's state, including messages in flight.

        This waits only for messages that the peers have already posted, so one rank can save on its own.
        """

    @abstractmethod
    def neighbors(self, round: int) -> Peers:
        """Return the peers that this worker exchanges with in a round."""

    # -- what an algorithm may override --------------------------------------------------------------------------

    def on_load(self, fresh: bool = False) -> None:
        """Adopt the optimizer's state after it was loaded, or at the start of a new run (`fresh`)."""
        self.own.know(self.replica.every_parameter().values())
        self.own.fit(self.replica.trainable())
        self.masked = with_masks([*self.replica.parameters().values()])
        self.last_round.on_load()
        if self.last_round.is_recorded:
            # The next round must average the parameters that were frozen since the saved run's last round.
            parameters = self.last_round.parameters
            self.own.fit(parameters)
            if parameters.keys() != self.last_mixed.tensors.keys() & self.replica.parameters().keys():
                self.last_mixed = LastMixed(parameters, self.bucket_bytes)

    def on_synchronized(self, verified: bool = True) -> None:  # noqa: B027
        """Restart from identical replicas: after an exact average, or at the end of the warm-up.

        Args:
            verified: False if the replicas are identical only provided that they started out identical.
        """

    def needs_exact_average(self, round: int) -> bool:
        """Return whether this round must be an exact average. Overrides may be collective."""
        return param_groups.is_exact_average(round, self.group[GLOBAL], self.parts)

    def uninitialized(self, tensors: dict[str, Tensor]) -> list[str]:
        """Return the names of the tensors that must be averaged exactly before they can be exchanged."""
        return []

    @property
    def overlaps(self) -> bool:
        """Whether messages can travel while the workers compute their next steps."""
        return True

    def codec_seconds_per_element(self) -> float:
        """Measure what an element adds to the arithmetic of a round; 0 if that is small beside its transfer."""
        return 0.0

    # -- rounds --------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def run_round(self) -> None:
        """Run the next round: the algorithm's own exchange, or an exact average if one is due. Collective."""
        self.finish_round()
        round = self.group[ROUND]
        exact = self.needs_exact_average(round)
        self.replica.agree(self.transport, now=exact)
        tensors = self._mixed_tensors()
        self._check_mixed_tensors(tensors, round, exact)
        self.set_entry(ROUND, round + 1)
        checksums = self.non_optimized.look(exact, self.overlaps)
        with self.finite_masks():
            if exact:
                self._run_exact_round(tensors, round, checksums)
            else:
                self.exchange(tensors, round, checksums)
        # A round that took an exact average instead of its exchange has made the unfrozen parameters equal too.
        if names := self.uninitialized(tensors):
            unfrozen = self.last_round.left_out()
            self.own.create([tensors[name] for name in names if id(tensors[name]) in unfrozen], bool(self.group[OUTER]))
        self.last_round.record(self.replica.mixed)

    def _run_exact_round(self, tensors: dict[str, Tensor], round: int, checksums: Checksums | None) -> None:
        stats = self.average_(tensors, round)
        self.compare_non_optimized(checksums)
        self.non_optimized.make_equal_(self.transport, self.bucket_bytes)
        parameters = list(self.replica.trainable().values())
        self.on_synchronized()
        self.outer_step(parameters)
        self.record("average", round, stats, parameters)

    @torch.no_grad()
    def regroup(self, setup: AlgorithmSetup) -> None:
        """Continue with another set of workers, from their exact average. Collective among them.

        Only the transports and the topology are taken from `setup`. The options and gamma stay as they are.
        """
        # Drop the round in flight, since some of its peers are gone.
        self.transports = setup.transports
        self.matrix = digest_of(setup.topology)
        self.connect(setup.topology)
        self.recovery.lost_for = 0
        self.non_optimized.rounds = 0
        self.own.take_corrections()

        # Continue from the counters of the worker that is furthest ahead.
        counters = self.transport.gather((self.group[STEP], self.group[ROUND]))
        step = max(step for step, _ in counters)
        round = max(round for _, round in counters)
        self.set_entry(ROUND, round)
        self.set_entry(DUE, None)
        self.set_entry(MATRIX, self.matrix)

        self.replica.agree(self.transport, now=True)
        tensors = self._mixed_tensors()
        parameters = list(self.replica.trainable().values())
        with self.finite_masks():
            stats = self.average_(tensors, round)
        self.non_optimized.agree(self.transport)
        self.non_optimized.make_equal_(self.transport, self.bucket_bytes)
        self.restart_outer_momentum()
        self.on_synchronized()
        self.record("average", round, stats, parameters)
        self.no_exchange_before = step

    def _mixed_tensors(self) -> dict[str, Tensor]:
        """Return the trainable parameters, and the optimizer state that is averaged with them."""
        with_momenta = self.group[SYNC] == "average"
        trainable = self.replica.trainable()
        entries = self.replica.shared_entries(self.transport, momenta=with_momenta)
        return trainable | entries if entries else trainable

    def _check_mixed_tensors(self, tensors: dict[str, Tensor], round: int, exact: bool) -> None:
        """Verify that all workers mix the same tensors after a change, such as freezing or a new parameter group.

        Parameters that are no longer mixed have diverged since the last round, so they are averaged exactly, once.
        """
        uninitialized = [] if exact else self.uninitialized(tensors)
        if exact or uninitialized or self.last_mixed.differs(tensors):
            # Before an exact average all workers compare anyway. Otherwise the neighbors have to be notified.
            peers = None if exact else self.neighbors(round)
            self.last_mixed.agree(tensors, uninitialized, self.transport, peers, round)
            frozen = {f"{i} of what was frozen": t for i, t in enumerate(self.no_longer_mixed(tensors))}
            self.average_(frozen, round)
        self.last_mixed.tensors = tensors

    # -- building blocks for the algorithms ----------------------------------------------------------------------

    @property
    def transport(self) -> Transport:
        """The transport to the other workers. `regroup` replaces it."""
        return self.transports.inter_node

    @property
    def group(self) -> dict[str, Any]:
        """The first parameter group, whose hyperparameters and counters are in force."""
        return param_groups.in_force(self.optimizer)

    @property
    def parts(self) -> int:
        """The number of rounds that exchange the whole model once.

        With `parts=None` or `period="auto"` it follows the period, also if the script changes that.
        """
        if self.config.parts is not None and not isinstance(self.config.period, str):
            return self.config.parts
        fit = fit_in_force(self.optimizer)
        return parts_for(period_now(self.group)) if fit is None else fit.parts

    @property
    def gamma(self) -> Any:
        """The consensus step size of the next round; None if the algorithm has none."""
        return self.group[GAMMA]

    @property
    def codec(self) -> str | None:
        """The compressor's name and options; None if parameters are sent uncompressed."""
        return None if self.compressor is None else self.compressor.spec

    def fragment_of(self, round: int) -> Fragment:
        """Return the part of the model that a round exchanges."""
        return Fragment.of(round, self.parts)

    def set_entry(self, name: str, value: float | str | None) -> None:
        """Write an entry into every parameter group."""
        for group in self.optimizer.param_groups:
            group[name] = value

    def no_longer_mixed(self, tensors: dict[str, Tensor]) -> list[Tensor]:
        """Return the parameters that were mixed in the last round and are not in `tensors`."""
        current = {id(t) for t in tensors.values()}
        known = {id(t) for t in self.replica.parameters().values()}  # a parameter may have been replaced
        return [t for t in self.last_mixed.tensors.values() if id(t) in known - current]

    def finite_masks(self) -> AbstractContextManager[None]:
        """Return a context in which the entries of -inf in `masked` parameters do not count as divergence."""
        states = [self.optimizer.state.get(parameter, {}) for parameter in self.masked]
        return finite_masks(self.masked, [state[key] for state in states for key in OF_ROUNDS & state.keys()])

    def compare_non_optimized(self, checksums: Checksums | None) -> None:
        """Find out which non-optimized tensors training has changed. Collective in some rounds."""
        self.non_optimized.compare(self.transport, checksums, self.overlaps)

    def average_(self, tensors: dict[str, Tensor], round: int) -> RoundStats:
        """Replace each tensor by its exact mean over the workers whose values are finite. Collective."""
        began = time.perf_counter()
        names = list(tensors)
        nonfinite: list[int] = []
        remainders = self.own.remainders(list(tensors.values()))
        sent, used = average_(self.transport, list(tensors.values()), self.bucket_bytes, remainders, nonfinite.extend)
        stats = exact_average_stats(sent, began)
        shares = used.tolist()
        all_used = all(share == 1 for share in shares)
        self.recovery.handle([names[i] for i in nonfinite], stats, self.transport, round, all_used)
        if 0 in shares:
            raise nothing_left("on any worker", stats, self.transport, round)
        return stats

    def initialize_unfrozen(self, tensors: dict[str, Tensor], round: int) -> None:
        """Average the `uninitialized` parameters, which have already diverged, and create their state.

        All workers have compared the tensors that they mix, so they find the same parameters.
        """
        new = {name: tensors[name] for name in self.uninitialized(tensors)}
        if new:
            stats = self.average_(new, round)
            self.own.create(new.values(), bool(self.group[OUTER]))
            self.record("average", round, stats, new.values())

    def outer_step(self, parameters: Sequence[Tensor]) -> None:
        """Apply outer momentum, if the run uses it."""
        beta = self.group[OUTER]
        if not beta:
            return
        state = self.optimizer.state
        for parameter in parameters:
            if outer_momentum.X_PREV in state.get(parameter, {}):
                outer_momentum.apply_(state[parameter], parameter, beta, state[parameter].get(REMAINDER))
        # Outer momentum starts here for parameters that were unfrozen since the last round.
        self.own.create(self.replica.trainable().values(), with_outer_momentum=True)

    def restart_outer_momentum(self) -> None:
        """Restart outer momentum from the current parameters, if the run uses it."""
        if self.group[OUTER]:
            parameters = list(self.replica.trainable().values())
            self.own.create(parameters, with_outer_momentum=True)
            outer_momentum.restart(self.optimizer, parameters)

    def warn_if_identical(self, stats: RoundStats) -> None:
        """Warn if all workers sent the same messages at the start.

        Call this in every round: on an accelerator the result is read a round later, to avoid a host synchronization.
        """
        self._identical_workers.warn_if_identical(stats, self.replica.device, self.transport)

    def record(self, kind: str, round: int, stats: RoundStats, mixed: Iterable[Tensor]) -> None:
        """Emit the record of an exchange of these parameters or gradients."""
        is_gossip = kind == "gossip"
        record = RoundRecord(
            kind=kind,
            step=self.group[STEP] + (kind == "gradient"),  # gradients are averaged before their step is counted
            round=round,
            bytes_sent=stats.sent,
            bytes_received=stats.received,
            allreduce_bytes=ring_all_reduce_bytes(sum(t.nbytes for t in mixed), self.transport.size),
            encode_seconds=stats.encode_seconds,
            wait_seconds=stats.wait_seconds,
            decode_seconds=stats.decode_seconds,
            distance=stats.spread if is_gossip else None,
            compressor=self.codec if is_gossip else None,
            gamma=self.gamma if is_gossip else None,
            error=stats.error,
            not_finite=stats.reported,
            workers=self.transport.size,
            overlapped_seconds=stats.overlapped_seconds,
        )
        self.monitor.emit(record)
