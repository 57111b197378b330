"""What a worker does when a peer dies.

By default, a lost peer raises `PeerLost` on every rank. With `on_peer_loss="continue"`, `PeerLossRecovery` catches it:

    1. A roll call finds the workers that remain (`communication/peer_loss.py`).
    2. They create a new transport, and a topology for their number.
    3. They continue from their exact average (`Algorithm.regroup`).

`docs/local-steps.md` describes this for users. Islands, which can also join a run, implement `ElasticGroup` in
`islands/`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

from decent_opt.communication import (
    DistributedTransport,
    RollCall,
    SurvivorsTransport,
    Transport,
    agreement,
    global_rank,
)
from decent_opt.communication.transport import DEFAULT_TIMEOUT
from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError, PeerLost
from decent_opt.replica.transports import Transports
from decent_opt.topology import Topology

logger = logging.getLogger(__name__)

type Surviving = Callable[[], AbstractContextManager[None]]
"""Returns a context for an exchange. If a peer is lost inside it and the run is elastic, the remaining workers regroup,
and the block ends early without an error."""


class ElasticGroup(Protocol):
    """A set of workers that can lose members, and perhaps gain new ones."""

    def surviving(self) -> AbstractContextManager[None]:
        """Return a context for an exchange, see `Surviving`."""
        ...

    def before_step(self) -> None:
        """Admit workers that want to join. Called before each step."""

    def close(self) -> None:
        """Leave the group."""


class PeerLossRecovery:
    """Lets one rank continue after other ranks are lost. Construction is collective.

    Args:
        regroup: continues training over a new transport, and returns the new topology.

    Raises:
        ConfigError: the remaining workers could not continue in this setting. Every rank raises.
    """

    def __init__(self, config: DecentConfig, transports: Transports, regroup: Callable[[Transport], Topology]) -> None:
        transport = transports.inter_node
        with agreement(transport):
            problem = None
            if not isinstance(transport, DistributedTransport) or transports.intra_node is not None:
                problem = "workers that are processes, without hosts"
            elif config.message_path == "device" or not transport.is_on_gloo:
                problem = "messages over gloo"
            elif not isinstance(config.topology, str):
                problem = "a named topology, which can be rebuilt for any number of workers"
            if problem is not None:
                raise ConfigError(f'on_peer_loss="continue" requires {problem}. Use "raise".')
        self._transport = transport
        self._timeout = config.timeout or DEFAULT_TIMEOUT
        self._regroup = regroup
        self._global_ranks = [global_rank(transport, rank) for rank in range(transport.size)]
        self._roll = RollCall(transport, self._timeout)

    @contextmanager
    def surviving(self) -> Iterator[None]:
        """Return a context for an exchange, see `Surviving`."""
        try:
            yield
        except PeerLost as error:
            self._recover(error)

    def _recover(self, error: PeerLost) -> None:
        """Regroup with the remaining workers, and start over if another one is lost meanwhile.

        Raises:
            PeerLost: this rank is alone, or in the smaller part of a partition.
        """
        began = time.perf_counter()
        size_before = len(self._roll.members)
        last_error = error
        while True:
            survivors, store = self._roll.survivors(last_error)
            try:
                rank = survivors.index(self._roll.rank)
                names = [self._global_ranks[survivor] for survivor in survivors]
                transport = SurvivorsTransport(store, rank, len(survivors), self._timeout, in_world=names)
                topology = self._regroup(transport)
                break
            except PeerLost as another:
                last_error = another
        # Otherwise an NCCL group would make the process wait for the lost peer when it exits.
        self._transport.close()
        self._transport = transport
        logger.warning(
            "original rank %d: %s; %d of %d workers continue with the topology %s after %.1f s",
            self._global_ranks[self._roll.rank],
            error,
            len(survivors),
            size_before,
            topology.name,
            time.perf_counter() - began,
        )

    def before_step(self) -> None:
        """Do nothing, since no worker can join."""

    def close(self) -> None:
        """Stop answering roll calls."""
        self._roll.close()
