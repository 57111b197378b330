"""Elastic training: machines (islands) can join, leave or fail during a run. See `docs/elastic.md`.

optimizer = decentralize(model, optimizer, meet="10.0.0.5:29700")     # from decent_opt.integrations.ddp
hand_over(optimizer, scheduler=scheduler, sampler=sampler)            # a joiner loads the members' state
number, members = shard(optimizer)                                    # for the next epoch's data

views, partitions                                   membership, also after a network partition
link, listener, connections, inbox, serialization   messages and authentication
island, transport                                   membership and messages combined; the members as a `Transport`
rendezvous, state, training                         starting or joining a run, state transfer to joiners, rounds
ranks, sharded                                      islands with several ranks
"""

from decent_opt.config.switches import check_not_elastic as refuse_to_meet
from decent_opt.islands.rendezvous import (
    VARIABLE,
    decentralize,
    decentralize_copies,
    decentralize_shards,
    hand_over,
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
