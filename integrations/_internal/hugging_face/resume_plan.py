"""Decide how `recovery` resumes a checkpoint, given the files that have survived. No disk or rank is involved."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

from decent_opt.checkpoint.disks import listed
from decent_opt.checkpoint.manifest import Manifest
from decent_opt.checkpoint.saves import SAVE_FILE
from decent_opt.integrations._internal.hugging_face.recovery_copy import COPY
from decent_opt.integrations._internal.hugging_face.resume_check import PARTS, RANDOM_STATES, STATE_FILE
from decent_opt.integrations._internal.hugging_face.run_file import RUN_FILE

# The files that a resume reads. It can do without all others, such as a tokenizer or a lost rank's random state.
SHARDS = (
    "*global_step*/*_states.pt",
    "*/decent_rank_*.pt",
    "*/offloaded_tensors/*",
    "pytorch_model_fsdp*",
    "optimizer.bin",
    "optimizer_*/*",
)
_WEIGHTS = ("*model*.safetensors*", "pytorch_model.bin*", "pytorch_model-*.bin")  # only without shards
_BESIDE_COPY = (STATE_FILE, RUN_FILE, SAVE_FILE, "scaler.pt")
_STATE = (*_BESIDE_COPY, "optimizer.pt", "scheduler.pt", "latest", f"{PARTS}/*")


class ResumePlan(NamedTuple):
    """How to resume a checkpoint. Only `needed` differs between ranks.

    Attributes:
        needed: The surviving files that this rank's disk must get.
        missing: The lost files that make the checkpoint unusable.
        dispensable: The lost files whose loaders cope with their absence.
        why_inexact: Why it cannot be resumed exactly, if so.
        uses_copy: Whether the weights come from the copy instead of the framework's files.
    """

    needed: set[str]
    missing: set[str]
    dispensable: set[str]
    why_inexact: str | None
    uses_copy: bool


def plan_resume(
    manifest: Manifest, intact: set[str], rank: int, world_size: int, *, can_reshard: bool, needs_copy: bool
) -> ResumePlan:
    """Plan one rank's resume from the files that are intact on any disk.

    Args:
        needs_copy: Whether even an exact resume reads the copy.
    """
    names = manifest.names
    lost = names - intact
    copy = matching(names, f"{COPY}/*")
    unused = copy | matching(names, *_WEIGHTS) if matching(names, *SHARDS) else set()
    optional = names - copy - matching(names, *SHARDS, *_WEIGHTS, *_STATE)

    why_inexact = None
    if lost_state := lost - unused - optional:
        why_inexact = f"no host has {listed(lost_state)}"
    elif copy and manifest.ranks != world_size and not can_reshard:
        why_inexact = f"its shards are for {manifest.ranks} ranks"

    if why_inexact is None:  # The copy is fetched in any case, because another host may be lost before the next save.
        needed = (manifest.names_of(rank) - unused) | (copy if needs_copy else copy - lost)
    elif copy:
        needed = copy | matching(names, RANDOM_STATES, *_BESIDE_COPY)
    else:  # With local steps under DDP, the Trainer's own files hold the average.
        needed = names - matching(names, f"{PARTS}/*")
    missing = (needed & lost) - optional
    return ResumePlan(needed - lost, missing, optional & lost, why_inexact, uses_copy=bool(why_inexact and copy))


def matching(names: Iterable[str], *patterns: str) -> set[str]:
    """Return the names that match any of the glob patterns."""
    return {name for name in names if any(fnmatchcase(name, pattern) for pattern in patterns)}
