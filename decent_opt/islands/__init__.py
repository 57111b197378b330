"""Machines that find each other, join, leave and die while a run goes on. `docs/machines.md` is the manual.

optimizer = decentralize(model, optimizer, meet="10.0.0.5:29700")     # of decent_opt.integrations.ddp
hand_over(optimizer, scheduler=scheduler, sampler=sampler)            # a joiner's take on the others' state
number, members = shard(optimizer)                                    # for the next epoch's data

views, partitions                                   who is a member of the run, also after a network partition
link, listener, connections, inbox, serialization   messages, and who may send them
island, transport                                   both together; the members as workers
meeting, state, training                            to begin or join a run, what a joiner gets, the rounds
ranks, sharded                                      an island of several processes
"""

from decent_opt.islands.meeting import (
    VARIABLE,
    decentralize,
    decentralize_copies,
    decentralize_shards,
    hand_over,
    refuse_to_meet,
    shard,
)
from decent_opt.islands.state import HasState

__all__ = [
    "VARIABLE",
    "HasState",
    "decentralize",
    "decentralize_copies",
    "decentralize_shards",
    "hand_over",
    "refuse_to_meet",
    "shard",
]
