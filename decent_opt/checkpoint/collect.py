"""Collect the tensors that a rank writes into its part of a checkpoint.

A part holds either the rank's own state, or its share of the tensors that are identical across ranks and of the
workers' average.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decent_opt._patching import replaced
from decent_opt.checkpoint.files import as_bytes, check_extra, emptied, filled, is_complete, part_of
from decent_opt.checkpoint.layout import PartMetadata, RankLayout, bare
from decent_opt.checkpoint.origin import run_ids
from decent_opt.checkpoint.rank_local import OF_ONE_WORKER, without
from decent_opt.checkpoint.sharing import Held, Kind, averages, deal_out, kinds, stop_marking, who_sees, with_averages
from decent_opt.communication import Transport, agreement, connect, control, place, time_limit
from decent_opt.communication.groups import patience
from decent_opt.errors import ConfigError
from decent_opt.local_steps.peer_loss import PeerLossRecovery
from decent_opt.local_steps.state.optimizer_state import HasState
from decent_opt.optim import Decentralized
from decent_opt.replica.bucket import MIXABLE
from decent_opt.replica.ddp_ignored import is_ddp_ignored


class SaveRequest(NamedTuple):
    """The objects that a rank is asked to save."""

    model: nn.Module | None
    optimizer: torch.optim.Optimizer | None
    hook: HasState | None
    extra: Any

    @property
    def bare(self) -> nn.Module | None:
        """The model without its DDP and `torch.compile` wrappers."""
        return None if self.model is None else bare(self.model)

    def state(self) -> dict[str, Any]:
        """Return this rank's current state."""
        optimizer = self.optimizer
        worker = optimizer.allreduce_worker if isinstance(optimizer, Decentralized) else None
        return {
            **({} if worker is None else {"step": worker.steps}),  # other methods count in the parameter groups
            "model": None if self.bare is None else self.bare.state_dict(),
            "optimizer": None if optimizer is None else optimizer.state_dict(),
            "kind": type(optimizer).__name__,
            "base": base_of(optimizer),
            "hook": None if self.hook is None else self.hook.state_dict(),
            "extra": self.extra,
        }

    def about(self, here: RankLayout, tensors: dict[str, Tensor]) -> PartMetadata:
        """Return the metadata of this rank's part."""
        rounds = self.optimizer.rounds if isinstance(self.optimizer, Decentralized) else None
        options = {} if rounds is None else rounds.config.to_dict(with_preset=True)
        options.pop("report", None)  # it does not affect training
        return PartMetadata(
            replica=here.replica,
            cuts={name: here.cuts_as_numbers(name) for name, tensor in tensors.items() if here.is_cut(name, tensor)},
            machines={here.rank: socket.gethostname()},
            options=json.dumps(options, default=repr),
            blocks=here.blocks,
            hosts=here.unequal,
        )

    def part(self, folder: str | os.PathLike[str], process_group: dist.ProcessGroup | None) -> tuple[Path, int, int]:
        """Return the path of this rank's part, the rank, and the number of ranks.

        Raises:
            ConfigError: If the part already exists, or if the hook or the extra state cannot be saved.
        """
        check_optimizer(self.optimizer)
        rank, ranks = place(process_group)
        if isinstance(self.optimizer, Decentralized):
            rank, ranks = self.optimizer.place_among_survivors or (rank, ranks)
        path = part_of(Path(folder), rank, ranks)
        if is_complete(path):
            raise ConfigError(f"folder must be new for every save, but {os.fspath(path)!r} already exists")
        if self.hook is not None and not hasattr(self.hook, "state_dict"):
            raise ConfigError(
                f"hook must have a state_dict() method, got {type(self.hook).__name__}. Omit hook for a GossipState, "
                "whose state is stored in the optimizer."
            )
        check_extra(self.extra)
        return path, rank, ranks


def check_optimizer(optimizer: object) -> None:
    """Raise `ConfigError` for the list that `decentralize` returns for several optimizers."""
    if isinstance(optimizer, (list, tuple)):
        raise ConfigError(
            f"optimizer must be one optimizer, got a {type(optimizer).__name__} of {len(optimizer)}. "
            "Save and load each in a folder of its own."
        )


def base_of(optimizer: torch.optim.Optimizer | None) -> str:
    """Return the class name of the optimizer that takes the steps, which identifies the kind of moments it stores."""
    return type(optimizer.base if isinstance(optimizer, Decentralized) else optimizer).__name__


def collect(
    folder: str | os.PathLike[str], given: SaveRequest, process_group: dist.ProcessGroup | None, transport: Transport
) -> tuple[Path, dict[str, Tensor]]:
    """Return the path and the tensors of a part that holds this rank's own state. Collective."""
    with agreement(transport):
        path, rank, ranks = given.part(folder, process_group)
    here = RankLayout.of(given.bare, given.optimizer, rank, ranks)
    rest, tensors = emptied(given.state())
    about = given.about(here, tensors)
    if len(here.replica) > 1 and not here.cuts:
        host = cast(Decentralized, given.optimizer).rounds.transports[1]
        held = Held(rank, socket.gethostname(), (), 0, kinds(tensors, host))
        tensors = _share_to_write(about, held, host.gather(held), tensors)
    return path, {**tensors, **_non_tensors(given, rest, about, ranks)}


def collect_together(
    folder: str | os.PathLike[str],
    given: SaveRequest,
    process_group: dist.ProcessGroup | None,
    transport: Transport,
    exact: bool,
) -> tuple[Path, dict[str, Tensor]]:
    """Return the path and the tensors of this rank's part, deduplicated across ranks. This is a collective operation.

    The part holds the tensors that only this rank has, and its share of those that are identical across ranks.

    Args:
        exact: Whether to save each worker's own state. If False, the workers' average is saved without any
            worker-specific entries.
    """
    with agreement(transport):
        path, rank, ranks = given.part(folder, process_group)
    sees = who_sees(path.parent, rank, transport)
    here = RankLayout.of(given.bare, given.optimizer, rank, ranks)
    with nullcontext() if exact else _averaged_parameters(given.optimizer):
        rest, tensors = emptied(given.state() if exact else without(given.state(), OF_ONE_WORKER))
        about = given.about(here, tensors)
        shard = here.place if here.cuts or about.shard_state else 0
        held = Held(rank, socket.gethostname(), sees, shard, kinds(tensors, transport))
        everyone = transport.gather(held)
        stop_marking(path.parent, rank)
        about.exact = exact
        about.machines = {other.rank: other.machine for other in everyone}
        if len(here.replica) > 1 and not (here.cuts or here.unequal):
            replicas = transport.gather(here.replica)
            about.hosts = [list(ranks) for ranks in sorted(set(map(tuple, replicas)))]
        if exact:
            entries = _share_to_write(about, held, everyone, tensors)
        else:
            entries = _averaged_share(given, about, held, everyone, tensors, transport)
    return path, {**entries, **_non_tensors(given, rest, about, ranks)}


def averaged_state(optimizer: Decentralized, kept: bool) -> dict[str, Any]:
    """Return the workers' average optimizer state, in the form of a single worker's state dict.

    This is a collective operation.

    Args:
        kept: Whether this rank needs the result. If False, it takes part in the averaging but discards the means.
    """
    across = optimizer.rounds.transport
    rest, tensors = emptied(without({"optimizer": optimizer.state_dict()}, OF_ONE_WORKER))
    held = Held(across.rank, "", (), 0, kinds(tensors, across))
    everyone, names = with_averages(across.gather(held), _may_be_averaged(optimizer), 0)
    means = averages(names, everyone, tensors, across, names if kept else set())
    state: dict[str, Any] = filled(rest, {**tensors, **means})["optimizer"]
    return state


def to_all(process_group: dist.ProcessGroup | None, *, cpu_only: bool = False) -> Transport:
    """Connect to all ranks that save or load a checkpoint.

    The transport uses the timeout of the program's own process group, because writing can take a long time.
    """
    if process_group is None and cpu_only:
        return control()
    seconds = time_limit(process_group) if dist.is_initialized() else None
    return connect(process_group, patience(seconds or 0), cpu_only=cpu_only)


def _non_tensors(given: SaveRequest, rest: dict[str, Any], about: PartMetadata, ranks: int) -> dict[str, Tensor]:
    """Return the entry of a part that holds everything but the tensors."""
    return as_bytes({**rest, "about": about.write(), "run_ids": run_ids(given.optimizer, ranks)})


def _share_to_write(
    about: PartMetadata, held: Held, everyone: Sequence[Held], tensors: dict[str, Tensor]
) -> dict[str, Tensor]:
    """Return the tensors that this rank writes, and record in `about` where the others are stored."""
    places = deal_out(everyone, held)
    about.zeros = {name: zeros for name, kind in held.kinds.items() if (zeros := kind.zeros()) is not None}
    about.elsewhere = {name: place for name, place in places.items() if place != (held.rank, name)}
    return {name: tensors[name] for name, place in places.items() if place == (held.rank, name)}


def _averaged_share(
    given: SaveRequest,
    about: PartMetadata,
    held: Held,
    everyone: Sequence[Held],
    tensors: dict[str, Tensor],
    transport: Transport,
) -> dict[str, Tensor]:
    """Return CPU copies of this rank's share of the averaged state, and record in `about` where the rest is stored."""
    after, names = with_averages(everyone, _may_be_averaged(given.optimizer), held.shard)
    same_shard = [other for other in everyone if other.shard == held.shard]
    (held,) = (other for other in after if other.rank == held.rank)
    entries = _share_to_write(about, held, after, tensors)
    across = given.optimizer.rounds.transport if isinstance(given.optimizer, Decentralized) else transport
    means = averages(names, same_shard, tensors, across, set(entries))
    return {name: means[name] if name in means else tensor.to("cpu", copy=True) for name, tensor in entries.items()}


def _may_be_averaged(optimizer: torch.optim.Optimizer | None) -> Callable[[str, Kind], bool]:
    """Return a predicate that selects the tensors to average, excluding those that are rank-specific by design."""
    parameters = [p for group in (optimizer.param_groups if optimizer else ()) for p in group["params"]]
    ignored = {f"/optimizer/state/{index}" for index, p in enumerate(parameters) if is_ddp_ignored(p)}
    # With a `Decentralized` optimizer, the model already holds the average while it is being saved.
    excluded_prefixes = ("/extra", "/model") if isinstance(optimizer, Decentralized) else ("/extra",)

    def should_average(name: str, kind: Kind) -> bool:
        return (
            kind.dtype in MIXABLE and not name.startswith(excluded_prefixes) and name.rpartition("/")[0] not in ignored
        )

    return should_average


def _averaged_parameters(optimizer: torch.optim.Optimizer | None) -> AbstractContextManager[None]:
    if not isinstance(optimizer, Decentralized):
        return nullcontext()
    optimizer.state_dict()  # store any round in flight in the state while each worker still has its own parameters
    return optimizer.averaged()


@contextmanager
def saving_ranks(
    optimizer: torch.optim.Optimizer | None, process_group: dist.ProcessGroup | None, cpu_only: bool
) -> Iterator[Transport]:
    """Yield a transport to all ranks that save. If they may lose peers, it leads to the survivors. Collective."""
    if not may_lose_peers(optimizer):
        with closing(to_all(process_group, cpu_only=cpu_only)) as transport:
            yield transport
        return
    rounds: Any = cast(Decentralized, optimizer).rounds
    while True:  # A peer may have died since the last round.
        with rounds.elastic.surviving():
            rounds.transport.gather("will save")
            break
    with replaced(rounds.transport, timeout=patience(rounds.transport.timeout)):  # A slow disk is no lost peer.
        yield rounds.transport


def may_lose_peers(optimizer: torch.optim.Optimizer | None) -> bool:
    """Return whether a run continues without the ranks that die."""
    return isinstance(optimizer, Decentralized) and isinstance(optimizer.rounds.elastic, PeerLossRecovery)
