"""The transports of workers that are hosts: one for the sum of a host's gradients, and one between unequal hosts."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from decent_opt.communication.distributed import DistributedPending, DistributedTransport
from decent_opt.communication.groups import HOST_CHANNELS


def connect_hosts(
    world: DistributedTransport, hosts: list[list[int]]
) -> tuple[DistributedTransport, DistributedTransport]:
    """Return this rank's transports across hosts and inside its host, given each host's global ranks. Collective."""
    own = next(ranks for ranks in hosts if dist.get_rank() in ranks)
    if len(set(map(len, hosts))) > 1:
        across: DistributedTransport = UnequalHostsTransport(world, hosts)
    else:
        across = DistributedTransport(None, world.timeout, members=[one[own.index(dist.get_rank())] for one in hosts])
    return across, DistributedTransport(None, world.timeout, members=own)


class UnequalHostsTransport(DistributedTransport):
    """A transport between hosts with different numbers of ranks. Its averages weight each host by its ranks.

    Only the first ranks of a host have a counterpart on every other host, so the others post nothing. Collectives run
    on all ranks instead: those of a host hold the same values, so their plain mean is the weighted mean of the hosts.

    Attributes:
        hosts: The global ranks of each host.
        weights: The number of ranks of each host.
        all_ranks: The transport to all ranks.
    """

    all_ranks: DistributedTransport | None = None  # The constructor still gathers in its own group.

    def __init__(self, world: DistributedTransport, hosts: list[list[int]]) -> None:
        me = dist.get_rank()
        host, place = next((host, ranks.index(me)) for host, ranks in enumerate(hosts) if me in ranks)
        counterparts = [ranks[place % len(ranks)] for ranks in hosts]
        self.hosts = hosts
        self.weights = [len(ranks) for ranks in hosts]
        self._sends = self.fills_in_part = place < min(self.weights)
        super().__init__(None, world.timeout, members=counterparts if self._sends else [me])
        self.rank, self.size, self.in_world = host, len(hosts), counterparts
        self.all_ranks = world
        self.is_long = False  # Its averages run on all ranks.

    def post(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], round: int) -> DistributedPending:
        return super().post(sends, receives, round) if self._sends else DistributedPending(self, [], {}, {}, round)

    def average_(self, tensors: Sequence[Tensor]) -> int:
        assert self.all_ranks is not None
        return self.all_ranks.average_(tensors)

    def broadcast_(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        assert self.all_ranks is not None
        self.all_ranks.broadcast_(tensors, self.hosts[source][0])

    def gather[Item](self, item: Item) -> list[Item]:
        if self.all_ranks is None:
            return super().gather(item)
        items = self.all_ranks.gather(item)
        return [items[rank] for rank in self.in_world]

    def wait_up_to(self, seconds: float) -> None:
        super().wait_up_to(seconds)
        if self.all_ranks is not None:
            self.all_ranks.wait_up_to(seconds)

    def close(self) -> None:
        super().close()
        if self.all_ranks is not None:
            self.all_ranks.close()


class GradientTransport(DistributedTransport):
    """Carries the gradients of a host's ranks and their votes, and nothing else, since a vote may stay open."""

    def __init__(self, inside: DistributedTransport) -> None:
        super().__init__(None, inside.timeout, members=inside.in_world, channels=HOST_CHANNELS)

    def start_sum_(self, tensors: list[Tensor]) -> Callable[[], None]:
        """Start to sum flat tensors of one dtype in place. With NCCL, the returned function only orders the stream."""
        device = tensors[0].device
        if device.type == "cpu" or self.is_stream_ordered(device):
            works = [self._guarded(partial(self.group.allreduce_coalesced, tensors), None, -1)]
        else:  # gloo coalesces only CPU tensors.
            works = [self._guarded(partial(self.group.allreduce, [tensor]), None, -1) for tensor in tensors]

        def wait() -> None:
            while works:
                self._collective(works.pop().wait, self.carries)

        return wait

    def vote(self, values: Sequence[int], patience: float | None = None) -> list[int] | None:
        """Return the maximum of each value over the ranks, or on all ranks None if any of them has lost patience.

        A rank that has waited `patience` seconds for the others says so in a second all-reduce, and goes on without
        them. Its vote is still the one that their next call meets.
        """
        maxima = torch.tensor(values, dtype=torch.int64, device="cpu")
        work = self._guarded(partial(self.group.allreduce, maxima, dist.ReduceOp.MAX), None, -1)
        if patience is None:
            self._collective(work.wait, "the other ranks of this host to reach the optimizer's step")
        else:
            with suppress(RuntimeError):  # The next call reports any error but the timeout.
                work.wait(timedelta(seconds=patience))
        has_left = patience is not None and not work.is_completed()
        has_any_left = self.start_maximum_(torch.tensor([int(has_left)], device="cpu"))
        return None if has_left or has_any_left() else maxima.tolist()
