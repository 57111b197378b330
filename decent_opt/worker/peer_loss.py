"""Going on without other workers: after the loss of a peer, and when the data of some has ended.

After a loss the workers that are left get another transport and another graph. See `docs/faults.md` for the whole;
`communication/roll_call.py` finds out who is left.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol, TypeAlias

import torch

from decent_opt.algorithms.base import Algorithm
from decent_opt.algorithms.setup import make_gossip
from decent_opt.communication import DistributedTransport, RollCall, SurvivorsTransport, agreement, global_rank
from decent_opt.errors import ConfigError, PeerLost
from decent_opt.state.consistency import digest_of
from decent_opt.state.sharding import Transports
from decent_opt.topology import make_topology

logger = logging.getLogger(__name__)

Surviving: TypeAlias = Callable[[], AbstractContextManager[None]]
"""Opens a block around an exchange. If a peer is lost in it, then with `on_peer_loss="continue"` the others average
exactly, and the block ends without an error."""


class ElasticGroup(Protocol):
    """The workers of a run, of whom some may be lost and others may come."""

    runner: Algorithm

    def surviving(self) -> AbstractContextManager[None]:
        """See `Surviving`."""
        ...

    def before_step(self) -> None:
        """Called before each step; newcomers may be taken in here."""

    def close(self) -> None:
        """Leave the group."""


class PeerLossRecovery:
    """One rank of a group that goes on when others are lost; construction is collective.

    Args:
        runner: gets the transport and the graph of the workers that are left.
        transports: those of the rounds.

    Raises:
        ConfigError: the survivors could not go on in this setting; every rank raises.
    """

    def __init__(self, runner: Algorithm, transports: Transports) -> None:
        self.runner, self._config, transport = runner, runner.config, transports.inter_node
        with agreement(transport):
            problem = None
            if not isinstance(transport, DistributedTransport) or transports.intra_node is not None:
                problem = "on processes without hosts"
            elif self._config.message_path == "device" or not transport.is_on_gloo:
                problem = "with messages over gloo"
            elif not isinstance(self._config.topology, str):
                problem = "with a topology by name, which can be made for any number of workers"
            if problem is not None:
                raise ConfigError(f'on_peer_loss: "continue" works {problem}; use "raise"')
        self._in_world = [global_rank(transport, rank) for rank in range(transport.size)]
        self._roll = RollCall(transport, self._config.timeout)

    @contextmanager
    def surviving(self) -> Iterator[None]:
        """See `Surviving`."""
        try:
            yield
        except PeerLost as error:
            self._regroup(error)

    def _regroup(self, error: PeerLost) -> None:
        """Find the workers that are left, and go on with them; again if another one is lost meanwhile.

        Raises:
            PeerLost: this rank is alone, or in the smaller part.
        """
        began, before, missed = time.perf_counter(), len(self._roll.members), error
        broken = self.runner.transport
        while True:
            listed, store = self._roll.survivors(missed)
            try:
                topology = make_topology(self._config.topology, len(listed))
            except ConfigError:  # a hypercube of seven
                topology = make_topology("ring", len(listed))
            try:
                place = listed.index(self._roll.rank)
                names = [self._in_world[rank] for rank in listed]
                inter_node = SurvivorsTransport(store, place, len(listed), self._config.timeout, in_world=names)
                transports = Transports(inter_node)
                gossip = make_gossip(self._config, transports, topology)
                self.runner.regroup(transports.inter_node, gossip, digest_of(topology))
                break
            except PeerLost as another:
                missed = another
        broken.close()  # else the end of the program would wait for the lost peer in its group, where that is NCCL's
        logger.warning(
            "rank %d of the start: %s; %d of %d go on with the topology %s, after %.1f s",
            *(self._in_world[self._roll.rank], error, len(listed), before, topology.name, time.perf_counter() - began),
        )

    def before_step(self) -> None:
        """Does nothing: nobody can join."""

    def close(self) -> None:
        """Stop answering the others' roll calls."""
        self._roll.close()


class UnevenData:
    """Do other workers still have batches? Outside `until_all_are_done` all have some.

    Attributes:
        has_batches: has this worker any left? None outside `until_all_are_done`.
        over: has no worker any left?
        may_be_uneven: False for the ranks of one island, which have to take all steps together.
    """

    def __init__(self, runner: Algorithm) -> None:
        self.runner = runner
        self.has_batches: bool | None = None
        self.over, self.may_be_uneven = False, True

    @contextmanager
    def until_all_are_done(self, empty_step: Callable[[], object]) -> Iterator[None]:
        """After the block call `empty_step` until no worker has a batch left; all leave at the same step.

        Raises:
            ConfigError: this worker's data may not be uneven.
        """
        if not self.may_be_uneven:
            raise ConfigError("join: allowed with meet are islands of one rank, got several; give all as many batches")
        self.has_batches, self.over = True, self.runner.transport.size == 1
        try:
            yield
            self.has_batches = False
            while not self.over:
                empty_step()
        finally:
            self.has_batches, self.over = None, False

    def anyone_goes_on(self) -> bool:
        """Has any worker still batches? Call it before each exchange; collective inside `until_all_are_done`."""
        if self.has_batches is None or self.over:
            return not self.over
        active = torch.tensor([float(self.has_batches)]).to(self.runner.replica.device)
        self.runner.transport.average_([active])
        self.over = not bool(active)
        return not self.over
