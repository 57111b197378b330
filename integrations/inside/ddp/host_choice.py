"""Who the workers are where a framework or an unchanged script makes the DDP model: the hosts, or each rank.

`host_size` says it. Without it they are the hosts, if there are several with equally many ranks, and if nothing that
was asked for would be refused with hosts, or mean something else.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Mapping
from contextlib import closing
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from decent_opt.checkpoint.given import to_all
from decent_opt.communication import Hosts, agreement
from decent_opt.communication.hosts import consecutive_ranks, groups_of, ranks_by_name
from decent_opt.config import DecentConfig, Source
from decent_opt.config.default_exchange import has_exchange_options
from decent_opt.errors import ConfigError
from decent_opt.rounds.hyperparameters import HOST_SIZE, STEP
from decent_opt.rounds.left_alone import left_alone
from decent_opt.rounds.local_step import needs_closure

logger = logging.getLogger(__name__)

DIFFERENT = "the ranks of a host have different gradients or parameters in spite of DDP"
SAVED_BY_RANKS = "the run was saved with each rank as a worker"

# By world: folds and trials make many trainers, and each group has threads and open files.
_groups: WeakKeyDictionary[Any, dict[str, Hosts]] = WeakKeyDictionary()


def choose_hosts(model: nn.Module, optimizer: Optimizer, source: Source, obstacle: str | None = None) -> Hosts | None:
    """The hosts, or None where each rank is a worker; collective over the world.

    Args:
        model, optimizer: the bare ones.
        obstacle: what the caller knows against hosts.

    Raises:
        ConfigError, Disagreement: on every rank: `host_size` cannot be had, or is not the same on all.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return None
    with closing(to_all(None)) as world:
        with agreement(world) as claims:
            config = DecentConfig.load(source)
            claims["host_size"] = repr(config.host_size)
        own = (_host_name(), _leaves_it_to_us(config), obstacle or _obstacle(model, optimizer))
        names, free, obstacles = zip(*cast("list[tuple[str, bool, str | None]]", world.gather(own)), strict=True)
    if config.host_size is not None:
        hosts = consecutive_ranks(config.host_size)
    elif all(free) and len(set(names)) > 1:
        hosts = list(ranks_by_name(names).values())
    else:
        return None
    if len(hosts) == len(names):
        return None
    obstacle = next(filter(None, obstacles), None)
    if len({len(ranks) for ranks in hosts}) > 1:
        obstacle = f"the hosts have different numbers of ranks ({', '.join(str(len(ranks)) for ranks in hosts)})"
    if obstacle is None:
        try:
            return _groups_of(hosts)
        except ConfigError:
            obstacle = "this torch cannot group ranks that are numbered in this order"
    tell_or_refuse(config, obstacle)
    return None


def tell_or_refuse(config: DecentConfig, obstacle: str) -> None:
    """Say, on the first rank, why each rank is a worker; raise `ConfigError` if the user has asked for hosts."""
    if config.host_size is not None:
        raise ConfigError(f"host_size: allowed is 1 where {obstacle}, got {config.host_size}")
    if dist.get_rank() == 0:
        logger.warning("hosts: each rank is a worker and sends for itself, since %s", obstacle)


def saved_by_ranks(group: Mapping[str, Any]) -> bool:
    """Is this parameter group of a run in which each rank was a worker?"""
    return bool(group.get(STEP)) and HOST_SIZE not in group


def note_hosts(optimizer: Optimizer, hosts: Hosts | None) -> None:
    """Have the optimizer's state say who the workers are."""
    for group in optimizer.param_groups:
        if hosts is None:
            group.pop(HOST_SIZE, None)
        else:
            group[HOST_SIZE] = hosts.inside.size()


def _groups_of(hosts: list[list[int]]) -> Hosts:
    made = _groups.setdefault(dist.group.WORLD, {})
    if repr(hosts) not in made:
        made[repr(hosts)] = groups_of(hosts)
    return made[repr(hosts)]


def _host_name() -> str:
    """With torchrun's node: containers on different machines may have one name."""
    return f"{socket.gethostname()} {os.environ.get('GROUP_RANK', '')}"


def _leaves_it_to_us(config: DecentConfig) -> bool:
    of_ranks = config.on_peer_loss == "continue" or config.message_path == "device" or not config.sync_init
    return not (of_ranks or has_exchange_options(config))


def _obstacle(model: nn.Module, optimizer: Optimizer) -> str | None:
    if saved_by_ranks(optimizer.param_groups[0]):
        return SAVED_BY_RANKS
    if left_alone(model):
        return "each rank has a part of the model for itself"
    if needs_closure(optimizer):
        return f"{type(optimizer).__name__} steps by each rank's own loss"
    if any(isinstance(part, (nn.Embedding, nn.EmbeddingBag)) and part.sparse for part in model.modules()):
        return "the model has sparse gradients"
    return None
