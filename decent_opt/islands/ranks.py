"""The ranks of one island. Rank 0 communicates with the other islands, and the other ranks copy its changes.

    before a step    rank 0 switches to the next view, if one is due
    after a step     rank 0 runs the round
    after either     rank 0 reports whether the parameters changed, and if so, broadcasts them

With DDP, the ranks stay bit-identical because their gradients are averaged. An island may also have a single rank.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol, cast

import torch
import torch.distributed as dist
from torch import nn

from decent_opt.communication import DistributedTransport, Transport, agreement
from decent_opt.islands.serialization import deserialize, serialize
from decent_opt.islands.state import SmallState, share_of
from decent_opt.islands.termination import TerminationSignal
from decent_opt.islands.training import IslandTraining
from decent_opt.local_steps.state.optimizer_state import HasState
from decent_opt.local_steps.state.param_groups import DUE, ROUND
from decent_opt.local_steps.step_scale import Measured
from decent_opt.optim import Decentralized
from decent_opt.replica.collectives import broadcast_

# What rank 0 may have changed: parameters and buffers; or the moments and the counters, too.
VALUES, EVERYTHING = 1, 2


class SharedModel(Protocol):
    """The model of an island's ranks."""

    def scatter(self, moments: bool) -> None:
        """Send rank 0's parameters, buffers and, with `moments`, base optimizer state to all ranks. Collective."""


class CopiedModel:
    """A model of which each rank has a copy, as with DDP.

    Args:
        model: This rank's copy.
        optimizer: The optimizer of its parameters.
        intra_node: The connection to the ranks of the island.
    """

    def __init__(self, model: nn.Module, optimizer: Decentralized, intra_node: DistributedTransport) -> None:
        self._model, self._optimizer, self._inside = model, optimizer, intra_node

    def scatter(self, moments: bool) -> None:
        """See `SharedModel`."""
        if moments:
            self._scatter_all()
            return
        tensors = [*self._model.parameters(), *self._model.buffers()]
        with torch.no_grad():
            broadcast_(self._inside, [tensor.detach() for tensor in tensors], self._optimizer.local_worker.bucket_bytes)

    def _scatter_all(self) -> None:
        gives = self._inside.rank == 0
        text, tensors = serialize(share_of(self._model, self._optimizer.base, 0, 1))
        layouts = [(tuple(tensor.shape), tensor.dtype) for tensor in tensors]
        received = self._inside.gather((text, layouts) if gives else None)[0]
        text, layouts = cast("tuple[str, list[Any]]", received)
        if not gives:
            tensors = [torch.empty(shape, dtype=dtype) for shape, dtype in layouts]
        tensors = [tensor.cpu().contiguous() for tensor in tensors]
        for tensor in tensors:
            dist.broadcast(tensor, group=self._inside.group, group_src=0)
        if not gives:
            state = deserialize(text, tensors)
            self._model.load_state_dict(state["model"])
            self._optimizer.load_state_dict({**self._optimizer.base.state_dict(), "state": state["optimizer"]})


class IslandRanks:
    """One rank of an island. Construction is collective.

    Args:
        optimizer: An optimizer that has no peers yet.
        intra_node: The connection to the ranks of the island.
        shared: The model of these ranks, or None if there is only one rank.
        begin_or_join: Starts or joins a run. Only rank 0 calls it.

    Attributes:
        place: The index of this island and the number of islands.

    Raises:
        ConfigError: On every rank, if the run rejects this island.
    """

    def __init__(
        self,
        optimizer: Decentralized,
        intra_node: Transport,
        shared: SharedModel | None,
        begin_or_join: Callable[[], IslandTraining],
    ) -> None:
        self._optimizer, self._inside, self._shared = optimizer, intra_node, shared
        self._training: IslandTraining | None = None
        with agreement(intra_node):
            if intra_node.rank == 0:
                self._training = begin_or_join()
        # Rounds also change such entries of the optimizer's state, see `replica.WEIGHT_LIKE_STATE`.
        self._has_weight_like_state = bool(optimizer.local_worker.replica.weight_like)
        self._small_state = SmallState(optimizer) if self._training is None else self._training.small_state
        self.place, self._seen, self._life = (0, 1), self._now(), self._name()
        if shared is not None:
            self._take_state_of_rank_0(shared)
            optimizer.local_worker.data.may_be_uneven = False
            optimizer.local_worker.local_step.workers = lambda: self.place[1]
            optimizer.after_change = lambda: shared.scatter(self._has_weight_like_state)
        self._termination = TerminationSignal(self._leave, at_once=intra_node.size == 1)
        self._agree()
        optimizer.register_step_post_hook(lambda *_: self._end_step())

    def surviving(self) -> AbstractContextManager[None]:
        """See `IslandTraining.surviving`."""
        return nullcontext() if self._training is None else self._training.surviving()

    def before_step(self) -> None:
        """Admit joiners on rank 0, and copy its changes to the other ranks."""
        self._termination.begin_step()
        if self._training is not None:
            self._training.before_step()
        self._agree()

    def hand_over(self, extra: dict[str, HasState]) -> None:
        """See `rendezvous.hand_over`."""
        self._small_state.hand_over(extra)

    def shard(self) -> tuple[int, int]:
        """Return this rank's index and the number of ranks, assuming that all islands are the size of this one."""
        (number, islands), intra_node = self.place, self._inside
        return number * intra_node.size + intra_node.rank, islands * intra_node.size

    def close(self) -> None:
        """Leave the run."""
        self._termination.forget()
        if self._training is not None:
            self._training.close()

    def _leave(self) -> None:
        if self._training is not None:
            self._training.close(at_once=True)

    def _end_step(self) -> None:
        if self._agree():
            self._termination.received = True  # if any rank received the signal, all leave together
        self._termination.end_step()

    def _now(self) -> tuple[Any, ...]:
        """Return a value that changes whenever a round or a membership change may have modified the parameters."""
        group = self._optimizer.param_groups[0]
        return group[ROUND], group[DUE], None if self._training is None else self._training.view.number

    def _name(self) -> str:
        """Return the island's name, which changes when it joins another partition and loads its state."""
        return "" if self._training is None else self._training.island.me.name

    def _agree(self) -> bool:
        """Copy rank 0's changes to all ranks, and return whether any rank received the signal to leave."""
        if self._training is not None:
            self.place = self._training.place
        if self._shared is None:
            return self._termination.received
        now, life = self._now(), self._name()
        changed = 0 if self._training is None else EVERYTHING if life != self._life else VALUES * (now != self._seen)
        self._seen, self._life = now, life
        changed, told_to_leave, *place = self._tell(changed)
        self.place = place[0], place[1]
        if changed == EVERYTHING:
            self._take_state_of_rank_0(self._shared)
        elif changed == VALUES:
            self._shared.scatter(self._has_weight_like_state)
        return bool(told_to_leave)

    def _tell(self, what: int) -> list[int]:
        """Share what rank 0 changed, its `place` and step factor, and whether any rank received the signal to leave."""
        assert isinstance(self._inside, DistributedTransport)
        place = self.place if self._training is not None else (0, 0)
        source = None if self._training is None else self._training.optimizer.local_worker.algorithm.step_scale
        measured = Measured() if source is None else source.measured
        numbers = torch.tensor([what, int(self._termination.received), *place, *measured], dtype=torch.float64)
        dist.all_reduce(numbers, op=dist.ReduceOp.MAX, group=self._inside.group)
        if (scale := self._optimizer.local_worker.algorithm.step_scale) is not None:
            scale.measured = Measured(*numbers[4:].tolist())
        return [int(number) for number in numbers[:4].tolist()]

    def _take_state_of_rank_0(self, shared: SharedModel) -> None:
        """Copy the model, moments, counters and handed-over state from rank 0, which may have joined a run."""
        shared.scatter(moments=True)
        rest = self._inside.gather(None if self._training is None else self._small_state.pack())[0]
        if self._training is None:
            self._small_state.take(rest)
