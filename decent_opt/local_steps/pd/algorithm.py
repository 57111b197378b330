"""PD-SGDM: periodic decentralized SGD with momentum (arXiv 2008.10435).

Worker k takes p local steps with its own optimizer. Then one round does the following, with the mixing matrix W:

    1. Send the parameters x_k to the neighbors.
    2. Receive theirs, and average:  x_k <- sum_j w_kj x_j.
    3. Apply outer momentum, if the run uses it.

`PDSGDMAlgorithm.exchange` follows these steps, and `gossip.py` moves the bytes. With `overlap_steps=s`, steps 2 and 3
happen s optimizer steps later, in `finish_round`, and step 2 adds the change that averaging would have made.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from decent_opt.config import DecentConfig
from decent_opt.config.values import periods_of
from decent_opt.errors import ConfigError
from decent_opt.local_steps.algorithm import Algorithm, AlgorithmSetup
from decent_opt.local_steps.messages.stats import RoundStats
from decent_opt.local_steps.pd.gossip import HostGossip, OverlappedGossip, PeriodicGossip, apply_corrections
from decent_opt.local_steps.state.buffers import NonOptimizedTensors
from decent_opt.local_steps.state.param_groups import DUE, GAMMA, ROUND, STEP
from decent_opt.local_steps.state.replica import Replica
from decent_opt.monitoring import Monitor
from decent_opt.replica.bucket import Fragment
from decent_opt.replica.checksums import Checksums
from decent_opt.replica.transports import Transports
from decent_opt.theory.consensus import late_gamma
from decent_opt.topology import Peers, Topology


class PDSGDMAlgorithm(Algorithm):
    """Runs the rounds of `algorithm="pd"`."""

    def __init__(
        self, replica: Replica, setup: AlgorithmSetup, monitor: Monitor, non_optimized: NonOptimizedTensors
    ) -> None:
        super().__init__(replica, setup, monitor, non_optimized)
        self.connect(setup.topology)

    @classmethod
    def configure(
        cls, config: DecentConfig, topology: Topology, replica: Replica, transports: Transports
    ) -> tuple[None, float | None]:
        if not config.overlap_steps:
            return None, None
        if transports.each_holds_all:
            raise ConfigError(f"overlap_steps must be 0 with hosts, got {config.overlap_steps}")
        if isinstance(config.gamma, float):
            return None, config.gamma
        return None, late_gamma(topology, config.overlap_steps / min(periods_of(config.period)))

    def connect(self, topology: Topology) -> None:
        dtype = getattr(torch, self.config.message_dtype) if self.config.message_dtype else None
        intra_node = self.transports.intra_node
        if intra_node is not None and self.transports.each_holds_all:
            self.gossip: PeriodicGossip = HostGossip(self.transport, intra_node, topology, self.bucket_bytes, dtype)
        else:
            self.gossip = PeriodicGossip(self.transport, topology, self.bucket_bytes, dtype)
        self.overlapped_gossip = OverlappedGossip(self.transport, topology, self.bucket_bytes, dtype)
        self._in_flight: tuple[int, dict[str, Tensor]] | None = None  # an overlapped round's number and tensors
        self._sent: list[Tensor] = []  # their memory when it started

    def exchange(self, tensors: dict[str, Tensor], round: int, checksums: Checksums | None) -> None:
        self.own.create(self.replica.trainable().values(), with_outer_momentum=False)  # for new parameters
        if self.overlaps:
            self.compare_non_optimized(checksums)
            self._start_overlapped(tensors, round)
            return
        mixed = list(tensors.values())
        fragment = self.fragment_of(round)

        # 1. Send the parameters to the neighbors.
        self.gossip.start(mixed, round, self.own.remainders(mixed), fragment)

        # 2. Receive theirs, and average. Buffers that training changes are averaged once per pass over the model.
        stats = self.gossip.finish()
        self.recovery.after_mixing(_nonfinite_names(tensors, stats), stats, self.transport, round)
        self.compare_non_optimized(checksums)
        self.warn_if_identical(stats)
        parameters = list(self.replica.trainable().values())
        if fragment.ends_pass:
            self.non_optimized.mix_(lambda buffers: self._mix_separately(buffers, round, stats))

            # 3. Apply outer momentum.
            self.outer_step(parameters)
        self.record("gossip", round, stats, parameters)

    def _mix_separately(self, tensors: list[Tensor], round: int, stats: RoundStats) -> None:
        """Average other tensors in messages of their own, and add their cost to the round's statistics."""
        self.gossip.start(tensors, round, None, Fragment(self.fragment_of(round).graph))
        stats.include(self.gossip.finish())

    def neighbors(self, round: int) -> Peers:
        return self.gossip.peers_in(self.fragment_of(round))

    # -- overlapped rounds ---------------------------------------------------------------------------------------

    @property
    def overlaps(self) -> bool:
        return bool(self.config.overlap_steps)

    def _start_overlapped(self, tensors: dict[str, Tensor], round: int) -> None:
        """Run step 1, and schedule steps 2 and 3."""
        mixed = list(tensors.values())
        gamma = self.group[GAMMA] or 1.0
        stats = self.overlapped_gossip.start(mixed, round, self.own.remainders(mixed), self.fragment_of(round), gamma)
        stats.copy_flags()
        if self.replica.device.type == "cpu":  # on an accelerator this would synchronize, so `_receive` does it
            self.recovery.handle(_nonfinite_names(tensors, stats), stats, self.transport, round)
        self._in_flight = (round, tensors)
        self._sent = [tensor.detach() for tensor in mixed]
        self.set_entry(DUE, self.group[STEP] + self.config.overlap_steps)

    @torch.no_grad()
    def finish_round(self) -> None:
        """Run steps 2 and 3 of an overlapped round, from its messages or from corrections that were saved."""
        if self.group[DUE] is None:
            return
        self.set_entry(DUE, None)
        if self._in_flight is not None and _have_moved(list(self._in_flight[1].values()), self._sent):
            self.flush_state()  # The round's buckets would correct the old memory.
        if self._in_flight is not None:
            round, parameters = self._receive()
        else:
            self.replica.trainable()  # drops corrections that no longer fit their parameters
            saved = self.own.take_corrections()
            round = self.group[ROUND] - 1
            parameters = list(saved)
            apply_corrections(parameters, list(saved.values()), self.own.remainders(parameters), self.bucket_bytes)
        if self.fragment_of(round).ends_pass:
            self.outer_step(parameters)

    @torch.no_grad()
    def flush_state(self) -> None:
        """Wait for the round in flight, and keep its corrections in the state until they are due."""
        if self._in_flight is not None:
            _, tensors = self._in_flight
            self._receive(into=self.own.put_corrections(list(tensors.values())))

    def _receive(self, into: Sequence[Tensor] | None = None) -> tuple[int, list[Tensor]]:
        """Receive the round in flight; return its number and tensors. For `into`, see `OverlappedGossip.finish`."""
        assert self._in_flight is not None
        round, tensors = self._in_flight
        self._in_flight = None
        self._sent = []
        stats = self.overlapped_gossip.finish(into)
        nonfinite = [] if stats.reported else _nonfinite_names(tensors, stats)
        self.recovery.after_mixing(nonfinite, stats, self.transport, round)
        self.warn_if_identical(stats)
        self.record("gossip", round, stats, tensors.values())
        return round, list(tensors.values())


def _have_moved(tensors: list[Tensor], earlier: list[Tensor]) -> bool:
    """Return whether some tensors have new memory, in which their elements have the same order."""
    moved = [(new, old) for new, old in zip(tensors, earlier, strict=True) if new.data_ptr() != old.data_ptr()]
    return bool(moved) and all((new.shape, new.stride()) == (old.shape, old.stride()) for new, old in moved)


def _nonfinite_names(tensors: dict[str, Tensor], stats: RoundStats) -> list[str]:
    names = list(tensors)
    return [names[index] for index in stats.not_finite()]
