"""Check in `init_process_group` that every rank was started through the launcher.

A rank without it would wait in plain collectives while the others wait in ours. The check uses the process group's
key-value store, because such a rank would not answer a collective.
"""

from __future__ import annotations

import functools
import json
import os
import time
from contextlib import suppress
from importlib import metadata
from typing import Any

import torch.distributed as dist
from torch.distributed import device_mesh, distributed_c10d

from decent_opt._marker import MARKER
from decent_opt._patching import patch, patch_everywhere
from decent_opt._private_api import PROCESS_GROUPS, TESTED
from decent_opt._version import __version__
from decent_opt.communication.distributed import time_limit
from decent_opt.communication.keepalive import keep_connections_alive
from decent_opt.config.merge import merge
from decent_opt.config.switches import Switch
from decent_opt.errors import Disagreement, Unsupported
from decent_opt.integrations._internal.fallback import fall_back
from decent_opt.integrations._internal.launcher_state import script
from decent_opt.launcher.decision import current_job
from decent_opt.launcher.environment import BOOTSTRAP
from decent_opt.launcher.slurm import complete_variables
from decent_opt.monitoring.activity import record_missing_ranks, record_rank, report_as_first_rank
from decent_opt.monitoring.announcements import say
from decent_opt.monitoring.process import process

PATIENCE = 30.0  # Seconds until missing ranks are reported.
_VERSION = " of decent-opt "
_ADVICE = (
    "Put `decent-opt run --` in front of the command on every host, or call decent_opt.enable() on every rank, and "
    "install decent-opt on all hosts."
)


def patch_process_group() -> None:
    """Patch `init_process_group` wherever torch has bound it, and `destroy_process_group`."""
    original = dist.init_process_group
    destroy = dist.destroy_process_group

    @functools.wraps(original)
    def init_process_group(*args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        current_job()
        complete_variables()
        if MARKER in os.environ:  # Otherwise a test has called `apply_patches` without the launcher.
            join_ranks(is_new_group=True)
        return result

    @functools.wraps(destroy)
    def destroy_process_group(group: dist.ProcessGroup | None = None) -> Any:
        if process.leader is not None and group in (None, dist.group.WORLD):
            process.leader.read_hosts()  # for the summary at exit
        return destroy(group)

    patch_everywhere("torch.distributed", "destroy_process_group", destroy_process_group)
    for module in (dist, distributed_c10d, device_mesh):
        patch(module.__name__, init_process_group=init_process_group)


def join_ranks(is_new_group: bool) -> None:
    """Set up this process as a rank of the default process group, and wait for the others in `check_all_ranks`."""
    record_rank()
    if dist.get_rank() == 0:
        report_as_first_rank()
    if dist.get_world_size() > 1 and dist.get_backend() not in ("fake", "mpi"):  # Those two have no real store.
        leave_children_alone()
        try:
            PROCESS_GROUPS.check()
        except Unsupported as error:
            fall_back("This job", error)  # A rank whose torch is supported will miss this one, and raise.
            return
        # Rank 0 may host the store, and a short program ends before the others have read it.
        with suppress(dist.DistNetworkError):
            keep_connections_alive(distributed_c10d._get_default_store())
            check_all_ranks(distributed_c10d._get_default_store(), is_new_group)
            keep_connections_alive(distributed_c10d._get_default_store())  # again, now that all hosts are known


def check_all_ranks(store: dist.Store, is_new_group: bool = True) -> None:
    """Wait until every rank has announced itself in the store.

    Args:
        is_new_group: Whether the group has just been initialized. Otherwise other ranks may be busy for a long time.

    Raises:
        Disagreement: If a rank does not, or if it has another version, another kind of method or other flags.
    """
    keys = [f"decent_opt/launcher/{rank}" for rank in range(dist.get_world_size())]
    own = "a method with local steps" if merge().has_rounds else "the quantized all-reduce"
    if flags := [switch.flag for switch in (Switch.COMPARE, Switch.REQUIRE) if switch.is_on]:
        own += f" with {' and '.join(flags)}"
    if (export := merge().cached_export) is not False:  # The first export precedes any attachment.
        own += f" and cached_export={export}"
    versions = {package: _version_of(package) for package in TESTED}
    store.set(keys[dist.get_rank()], f"{own}{_VERSION}{__version__}\n{json.dumps(versions)}")
    if missing := _missing_ranks(store, keys, PATIENCE):
        record_missing_ranks(missing)
        # gloo connects all ranks in init_process_group. NCCL connects later, so the others may just be slow.
        if dist.get_backend() != "gloo" or not is_new_group:
            say(f"still waiting for ranks {missing}, which are slow to start or run without decent-opt.")
            missing = _missing_ranks(store, keys, time_limit() or dist.default_pg_timeout.total_seconds())
            record_missing_ranks(missing)
            if not missing:
                say("all ranks have now started under decent-opt.")
        if missing:
            raise Disagreement(f"All ranks must run under decent-opt, but ranks {missing} do not. {_ADVICE}")
    for rank, value in enumerate(store.multi_get(keys)):
        first_line, _, their_versions = value.decode().partition("\n")
        other, _, version = first_line.partition(_VERSION)
        if version != __version__:
            raise Disagreement(
                f"All ranks must have the same version of decent-opt, got {__version__} on rank {dist.get_rank()} and "
                f"{version or 'another'} on rank {rank}."
            )
        for package, theirs in json.loads(their_versions or "{}").items():
            if theirs != (mine := versions.get(package)):
                script.differing_versions[package] = f"{mine} on rank {dist.get_rank()} and {theirs} on rank {rank}"
        if other != own:
            raise Disagreement(
                f"All ranks must use the same method and flags, got {own} on rank {dist.get_rank()} and {other} on "
                f"rank {rank}. Pass the same config and flags on every host."
            )


def _version_of(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "none"


def _missing_ranks(store: dist.Store, keys: list[str], seconds: float) -> list[int]:
    """Wait up to `seconds` for all keys, and return the ranks whose key is still missing."""
    deadline = time.monotonic() + seconds
    while not store.check(keys):
        if time.monotonic() > deadline:
            return [rank for rank, key in enumerate(keys) if not store.check([key])]
        time.sleep(0.1)
    return []


def leave_children_alone() -> None:
    """Keep decent-opt from being activated in a rank's subprocesses, such as data loader workers and compilers."""
    entries = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    if BOOTSTRAP in entries:
        os.environ["PYTHONPATH"] = os.pathsep.join(entry for entry in entries if entry != BOOTSTRAP)
