"""DiLoCo (arXiv 2311.08105) and Streaming DiLoCo (arXiv 2501.18512) through torchft, with one rank per host."""

from __future__ import annotations

import socket
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

TIMEOUT = timedelta(minutes=10)  # One exchange can take minutes on a slow link.
LOCAL_SHARE = 0.5  # of a streamed fragment's own progress while its exchange is under way, as in the paper


def attach(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    period: int,
    fragments: int,
    outer_lr: float,
    outer_momentum: float,
) -> None:
    """Run DiLoCo's outer steps after the optimizer's steps. Collective.

    Args:
        period: The steps between two exchanges of a parameter.
        fragments: The number of parts that take turns. If there are several, each exchange overlaps with all but one of
            the steps until the next begins.
    """
    own_address = socket.gethostbyname(socket.gethostname())
    hosts = dist.get_world_size()
    server = LighthouseServer(f"{own_address}:0", hosts) if dist.get_rank() == 0 else None
    # Emulated hosts share one name, so the servers must announce their addresses.
    lighthouse = [server and server.address().replace(f"//{socket.gethostname()}:", f"//{own_address}:")]
    dist.broadcast_object_list(lighthouse)
    store = dist.TCPStore(own_address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(TIMEOUT),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=hosts,
        use_async_quorum=False,
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=own_address,
        store_port=store.port,
        lighthouse_addr=lighthouse[0],
        replica_id=f"host{dist.get_rank()}",
        hostname=own_address,
        init_sync=False,  # All hosts have the model on disk.
        max_retries=0,  # torchft would otherwise discard the steps of a failed exchange, and continue.
    )
    parts = split(list(model.parameters()), fragments)
    outer = [torch.optim.SGD(part, outer_lr, outer_momentum, nesterov=outer_momentum > 0) for part in parts]
    streaming = {"fragment_sync_delay": period // fragments - 1, "fragment_update_alpha": LOCAL_SHARE}
    DiLoCo(manager, parts, optimizer, outer, period, **(streaming if fragments > 1 else {})).__enter__()
    optimizer.servers = (server, store)  # They must live as long as the optimizer.


def split(parameters: list[nn.Parameter], count: int) -> list[nn.ParameterList]:
    """Divide the parameters into consecutive parts of about equal size."""
    total = sum(parameter.numel() for parameter in parameters)
    parts = [nn.ParameterList() for _ in range(count)]
    before = 0
    for parameter in parameters:
        parts[(before + parameter.numel() // 2) * count // total].append(parameter)
        before += parameter.numel()
    return parts
