"""The keys that decent_opt stores in `optimizer.param_groups`, and the round schedule that they define.

These keys are part of the checkpoint format and never change. `optimizer_state.py` lists the per-parameter keys. All
values are numbers, strings, None or dicts of these, because every framework can save those.

Hyperparameters (`HYPERPARAMETERS`) hold the current value of the option of the same name:

    Key                    Contents
    ---------------------  ---------------------------------------------------------------------------------------------
    decent_period          The number of steps between rounds: an integer, or a schedule of start:period pairs such as
                           "0:4,100:8".
    decent_warmup_steps    The number of initial steps without rounds.
    decent_global_every    H, if every H-th round is an exact average; otherwise None.
    decent_outer_momentum  The coefficient beta of outer momentum; 0 disables it.
    decent_momentum_sync   "average" if the optimizer's moments are mixed too; otherwise "local".

Counters and algorithm state:

    Key                    Contents
    ---------------------  ---------------------------------------------------------------------------------------------
    decent_step            The number of optimizer steps completed.
    decent_round           The number of rounds started.
    decent_due             The step after which the round in flight is applied, or None if no round is in flight.
    decent_gamma           The consensus step size of CPD-SGDM and of overlapped rounds; otherwise None.
    decent_auto            What automatic settings have observed so far, as lines of text, or None. See `observed`.
    decent_rule            The method, as JSON: its name, its preset and the given options. See `saved_method.py`.
    decent_matrix          The digest of the mixing matrix W that the public copies were built for; None with PD-SGDM.
    decent_draws           The generator that random compressors use, `MT19937` or `PHILOX`. See `compression.Key`.
    decent_shown           A JSON map from each option that has an unprefixed alias (see below) to the value last
                           written. It is used to detect edits.

Keys that are present only in some runs:

    Key                    Contents
    ---------------------  ---------------------------------------------------------------------------------------------
    decent_unmixed         The positions in this group of the parameters that the last round left out, such as
                           {"positions": "0 1"} if those were frozen, or {}. It exists from the group's first step on.
                           See `last_round.py`.
    decent_per_rank        The reason why the hosts have stopped being the workers. See `local_steps/hosts.py`.
    decent_shard           With `shard_state`, the shard of the state that this rank holds, such as "2 of 8".
    decent_keepers         With `shard_state`, the shard owner of each parameter in this group, as ranks within the
                           host, such as "0 3 1".

Every group holds a copy of the hyperparameters and counters, because some tools save and load groups one at a time. The
first group's values are the ones in effect. They may be edited, at the same step on every rank.

The keys start with "decent_" because a base optimizer or a script may have its own `warmup_steps`. If the groups do not
come with an option's name, the hyperparameter also has an alias under that name, and either key can be read or edited:
`group["period"] = 4`.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import Any

import torch

from decent_opt._upgrades import OPTIONS_KEY, RETIRED_GROUP_KEYS
from decent_opt.compression import MT19937, PHILOX
from decent_opt.config import DecentConfig, Period
from decent_opt.config.values import LONGEST_AUTO_PERIOD
from decent_opt.errors import ConfigError

PERIOD = "decent_period"
WARMUP = "decent_warmup_steps"
GLOBAL = "decent_global_every"
OUTER = "decent_outer_momentum"
SYNC = "decent_momentum_sync"
STEP = "decent_step"
ROUND = "decent_round"
DUE = "decent_due"
GAMMA = "decent_gamma"
AUTO = "decent_auto"
METHOD = "decent_rule"
MATRIX = "decent_matrix"
DRAWS = "decent_draws"
UNMIXED = "decent_unmixed"
PER_RANK = "decent_per_rank"
SHARD = "decent_shard"
KEEPERS = "decent_keepers"
SHOWN = "decent_shown"

HYPERPARAMETERS = {
    "period": PERIOD,
    "warmup_steps": WARMUP,
    "global_every": GLOBAL,
    "outer_momentum": OUTER,
    "momentum_sync": SYNC,
}
"""Maps each option to the key that holds its current value."""

OURS = (*HYPERPARAMETERS, *HYPERPARAMETERS.values(), STEP, ROUND, DUE, GAMMA, MATRIX, AUTO, METHOD, DRAWS, SHOWN)
# SHARD and KEEPERS are left out because they must stay with the moments.
OURS += (UNMIXED, OPTIONS_KEY, PER_RANK, *RETIRED_GROUP_KEYS)

_DETERMINE_GAMMA = {"algorithm", "compressor", "gamma", "order", "outer_momentum", "overlap_steps", "parts", "topology"}


def in_force(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the first parameter group, after applying any edits made under a key or its alias since the last call."""
    groups = optimizer.param_groups
    if SHOWN not in groups[0]:
        _register_aliases(optimizer)
    if edited := _edited_options(groups[0]):
        write(groups[:1], edited)
    return groups[0]


def write(groups: Sequence[dict[str, Any]], values: dict[str, Any]) -> None:
    """Write hyperparameters, given by option name, to each group under both the key and its alias."""
    for group in groups:
        group.update({HYPERPARAMETERS[option]: value for option, value in values.items()})
        if free := _parse_aliases(group.get(SHOWN, "{}")):
            group.update({option: value for option, value in values.items() if option in free})
            last_written = {option: group.get(HYPERPARAMETERS[option]) for option in free}
            group[SHOWN] = json.dumps(last_written, default=repr)  # invalid values are rejected where they are used


def enter(
    optimizer: torch.optim.Optimizer, config: DecentConfig, gamma: float | None, changed: Collection[str] = ()
) -> dict[str, Any]:
    """Write the current hyperparameters and counters to every group and return them.

    The values come from the first group if it has them, and from the config otherwise.

    Args:
        changed: The options in which the config differs from the run that the groups were saved with.
    """
    _register_aliases(optimizer)
    groups = optimizer.param_groups
    first = in_force(optimizer)
    if gamma is not None and config.algorithm == "pd" and STEP in first and METHOD not in first:
        gamma = 1.0  # this checkpoint predates the damping of overlapped rounds
    if "algorithm" in changed:
        changed = {*changed, "period", *config.model_fields_set}
    for option in HYPERPARAMETERS.keys() & set(changed):
        first.pop(HYPERPARAMETERS[option], None)
    if _DETERMINE_GAMMA.intersection(changed):
        first[GAMMA] = None  # the saved value may be unstable now
    defaults: dict[str, Any] = {STEP: 0, ROUND: 0, DUE: None, MATRIX: None, AUTO: None}
    defaults[DRAWS] = MT19937 if STEP in first else PHILOX  # older checkpoints lack this key
    defaults.update({entry: _config_value(config, option) for option, entry in HYPERPARAMETERS.items()})
    entries = {name: first.setdefault(name, value) for name, value in defaults.items()}
    entries[GAMMA] = None if gamma is None else first.get(GAMMA) or gamma
    for group in groups:
        group.update(entries)
    write(groups, {option: entries[entry] for option, entry in HYPERPARAMETERS.items()})
    return entries


def observed(optimizer: torch.optim.Optimizer, topic: str = "") -> str | None:
    """Return what an automatic setting has stored with `set_observed`. The topic of `gamma="auto"` is empty."""
    return _observations(optimizer).get(topic)


def set_observed(optimizer: torch.optim.Optimizer, topic: str, text: str | None) -> None:
    """Store one line of text without colons, or remove it with None.

    All topics share one key, because torch.distributed.checkpoint loads only the keys that a new optimizer has, and
    fails on those that an older checkpoint lacks.
    """
    texts = _observations(optimizer) | {topic: text}
    lines = [f"{name}:{line}" if name else line for name, line in sorted(texts.items()) if line is not None]
    entry = "\n".join(lines) or None
    for group in optimizer.param_groups:
        group[AUTO] = entry


def _observations(optimizer: torch.optim.Optimizer) -> dict[str, str | None]:
    lines = (optimizer.param_groups[0].get(AUTO) or "").splitlines()
    return {topic: text for topic, _, text in (line.rpartition(":") for line in lines)}


def check_alike(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> None:
    """Raise `ConfigError` if a new group's hyperparameters differ from the first group's, which apply to all groups."""
    _register_aliases(optimizer)
    first = optimizer.param_groups[0]
    edited = _edited_options(first)
    for option, entry in HYPERPARAMETERS.items():
        given = group.get(entry)
        if entry in group and (value := edited.get(option, first.get(entry, given))) != given:
            raise ConfigError(
                f"{option} must be the same in all parameter groups, got {value!r} in the first and {given!r} in "
                "another"
            )


def without_ours(group: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a parameter group without the keys in `OURS`, keeping names that the base optimizer uses."""
    names = set(OURS) - (HYPERPARAMETERS.keys() - _parse_aliases(group.get(SHOWN, "{}")).keys())
    return {name: value for name, value in group.items() if name not in names}


def period_to_entry(period: Period) -> int | str:
    """Convert a period to the form stored in `param_groups`. For "auto", return the initial period."""
    if isinstance(period, str):
        return LONGEST_AUTO_PERIOD
    return period if isinstance(period, int) else ",".join(f"{start}:{p}" for start, p in period)


def period_now(group: dict[str, Any]) -> int:
    """Return the period p that applied to the last step, taking a period schedule into account."""
    if isinstance(entry := group[PERIOD], str):
        return next(p for start, p in reversed(_parse_schedule(entry)) if start < max(1, group[STEP]))
    return max(1, int(entry))  # `round_is_due` rejects smaller values


def round_is_due(step: int, entry: int | str, warmup_steps: int, parts: int = 1) -> bool:
    """Return whether a round follows the given step, counted from 1.

    A round is due if step > warmup_steps and (step - start) mod p = 0. `start` and p come from the last segment of the
    schedule that begins before the step; an integer period starts at 0. With P fragments, p / P takes the place of p.

    Raises:
        ConfigError: If `entry` was edited to something other than a positive integer or a schedule, or if p is not a
            multiple of `parts`.
    """
    if step <= warmup_steps:
        return False
    if type(entry) is int and entry > 0:
        start = 0
        p = entry
    elif type(entry) is str:
        start, p = next((s, p) for s, p in reversed(_parse_schedule(entry)) if s < step)
    else:
        raise _invalid_period_error(entry)
    if p % parts:
        raise ConfigError(f"period must be a multiple of parts={parts}, got {p}")
    return (step - start) % (p // parts) == 0


def is_exact_average(round: int, global_every: int | None, parts: int = 1) -> bool:
    """Return whether a round, counted from 0, is an exact average instead of a gossip round.

    With fragments, only the last round of a pass over the model can be an exact average.
    """
    return global_every is not None and (round + 1) % (global_every * parts) == 0


def _edited_options(group: dict[str, Any]) -> dict[str, Any]:
    """Return the new values of the hyperparameters that were edited in a group, by option name."""
    found = {}
    for option, last_written in _parse_aliases(group[SHOWN]).items():
        # An edit under the prefixed key takes precedence over one under the alias.
        for value in (group.get(HYPERPARAMETERS[option]), group.get(option, last_written)):
            if value != last_written:
                found[option] = value
                break
    return found


@lru_cache(maxsize=64)
def _parse_aliases(entry: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(entry)
    return found


def _register_aliases(optimizer: torch.optim.Optimizer) -> None:
    """Determine which option names can serve as aliases in the groups that have no `SHOWN` entry.

    Such a group is either new or comes from an older checkpoint, which stored hyperparameters only under option names.
    In a new group, such a name belongs to the script or to the base optimizer.
    """
    for member in getattr(optimizer, "joined", [optimizer]):  # a model may have several joined optimizers
        new = [group for group in member.param_groups if SHOWN not in group]
        if not new:
            continue
        if len(new) < len(member.param_groups):
            free = set(_parse_aliases(next(group[SHOWN] for group in member.param_groups if SHOWN in group)))
        else:
            free = HYPERPARAMETERS.keys() - getattr(member, "defaults", {}).keys()
        free -= {name for group in new if STEP not in group for name in group}
        for group in new:
            for option, entry in HYPERPARAMETERS.items():
                if option in group and STEP in group:
                    group.setdefault(entry, group[option])
            group[SHOWN] = json.dumps(dict.fromkeys(sorted(free)))


def _config_value(config: DecentConfig, option: str) -> Any:
    return period_to_entry(config.period) if option == "period" else getattr(config, option)


@lru_cache(maxsize=64)
def _parse_schedule(entry: str) -> tuple[tuple[int, int], ...]:
    try:
        segments = tuple((int(start), int(p)) for start, _, p in (part.partition(":") for part in entry.split(",")))
    except ValueError:
        segments = ()
    if not segments or segments[0][0] != 0 or min(p for _, p in segments) < 1:
        raise _invalid_period_error(entry)
    return segments


def _invalid_period_error(entry: object) -> ConfigError:
    return ConfigError(
        'period in param_groups must be a positive integer or a schedule such as "0:4,100:8" (period 4 from step 0, 8 '
        f"from step 100), got {entry!r}"
    )
