"""Keep the explicit options of a run with local steps in its parameter groups, so that a resumed run finds them."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from decent_opt.config.method import SavedMethod, options_to_save
from decent_opt.state.param_groups import OPTIONS, PRESET, STEP


def record_options(groups: Sequence[dict[str, Any]], options: Mapping[str, Any]) -> None:
    """Store the options that select the method in every group."""
    saved = options_to_save(options)
    for group in groups:
        group.pop(OPTIONS, None)
        if options:
            # `torch.distributed.checkpoint` requires every value of a group from the checkpoint, and those of earlier
            # releases lack this one. It skips empty dicts, so the options are the key of one.
            group[OPTIONS] = {json.dumps(saved): {}}


def saved_method(group: Mapping[str, Any]) -> SavedMethod | None:
    """Return the method of a parameter group, or None if no method with local steps has used the group."""
    if STEP not in group:
        return None
    return SavedMethod(json.loads(next(iter(group.get(OPTIONS, ())), "{}")))


def add_missing_options(groups: Sequence[dict[str, Any]], in_force: Mapping[str, Any]) -> None:
    """Complete the groups that an earlier release has saved from its metadata, which may include the preset."""
    if STEP not in groups[0] or OPTIONS in groups[0]:
        return
    if "<" in json.dumps(in_force.get("topology")):  # Of a graph, the metadata has only the `repr`.
        return
    preset = json.loads(groups[0].get(PRESET) or "{}")
    options = {name: value for name, value in options_to_save(in_force).items() if (name, value) not in preset.items()}
    record_options(groups, options | {"algorithm": "onebit"} if preset and options else options)
