"""DeepSpeed checkpoints that hold every replica's parameters, moments, public copies and counters.

    folder/tag/...              replica 0, where DeepSpeed and its tools expect it
    folder/replica-1/tag/...    replica 1, and so on, each in DeepSpeed's own format
    .../tag/decent_rank_3.pt    decent-opt's state, one file per rank

Plain DeepSpeed would save rank 0's parameters and load them on all ranks, but replicas differ between rounds.
With `exact_checkpoints=False`, the checkpoint holds a single replica, the workers' average.
"""

from __future__ import annotations

import glob
import json
import os
import secrets
from collections.abc import Callable
from contextlib import nullcontext
from inspect import BoundArguments
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from decent_opt._signatures import signature
from decent_opt._upgrades import add_missing_options
from decent_opt.checkpoint.disk_full import write_together
from decent_opt.checkpoint.disks import fetch_matching
from decent_opt.communication import control
from decent_opt.config import DecentConfig
from decent_opt.config.method import SavedMethod, options_to_save
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.engine import DecentEngine
from decent_opt.integrations._internal.deepspeed.global_settings import warn_if_batch_changed
from decent_opt.integrations._internal.deepspeed.replicas import (
    average_of_all,
    is_first_here,
    load_mean,
    removed_if_full,
    written_by,
)
from decent_opt.integrations._internal.distributed import all_gather_object, raise_on_all_ranks
from decent_opt.local_steps.state.param_groups import STEP
from decent_opt.local_steps.state.saved_method import saved_method
from decent_opt.monitoring.job_times import timed_save

OPTIONS_FILE = "decent_options.json"  # in the checkpoints of `plain_checkpoint.py`


class Checkpoints:
    """Wrap the engine's `save_checkpoint`, `load_checkpoint` and `save_16bit_model`. All three are collective."""

    def __init__(self, decent: DecentEngine) -> None:
        self.decent = decent
        engine = decent.engine
        self._run = str(all_gather_object(secrets.token_hex(4))[0])  # distinguishes runs that saved at the same step
        if not decent.masters.shares:
            engine.save_non_zero_checkpoint = True  # every rank is a replica, but by default only rank 0 writes
        # The Trainer leaves out frozen weights only if it finds `exclude_frozen_parameters` in the signature.
        decent.replacements.wrap(engine, "save_checkpoint", self._save_checkpoint)
        decent.replacements.wrap(engine, "load_checkpoint", self._load_checkpoint)
        decent.replacements.wrap(engine, "save_16bit_model", self._save_16bit_model)

    @timed_save()
    def _save_checkpoint(
        self,
        save: Callable[..., Any],
        save_dir: Any,
        tag: Any = None,
        client_state: Any = None,
        save_latest: bool = True,
        *args: Any,
        **kwargs: Any,
    ) -> bool:
        """Save a checkpoint, with the same arguments as DeepSpeed's `save_checkpoint`.

        Waits for a round in flight and saves its pending correction. `client_state` is per rank.

        Raises:
            OSError: On every rank, if any disk is full. Earlier checkpoints are kept.
        """
        engine = self.decent.engine
        rounds = self.decent.rounds
        tag = f"global_step{engine.global_steps}" if tag is None else str(tag)
        rounds.flush_state()
        exact = self.decent.config.exact_checkpoints and not rounds.alone
        folder = replica_folder(save_dir, rounds.transport.rank if exact else 0)
        writes = exact or is_first_here(self.decent, folder)
        carrier = self.decent.carrier.state_dict()
        if not exact:
            carrier["state"] = []
        part = {**self._layout(), "run": self._run, "exact": exact, "carrier": carrier}
        part["padding"] = [padding.clone() for padding in self.decent.masters.padding()]
        averaging = nullcontext() if exact else average_of_all(self.decent)
        with removed_if_full(folder, tag), averaging, written_by(engine, writes, folder):
            path = _part_path(folder, tag, engine.global_rank if exact else self._shard)
            engine.checkpoint_engine.makedirs(str(path.parent), exist_ok=True)
            engine.checkpoint_engine.save(part, str(path))
            save(str(folder), tag, client_state or {}, False, *args, **kwargs)

        def mark_complete() -> None:
            if save_latest and self._shard == 0:
                Path(save_dir, tag).mkdir(exist_ok=True)  # the Trainer resumes only if each host has this folder
                write_latest(save_dir, tag, rounds.transport.rank)

        write_together(control(), folder, mark_complete)  # no rank may return before `latest` is written
        return True

    def _load_checkpoint(self, load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Load each rank's own state from a checkpoint, so that training resumes as if it had not been interrupted.

        The arguments are those of DeepSpeed's `load_checkpoint`. If the number of replicas has changed, or the
        checkpoint holds only the average, all replicas start from the average. Without optimizer states, or from a
        plain DeepSpeed checkpoint, they start from the model in `load_dir` itself and the round counter restarts at 0.
        Machines without a shared file system may keep their copies at different paths.

        Raises:
            ConfigError, Disagreement: on every rank, if a rank's file is missing or ranks found different checkpoints.
        """
        call = bind_load(load, *args, **kwargs)
        load_dir = call.arguments["load_dir"]
        tag = tag_of(load_dir, call.arguments["tag"])
        resumes = call.arguments["load_optimizer_states"]
        self.decent.rounds.flush_state()  # messages from neighbors must be received even if they are discarded
        saved: dict[str, Any] | None = None
        with raise_on_all_ranks() as fingerprint:
            fingerprint["tag of the checkpoint"] = described(tag)
        if tag is not None and resumes:
            self._fetch_own_replica(Path(load_dir), tag)
        with raise_on_all_ranks() as fingerprint:
            if tag is not None and resumes:
                saved = self._read(load_dir, tag)
            fingerprint["part of a checkpoint"] = "one" if saved else "none"
            if saved is None:
                fingerprint["folder of the checkpoint"] = "one" if any(Path(load_dir, tag or "").glob("*")) else "none"
            else:
                step = saved["carrier"]["groups"][0].get(STEP)
                run = saved.get("run", "one without a name")
                fingerprint.update({"step of the checkpoint": str(step), "run of the checkpoint": run})

        def load_replica(replica: int) -> Any:
            folder = load_dir if saved is None else replica_folder(load_dir, replica)
            call.arguments.update(load_dir=os.fspath(folder), tag=tag)
            return load(*call.args, **call.kwargs)

        transport = self.decent.rounds.transport
        if saved is None or not saved.get("exact", True):
            result = load_replica(0)
        elif saved["replicas"] == transport.size:
            result = load_replica(transport.rank)
            for padding, values in zip(self.decent.masters.padding(), saved.get("padding", ()), strict=False):
                padding.copy_(values)
        else:
            result = load_mean(self.decent, saved["replicas"], load_replica)
        if saved is not None and saved["stage"]:
            warn_if_batch_changed(self.decent.engine, (result[1] or {}).get("ds_config", {}), saved["shards"])
        if result[0] is not None:
            self.decent.enter_loaded(None if saved is None else saved["carrier"])
        return result

    def _save_16bit_model(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call DeepSpeed's `save_16bit_model` on the workers' average."""
        with self.decent.rounds.compressed(self.decent.averaged):
            return save(*args, **kwargs)

    def _fetch_own_replica(self, folder: Path, tag: str) -> None:
        """Fetch this replica's files, if its host has changed places with another. Collective."""
        replica = replica_folder("", self.decent.rounds.transport.rank) / glob.escape(tag)
        fetch_matching(folder, [str(replica / "*.pt")], control())

    def _read(self, folder: Any, tag: str) -> dict[str, Any] | None:
        """Read the decent-opt state that this rank should load, or return None if there is none."""
        transport = self.decent.rounds.transport
        layout = self._layout()
        own = _part_path(replica_folder(folder, transport.rank), tag, self.decent.engine.global_rank)
        first = _part_path(Path(folder), tag, self._shard)  # the same shard in replica 0
        saved = next((load_part(part) for part in (own, first) if part.exists()), None)
        if saved is None:
            return None
        if any(saved[name] != layout[name] for name in ("shards", "stage")):
            raise ConfigError(
                f"The checkpoint in {os.fspath(folder)!r} must match this run's sharding, {layout}, but was saved by "
                f"{saved['replicas']} replicas of {saved['shards']} ranks in ZeRO stage {saved['stage']}. Pass "
                "load_module_only=True to start from its first replica."
            )
        if not saved.get("exact", True):
            return saved
        if saved["replicas"] == transport.size:
            return saved if own.exists() else None
        for replica in range(transport.rank, saved["replicas"], transport.size):
            part = _part_path(replica_folder(folder, replica), tag, replica * saved["shards"] + self._shard)
            if not part.exists():
                raise ConfigError(
                    f"The checkpoint file {os.fspath(part)!r} is missing. All saved replicas are needed to compute "
                    "their mean."
                )
        return {**saved, "carrier": {**saved["carrier"], "state": []}}

    def _layout(self) -> dict[str, int]:
        """Return the number of replicas, the number of ranks per replica and the ZeRO stage."""
        engine = self.decent.engine
        replicas = self.decent.rounds.transport.size
        shards = engine.world_size // replicas
        return {"replicas": replicas, "shards": shards, "stage": int(engine.zero_optimization_stage())}

    @property
    def _shard(self) -> int:
        """The index of this rank within its replica."""
        return dist.get_rank(self.decent.engine.mpu.intra_node) if self.decent.masters.shares else 0


def bind_load(load: Callable[..., Any], *args: Any, **kwargs: Any) -> BoundArguments:
    """Bind all arguments of DeepSpeed's `load_checkpoint`. `load_module_only` turns `load_optimizer_states` off."""
    call = signature(load).bind(*args, **kwargs)
    call.apply_defaults()
    if call.arguments["load_module_only"]:
        call.arguments["load_optimizer_states"] = False  # otherwise ZeRO 3 silently loads no parameters
    return call


def tag_of(folder: Any, tag: Any) -> str | None:
    """Return the tag to load: `tag` if given, otherwise the contents of the `latest` file, otherwise None."""
    if tag is not None:
        return str(tag)
    file = Path(folder, "latest")
    return file.read_text("utf-8").strip() if file.is_file() else None


def write_latest(folder: Any, tag: str, writer: int) -> None:
    """Atomically make the `latest` file name `tag`. Concurrent writers must pass different numbers."""
    temporary = Path(folder, f"latest.{writer}")
    temporary.write_text(tag, "utf-8")
    os.replace(temporary, Path(folder, "latest"))


def parts_in(folder: Path, tag: str) -> list[Path]:
    """Return the files with decent-opt's state in one replica's checkpoint."""
    return sorted((folder / tag).glob("decent_rank_*.pt"))


def load_part(part: Path) -> dict[str, Any]:
    """Map one rank's file with decent-opt's state into memory."""
    saved: dict[str, Any] = torch.load(part, map_location="cpu", weights_only=True, mmap=True)
    add_missing_options(saved["carrier"]["groups"], json.loads(saved.get("options", "{}")))
    return saved


def save_options(folder: Path, config: DecentConfig) -> None:
    """Store the options of a method that averages gradients in a checkpoint, unless they are the default ones."""
    if SavedMethod({"algorithm": "allreduce"}).matches(config):
        (folder / OPTIONS_FILE).unlink(missing_ok=True)
    else:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / OPTIONS_FILE).write_text(json.dumps(options_to_save(config)), "utf-8")


def saved_method_in(folder: Any, tag: Any) -> SavedMethod | None:
    """Return the method of a checkpoint, or None for a plain one. Collective.

    The result is that of the first rank that finds one, because some hosts lack the first replica.
    """
    found = None
    with raise_on_all_ranks():
        if (tag := tag_of(folder, tag)) is not None:
            if parts := parts_in(Path(folder), tag):
                found = saved_method(load_part(parts[0])["carrier"]["groups"][0])
            elif (file := Path(folder, tag, OPTIONS_FILE)).is_file():
                found = SavedMethod(json.loads(file.read_text("utf-8")))
    return next(filter(None, all_gather_object(found)), None)


def described(tag: str | None) -> str:
    """Format a tag for comparison between ranks, which may use different paths but must load the same tag."""
    return "none, without a file 'latest'" if tag is None else repr(tag)


def replica_folder(folder: Any, replica: int) -> Path:
    """Return the folder that holds the tags of one replica."""
    return Path(folder, f"replica-{replica}") if replica else Path(folder)


def _part_path(folder: Path, tag: str, rank: int) -> Path:
    return folder / tag / f"decent_rank_{rank}.pt"
