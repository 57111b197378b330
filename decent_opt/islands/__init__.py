"""Elastic training: machines (islands) can join, leave or fail during a run. See `docs/elastic.md`.

optimizer = decentralize(model, optimizer, meet="10.0.0.5:29700")     # from decent_opt.integrations.ddp
hand_over(optimizer, scheduler=scheduler, sampler=sampler)            # a joiner loads the members' state
number, members = shard(optimizer)                                    # for the next epoch's data

views, partitions                                   membership, also after a network partition
link, listener, connections, serialization          messages and authentication
island, transport                                   membership and messages combined; the members as a `Transport`
rendezvous, state, training                         starting or joining a run, state transfer to joiners, rounds
ranks, sharded                                      islands with several ranks
"""

# ruff: noqa: F401 (the names outside `__all__` are for the integrations)
from decent_opt.islands.rendezvous import (
    VARIABLE,
    decentralize,
    decentralize_copies,
    decentralize_shards,
    hand_over,
    shard,
)

__all__ = ["decentralize", "hand_over", "shard"]
