"""Load a checkpoint, resharding its tensors and averaging its replicas if the layout has changed.

What a rank reads depends on the checkpoint:

    same number of ranks             its own state, bit-exact
    only the average was saved       the average
    different number of replicas     the mean of all replicas, of which each rank reads some (`resized`)
    local steps, which the run ends  likewise, without the entries of that method
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Sequence
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decent_opt._upgrades import add_missing_options, stored_names
from decent_opt.checkpoint.collect import base_of, check_optimizer, to_all
from decent_opt.checkpoint.files import Part, part_of, parts_in
from decent_opt.checkpoint.layout import RankLayout, bare
from decent_opt.checkpoint.mixture import own_is_wanted
from decent_opt.checkpoint.origin import check_same_save, step_of
from decent_opt.checkpoint.replica import Replica
from decent_opt.checkpoint.resized import resized
from decent_opt.checkpoint.staging import Staging
from decent_opt.checkpoint.transfer import Found, find, lend
from decent_opt.communication import LoopbackTransport, Transport, agreement
from decent_opt.communication.connect import disconnecting_on_error
from decent_opt.communication.host_copy import return_freed_memory
from decent_opt.config.merge import merge
from decent_opt.config.method import SavedMethod, resumes_from_average, warn_of_average
from decent_opt.config.presets import CPD_PRESETS
from decent_opt.errors import ConfigError
from decent_opt.local_steps.state.optimizer_state import HasState, without_own_entries
from decent_opt.local_steps.state.param_groups import SHARD, STEP
from decent_opt.local_steps.state.saved_method import saved_method
from decent_opt.local_steps.worker import Worker
from decent_opt.optim import Decentralized
from decent_opt.replica.ddp_ignored import ddp_ignored_tensors

logger = logging.getLogger(__name__)


def load(
    folder: str | os.PathLike[str],
    *,
    model: nn.Module | None = None,
    optimizer: torch.optim.Optimizer | None = None,
    hook: HasState | None = None,
    process_group: dist.ProcessGroup | None = None,
) -> Any:
    """Load a checkpoint into the given objects. This is a collective operation.

    With the same number of ranks, each rank resumes from its own state. That is bit-exact, except with `sparse` or an
    automatic period, which `cpd` has unless you pass a number. With a different number of ranks, or if only the average
    was saved, all start from the workers' average. So does a run whose options name `sparse` or `allreduce` from a
    checkpoint of local steps.

    Create a `GossipState` before this call. Hosts without a shared file system may have the checkpoint at different
    paths.

    Returns:
        The saved `extra`. With a different number of ranks, rank r gets that of rank r modulo the saved number.

    Raises:
        ConfigError, Disagreement: On every rank, even if only one cannot read its part. They are raised if the
            checkpoint is missing, incomplete or damaged, has parts from different steps or runs, differs between ranks,
            or belongs to another model or optimizer.
    """
    check_optimizer(optimizer)
    return _load(folder, model, optimizer, hook, process_group)["extra"]


def load_average(folder: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Load the workers' average into a run that averages gradients, whatever its options. Collective.

    Returns:
        The number of steps that the workers had taken.
    """
    steps: int = _load(folder, model, optimizer, None, None, wants_average=True)["step"]
    return steps


def _load(
    folder: str | os.PathLike[str],
    model: nn.Module | None,
    optimizer: torch.optim.Optimizer | None,
    hook: HasState | None,
    process_group: dist.ProcessGroup | None,
    wants_average: bool = False,
) -> dict[str, Any]:
    """Do the work of `load`, and return the saved `extra` and step."""
    path, bare_model = Path(folder), None if model is None else bare(model)
    asked = {"model": bare_model, "optimizer": optimizer, "hook": hook}
    keys = [name for name, given in asked.items() if given is not None]
    guard = disconnecting_on_error() if process_group is None else nullcontext()
    with closing(to_all(process_group, cpu_only=True)) as transport, guard:
        transport.gather("has written what it writes")
        found = find(path, transport)
        saved_options = json.loads(found.about.options)
        to_average = found.has_rounds and (wants_average or _rules_out_local_steps(optimizer))
        if isinstance(optimizer, Decentralized) and saved_options and not (found.about.identical or to_average):
            # Local steps start first, because their workers decide which parts each rank reads.
            # Some optimizers support only `pd`, which earlier releases did not always name.
            is_pd = saved_options.get("algorithm", "pd") == "pd"
            optimizer.resume_method(SavedMethod({"algorithm": "pd"} if is_pd else {}, os.fspath(folder)))
        reader = optimizer.base if to_average and isinstance(optimizer, Decentralized) else optimizer
        with own_is_wanted():
            state = _read(path, keys, found, bare_model, reader, transport, to_average)
        if to_average:
            state.update(step=step_of(state), optimizer=without_own_entries(state["optimizer"]))
        with agreement(transport):
            for name in keys:
                if state[name] is None:
                    raise ConfigError(f"Cannot load {name}, because the checkpoint {os.fspath(folder)!r} has none")
            if optimizer is not None:
                _check_kind(optimizer, state)
                add_missing_options(state["optimizer"]["param_groups"], saved_options)
        if isinstance(optimizer, Decentralized) and found.about.identical:
            optimizer.resume_method(SavedMethod(saved_options))
        elif isinstance(optimizer, Decentralized) and (saved := saved_method(state["optimizer"]["param_groups"][0])):
            optimizer.resume_method(saved)  # Early releases saved no options.
        with agreement(transport), own_is_wanted():
            if bare_model is not None:
                _load_model(bare_model, state["model"])
            if optimizer is not None:
                _load_optimizer(optimizer, state["optimizer"])
            if isinstance(optimizer, Decentralized) and (worker := optimizer.allreduce_worker) is not None:
                worker.resume_at(state.get("step", worker.steps))
            if hook is not None:
                hook.load_state_dict(state["hook"])
    if to_average and not wants_average:
        warn_of_average(os.fspath(folder))
    if isinstance(optimizer, Decentralized):
        config = optimizer.rounds.config  # On every rank, because the first access connects.
        if transport.rank == 0 and found.about.identical:  # With local steps, the worker has compared them.
            SavedMethod(saved_options).warn_of_changes(config)
    kept = {"extra": state["extra"], "step": state.get("step")}
    del state
    return_freed_memory()
    return kept


def _rules_out_local_steps(optimizer: torch.optim.Optimizer | None) -> bool:
    """Return whether an optimizer's options, or for a plain one those of the process, ask for identical replicas."""
    if isinstance(optimizer, Decentralized):
        worker = optimizer.allreduce_worker
        return worker is not None and resumes_from_average(worker.config, SavedMethod({}))
    if optimizer is None or STEP in optimizer.param_groups[0]:
        return False
    return resumes_from_average(merge(), SavedMethod({}))


def _read(
    folder: Path,
    keys: list[str],
    found: Found,
    model: nn.Module | None,
    optimizer: torch.optim.Optimizer | None,
    transport: Transport,
    to_average: bool,
) -> dict[str, Any]:
    """Return the state that this rank resumes from, with the tensors under `keys` loaded. Collective."""
    here = RankLayout.of(model, optimizer, transport.rank, transport.size)
    own = not to_average and goes_on(found, here) and all(transport.gather(_has_its_host(found, here, optimizer)))
    if to_average and ddp_ignored_tensors(model):
        raise ConfigError(
            f"algorithm must be the saved one to resume from {os.fspath(folder)!r}, got one that needs the workers' "
            "average. The model has rank-local tensors that DDP is told to ignore."
        )
    if not own and model is not None and ddp_ignored_tensors(model):
        raise ConfigError(
            f"The number of ranks must be {found.ranks}, as in the checkpoint, got {here.ranks}. The model has "
            "rank-local tensors that DDP is told to ignore."
        )
    with agreement(transport):
        if found.about.blocks != here.blocks and model is not None:
            raise ConfigError(
                "model must have the checkpoint's layout for tensors that are sharded along several dimensions, got "
                f"{here.blocks or 'none'} in the model and {found.about.blocks or 'none'} in the checkpoint"
            )
    home, across, shares = first_there(found, here), transport, list[Source]()
    averages = found.about.exact and not found.about.identical and not own and bool(keys)
    if own and found.about.exact:
        home = Source([here.rank], here.rank)
    elif averages:
        if here.cuts:  # the ranks that hold the same shard want the same tensors
            across = optimizer.rounds.transport if isinstance(optimizer, Decentralized) else LoopbackTransport()
        shares = share_of(folder, found, here, across)
    needed = {rank for source in (home, *shares) for rank in source.parts}
    lend(folder, found, needed, transport)
    _check_parts(folder, found.ranks, needed, transport)
    with agreement(transport):
        replica = home.open(folder, found, None if own else here)
        place = Staging(model, optimizer).place
        if not averages:
            state = replica.state([*keys, "extra"], place)
        else:
            replicas = [source.open(folder, found, here) for source in shares]
            state = resized(replicas, len(saved_replicas(found)), across, place, model, optimizer)
            state["extra"] = replica.state(["extra"], place)["extra"]
    if averages and not to_average:
        _log_reinitialized_state(found, here)
    if not own and state["hook"] is not None and "workers" in state["hook"]:
        state["hook"] = {**state["hook"], "workers": here.ranks, "rank": here.rank}
    return state


def _check_parts(folder: Path, ranks: int, needed: set[int], transport: Transport) -> None:
    """Verify that the parts that any rank reads can be opened and belong to one save. Collective."""
    with agreement(transport):
        parts = {rank: Part(folder, rank, ranks) for rank in sorted(needed)}
        referenced = {other for rank, part in parts.items() for other in part.about.needs(rank)}
        parts.update({rank: Part(folder, rank, ranks) for rank in sorted(referenced - needed)})
    own = {part_of(folder, rank, ranks): part.origin for rank, part in parts.items()}
    gathered = transport.gather(own)
    check_same_save({path: origin for origins in gathered for path, origin in origins.items()})


def _has_its_host(found: Found, here: RankLayout, optimizer: torch.optim.Optimizer | None) -> bool:
    """Return whether the ranks that share this rank's replica also shared one in the saved run."""
    saved = found.about
    if saved.shard_state and optimizer is not None and SHARD not in optimizer.param_groups[0]:
        return False
    if not isinstance(optimizer, Decentralized) or here.cuts or here.blocks:
        return True
    if saved.options == "{}" and len(saved.replica) == 1:  # plain DDP, or an earlier release without metadata
        return optimizer.rounds.config.host_size in (None, 1)
    options = json.loads(saved.options)
    # The loaded state decides between hosts and ranks. Only the preset of `cpd` may get hosts.
    may_choose = isinstance(optimizer.rounds, Worker) and optimizer.rounds.hosts.is_possible
    is_cpd = options.get("algorithm") in CPD_PRESETS
    if may_choose and options.get("host_size") in (None, 1) and (len(saved.replica) == 1 or is_cpd):
        return True
    return here.replica in saved.hosts if saved.hosts else len(saved.replica) == len(here.replica)


def _log_reinitialized_state(found: Found, here: RankLayout) -> None:
    if here.rank == 0:
        logger.warning(
            "Resumed with %d workers from a checkpoint of %d. All workers start from the mean of the saved models and "
            "optimizer states. Public copies are reset, and error-feedback residuals are redistributed so that their "
            "mean is preserved.",
            len(here.replicas),
            len(saved_replicas(found)),
        )


def _check_kind(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """Raise `ConfigError` if the state is another optimizer's. A method with rounds may load a plain optimizer's."""
    kind = type(optimizer).__name__
    base = base_of(optimizer)
    mixes = isinstance(optimizer, Decentralized) or STEP in optimizer.param_groups[0]
    saved_mixes = STEP in state["optimizer"]["param_groups"][0]
    named, own = (
        ("base", base) if "base" in state else ("kind", kind)
    )  # earlier releases stored only the wrapper's name
    if state[named] not in stored_names(own) or (saved_mixes and not mixes):
        saved = _described(state["kind"], state.get("base", state["kind"]), saved_mixes)
        raise ConfigError(f"optimizer must be {saved}, as in the checkpoint, got {_described(kind, base, mixes)}")


def _described(kind: str, base: str, mixes: bool) -> str:
    if kind != base:
        return f"{kind} around {base}"
    return f"{kind} with a GossipState" if mixes else f"{kind} without rounds"


def _load_model(model: nn.Module, saved: dict[str, Tensor]) -> None:
    """Load a model's state dict, treating the saved value of each DTensor as this rank's shard.

    Raises:
        ConfigError: If a shard has a different shape, because the model was sharded over another number of ranks.
    """
    for name, own in model.state_dict().items():
        if not isinstance(own, DTensor) or name not in saved:
            continue
        if own.to_local().shape != saved[name].shape:
            raise ConfigError(
                f"The shard of {name} must have shape {tuple(saved[name].shape)}, as in the checkpoint, got "
                f"{tuple(own.to_local().shape)}. Shard the model over as many ranks as the saved run."
            )
        saved[name] = _shard(saved[name], own)
    model.load_state_dict(saved)


def _load_optimizer(optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> None:
    """Load an optimizer's state dict, wrapping the moments of sharded parameters in matching DTensors."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    for index, entries in saved["state"].items():
        own = parameters[index] if index < len(parameters) else None
        if isinstance(own, DTensor):
            shape = own.to_local().shape
            saved["state"][index] = {
                name: _shard(value, own) if isinstance(value, Tensor) and value.shape == shape else value
                for name, value in entries.items()
            }
    optimizer.load_state_dict(saved)


def _shard(local: Tensor, like: DTensor) -> DTensor:
    """Wrap a local shard in a DTensor with the same layout as `like`."""
    local = local.to(like.device)
    return DTensor.from_local(
        local, like.device_mesh, like.placements, run_check=False, shape=like.shape, stride=like.stride()
    )


# -- choosing the saved replicas ---------------------------------------------------------------------------------------


class Source(NamedTuple):
    """The parts from which a rank reads one saved replica.

    Attributes:
        parts: The ranks whose parts are needed.
        home: The one among them whose rank-local state is used.
    """

    parts: Sequence[int]
    home: int

    def open(self, folder: Path, found: Found, here: RankLayout | None) -> Replica:
        """Open the replica. Raises `ConfigError` if it cannot be read."""
        return Replica(folder, found.ranks, self.parts, self.home, here)


def goes_on(found: Found, here: RankLayout) -> bool:
    """Return whether each rank can resume from its own part."""
    if found.ranks != here.ranks:
        return False
    if not found.about.machines:  # earlier releases could resume only this way
        return True
    whole = not found.about.cuts and not here.cuts
    return whole or (bool(found.about.cuts and here.cuts) and here.replicas == saved_replicas(found))


def saved_replicas(found: Found) -> list[list[int]]:
    """Return the ranks of each saved replica."""
    return found.about.replicas(found.ranks)


def source_of(index: int, found: Found, here: RankLayout) -> Source:
    """Return the source of the saved replica with the given index, modulo the number of replicas."""
    saved = saved_replicas(found)
    ranks = saved[index % len(saved)]
    home = ranks[here.place % len(ranks)]
    same_shards = bool(here.cuts) and len(ranks) == len(here.replica)
    in_one_part = (same_shards or not found.about.cuts) and not found.about.shard_state
    return Source([home] if in_one_part else ranks, home)


def first_there(found: Found, here: RankLayout) -> Source:
    """Return the saved replica with this rank's replica index, or the next one that some machine still has."""
    every = [source_of(here.index + step, found, here) for step in range(len(saved_replicas(found)))]
    return next((source for source in every if found.parts.issuperset(source.parts)), every[0])


def share_of(folder: Path, found: Found, here: RankLayout, across: Transport) -> list[Source]:
    """Return the replicas that this rank reads. Each goes to a rank that has it locally, if any does. Collective."""
    have = across.gather(set(parts_in(folder).get(found.ranks, ())))
    shares = []
    for index in range(len(saved_replicas(found))):
        source = source_of(index, found, here)
        readers = [rank for rank, parts in enumerate(have) if parts.issuperset(source.parts)] or range(across.size)
        if readers[index % len(readers)] == across.rank:
            shares.append(source)
    return shares
