"""Start a run at an address, or join the run that is already there."""

from __future__ import annotations

import logging
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decent_opt._version import __version__
from decent_opt.communication import DistributedTransport, LoopbackTransport, Transport
from decent_opt.communication.transport import DEFAULT_TIMEOUT
from decent_opt.config import DecentConfig, Source
from decent_opt.config.switches import MEET
from decent_opt.errors import ConfigError
from decent_opt.islands.connections import MembersChanging
from decent_opt.islands.island import Island
from decent_opt.islands.listener import check_own, open_link, own_address, read_address
from decent_opt.islands.ranks import CopiedModel, IslandRanks
from decent_opt.islands.secret import read_secret
from decent_opt.islands.sharded import GatheredModel, ShardedIslandRanks, ShardedOptimizer
from decent_opt.islands.state import CHUNK
from decent_opt.islands.training import IslandTraining
from decent_opt.local_steps.state.optimizer_state import HasState
from decent_opt.local_steps.worker import Worker
from decent_opt.optim import Decentralized
from decent_opt.optim.worker import BaseWorker
from decent_opt.replica.fingerprint import describe

logger = logging.getLogger(__name__)
VARIABLE = MEET
PAUSES = (1.0, 2.0, 4.0, 8.0, 8.0)  # seconds between retries; a silent machine is dropped after `island.SILENCE`
_MAY_DIFFER = {"timeout", "sync_init", "on_peer_loss", "shard_group_size", "report"}


def decentralize(
    model: nn.Module, optimizer: torch.optim.Optimizer, address: str, config: Source, options: dict[str, Any]
) -> Decentralized:
    """Train with the islands that meet at an address. `integrations.ddp.decentralize` calls this for `meet`.

    Raises:
        ConfigError: If an option is not supported, no island answers at the address and the run cannot be started
            there, or the run rejects this island.
    """
    module = model.module if isinstance(model, DistributedDataParallel) else model
    if not isinstance(optimizer, Decentralized):
        optimizer = Decentralized(optimizer, model=module, config=config, transport=LoopbackTransport(), **options)
    rounds = optimizer.rounds
    if not rounds.alone:
        kind = type(optimizer).__name__
        raise ConfigError(f"optimizer must be a plain torch optimizer with meet in a multi-rank island, got {kind}")
    if _are_several() and not isinstance(model, DistributedDataParallel):
        raise ConfigError(
            "model must be a DistributedDataParallel with meet in a multi-rank island, so that its ranks average "
            f"their gradients, got {type(model).__name__}. For FSDP2, use decent_opt.integrations.fsdp."
        )
    return _meet(
        module, optimizer, address, model.process_group if isinstance(model, DistributedDataParallel) else None
    )


def decentralize_copies(model: nn.Module, optimizer: Decentralized, address: str) -> Decentralized:
    """Start or join a run as an island whose ranks hold copies of a model, with gradients averaged by a framework.

    Args:
        optimizer: An optimizer that has no peers yet. The framework steps it on every rank.

    Raises:
        ConfigError: See `decentralize`.
    """
    return _meet(model, optimizer, address, None)


def _meet(model: nn.Module, optimizer: Decentralized, address: str, group: dist.ProcessGroup | None) -> Decentralized:
    """Start or join a run as an island that consists of the ranks of `group`, which hold equal parameters."""
    rounds, several = optimizer.rounds, _are_several()
    check(address, rounds.config, several)
    intra_node: Transport = LoopbackTransport()
    shared: CopiedModel | None = None
    if several:
        intra_node = ranks = _to_ranks(group, rounds)
        shared = CopiedModel(model, optimizer, ranks)
    rounds.elastic = IslandRanks(optimizer, intra_node, shared, lambda: _begin_or_join(model, optimizer, address))
    return optimizer


def _are_several() -> bool:
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def decentralize_shards(
    optimizer: torch.optim.Optimizer, whole: GatheredModel, address: str, config: Source, options: dict[str, Any]
) -> Decentralized:
    """Start or join a run as an island whose ranks hold shards of a model. The optimizer steps this rank's shards.

    Raises:
        ConfigError: See `decentralize`.
    """
    own: dict[str, Any] = {"config": config, "transport": LoopbackTransport(), **options}
    sharded = ShardedOptimizer(optimizer, **own)
    check(address, sharded.rounds.config, several=True)

    def begin_or_join() -> IslandTraining:
        gathered = Decentralized(whole.optimizer, model=whole.model, **own)
        sharded.monitor = gathered.monitor
        gathered.rounds.elastic = training = _begin_or_join(whole.model, gathered, address)
        return training

    ranks = ShardedIslandRanks(sharded, _to_ranks(None, sharded.rounds), whole, begin_or_join)
    sharded.ranks = sharded.rounds.elastic = ranks
    return sharded


def _to_ranks(group: dist.ProcessGroup | None, rounds: BaseWorker) -> DistributedTransport:
    """Connect this island's ranks, with a long timeout because they wait while rank 0 waits for other islands."""
    return DistributedTransport(group, 600 + 10 * (rounds.config.timeout or DEFAULT_TIMEOUT))


def _begin_or_join(model: nn.Module, optimizer: Decentralized, address: str) -> IslandTraining:
    """Join or start the run, retrying while its membership is changing."""
    for pause in PAUSES:
        try:
            return _try_to_begin_or_join(model, optimizer, address)
        except MembersChanging as error:
            logger.warning("The run cannot admit this island right now (%s). Retrying in %g s.", error, pause)
            time.sleep(pause)
    return _try_to_begin_or_join(model, optimizer, address)


def _try_to_begin_or_join(model: nn.Module, optimizer: Decentralized, address: str) -> IslandTraining:
    rounds = optimizer.local_worker
    # The probe of period="auto" and the compressed average send messages that can be larger than a bucket.
    model_bytes = sum(p.nbytes for group in optimizer.param_groups for p in group["params"])
    largest_payload = max(rounds.bucket_bytes, model_bytes)

    def make_island(host: str, port: int, first: bool) -> Island:
        return Island(
            host,
            port,
            fingerprint=_claims(rounds),
            timeout=rounds.config.timeout or DEFAULT_TIMEOUT,
            most=max(2 * CHUNK, 4 * largest_payload) + 4096,
            first=first,
        )

    if (link := open_link(address)) is None:
        check_own(address)
        try:
            training = IslandTraining(optimizer, model, make_island, address, None)
            logger.warning("island %s started the run. Other islands can join it at this address.", address)
            return training
        except OSError:  # the address is not this machine's, or another island started at the same time
            link = open_link(address)
    if link is None:
        raise ConfigError(
            f"No island is listening at {address}. Start the first island on the machine that has this address."
        )
    return IslandTraining(optimizer, model, make_island, f"{own_address(link)}:{read_address(address)[1]}", link)


def hand_over(optimizer: Decentralized, **extra: HasState) -> None:
    """Register objects whose state joiners receive with the model and optimizer, such as a scheduler or a sampler.

    On an island that has joined a run, each object loads the state that it has on the other islands at this step. Call
    this before the first step. It does nothing outside of elastic training.

    Raises:
        ConfigError: If an object lacks `state_dict` or `load_state_dict`, or its state cannot be sent.
    """
    ranks = optimizer.rounds.elastic
    if isinstance(ranks, IslandRanks):
        ranks.hand_over(extra)


def shard(optimizer: Decentralized) -> tuple[int, int]:
    """Return this worker's current index and the number of workers. Call this each epoch to shard the data."""
    ranks, transport = optimizer.rounds.elastic, optimizer.rounds.transport
    return ranks.shard() if isinstance(ranks, IslandRanks) else (transport.rank, transport.size)


def _claims(rounds: Worker) -> dict[str, str]:
    """Return the fingerprint that all islands must share. Its first difference is reported, so causes come first."""
    fingerprint = {"decent-opt": __version__, "base optimizer": rounds.replica.kind}
    fingerprint |= {n: repr(getattr(rounds.config, n)) for n in DecentConfig.model_fields if n not in _MAY_DIFFER}
    return fingerprint | describe(rounds.replica.parameters())


def check(address: str, config: DecentConfig, several: bool) -> None:
    """Raise `ConfigError` for an invalid address, secret or option. `several` means a multi-rank island."""
    read_address(address)
    read_secret()
    if not config.has_rounds:
        raise ConfigError(
            f'algorithm must be "onebit", "pd" or "cpd" with meet, got "{config.algorithm}", which needs a fixed set '
            "of workers. Remove algorithm and its options."
        )
    if not isinstance(config.topology, str):
        raise ConfigError("topology must be a name with meet, so that it can be built for any number of islands")
    if config.message_path == "device":
        raise ConfigError('message_path must be "auto" or "host" with meet, got "device"')
    if not config.sync_init:
        raise ConfigError("sync_init must be True with meet, got False")
    if several and (config.warmup_steps or config.momentum_sync == "average"):
        name, allowed = ("warmup_steps", "0") if config.warmup_steps else ("momentum_sync", '"local"')
        raise ConfigError(f"{name} must be {allowed} with meet in a multi-rank island, got {getattr(config, name)!r}")
