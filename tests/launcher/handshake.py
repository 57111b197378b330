"""Run the launcher's start-up handshake in one process, against a store that stands for the other rank."""

from unittest import mock

import torch.distributed as dist

from decent_opt.launcher import process_group


def check_as_rank_0_of_2(store: dist.Store, backend: str) -> None:
    world = mock.patch.multiple(dist, get_rank=lambda: 0, get_world_size=lambda: 2, get_backend=lambda: backend)
    with world, mock.patch.multiple(process_group, PATIENCE=0.0, time_limit=lambda: 0.01):
        process_group.check_all_ranks(store)
