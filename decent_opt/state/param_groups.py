"""Our entries in `param_groups`: hyperparameters and counters, and after which steps there is a round by them.

They are numbers, strings and None, because every framework can save these. A period is a number or text ("0:4,100:8").

Every group has a copy, because tools save and load groups one by one. The first group's values are in force. They may
be edited, on every rank at the same step.

Their names begin with "decent_", since a base optimizer may have a `warmup_steps` of its own. If it has none, there is
also an entry under the option's own name, and either can be read and edited: `group["period"] = 4`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch

from decent_opt.compression import MT19937, PHILOX
from decent_opt.config import DecentConfig, Period
from decent_opt.config.values import periods_of
from decent_opt.errors import ConfigError

PERIOD = "decent_period"
WARMUP = "decent_warmup_steps"
GLOBAL = "decent_global_every"
OUTER = "decent_outer_momentum"
SYNC = "decent_momentum_sync"
STEP = "decent_step"  # optimizer steps finished
ROUND = "decent_round"  # rounds begun
DUE = "decent_due"  # the step after which the round in flight is applied; None if there is none
GAMMA = "decent_gamma"  # the consensus step size of CPD-SGDM and of overlapped rounds; else None
AUTO = "decent_auto"  # what gamma="auto" has seen so far, as text; None without it
PRESET = "decent_rule"  # how to exchange if no option says it (`start.preset_of`); else None
MATRIX = "decent_matrix"  # digest of the W that the public copies in the state were made for; None with PD-SGDM
DRAWS = "decent_draws"  # how random compressors of CPD-SGDM draw, see `compression.Key`
FIRST_LR = "decent_first_lr"  # only in the first steps with a common model, while `mean_square.LONG_RAMP` holds
OWN_MOMENT = "decent_own_moment"  # only in groups whose second moment a common model must not touch: the reason
SHARD = "decent_shard"  # only with `shard_state`: which part of the state this is, "2 of 8"
KEEPERS = "decent_keepers"  # with it: for each parameter of this group the rank of a host that keeps it, "0 3 1"
SHOWN = "decent_shown"  # JSON: option -> what we have written under its own name, if the base does not use that

HYPERPARAMETERS = {
    "period": PERIOD,
    "warmup_steps": WARMUP,
    "global_every": GLOBAL,
    "outer_momentum": OUTER,
    "momentum_sync": SYNC,
}
"""Option -> the entry that holds what is in force."""

OURS = (*HYPERPARAMETERS, *HYPERPARAMETERS.values(), STEP, ROUND, DUE, GAMMA, MATRIX, AUTO, PRESET, DRAWS, SHOWN)
OURS += (FIRST_LR,)  # not OWN_MOMENT, SHARD and KEEPERS, which have to go wherever the moments go


def in_force(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """The first group. Edits since the last call, under either name, take effect here."""
    groups = optimizer.param_groups
    if SHOWN not in groups[0]:
        _find_free_names(optimizer)
    if edited := _edited(groups[0]):
        write(groups[:1], edited)
    return groups[0]


def _edited(group: dict[str, Any]) -> dict[str, Any]:
    """Option -> value, of those that were edited."""
    found = {}
    for option, shown in _shown(group[SHOWN]).items():
        if (value := group.get(HYPERPARAMETERS[option])) != shown or (value := group.get(option, shown)) != shown:
            found[option] = value
    return found


def write(groups: Sequence[dict[str, Any]], values: dict[str, Any]) -> None:
    """Write hyperparameters, option -> value, under both names."""
    for group in groups:
        group.update({HYPERPARAMETERS[option]: value for option, value in values.items()})
        if free := _shown(group.get(SHOWN, "{}")):
            group.update({option: value for option, value in values.items() if option in free})
            shown = {option: group.get(HYPERPARAMETERS[option]) for option in free}
            group[SHOWN] = json.dumps(shown, default=repr)  # a value that is not allowed is refused where it is used


@lru_cache(maxsize=64)
def _shown(entry: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(entry)
    return found


def _find_free_names(optimizer: torch.optim.Optimizer) -> None:
    """For groups that are new, or from a state without `SHOWN`, which had ours under the options' names only."""
    for one in getattr(optimizer, "optimizers", [optimizer]):  # several of one model are joined
        new = [group for group in one.param_groups if SHOWN not in group]
        if not new:
            continue
        if len(new) < len(one.param_groups):
            free = set(_shown(next(group[SHOWN] for group in one.param_groups if SHOWN in group)))
        else:
            free = HYPERPARAMETERS.keys() - getattr(one, "defaults", {}).keys()
            # Torch's optimizers use none of the names, so whoever has written one into a group means the option.
            if not type(one).__module__.startswith(("torch.", "decent_opt.")):
                free -= {name for group in new if STEP not in group for name in group}
        for group in new:
            for option, entry in HYPERPARAMETERS.items():
                if option in group and (option in free or STEP in group):
                    group.setdefault(entry, group[option])
            group[SHOWN] = json.dumps(dict.fromkeys(sorted(free)))


def enter(
    optimizer: torch.optim.Optimizer, config: DecentConfig, gamma: float | None = None, rule: str | None = None
) -> dict[str, Any]:
    """Write into every group what is in force: the first group's values, or else the config's; return them."""
    _find_free_names(optimizer)
    groups, first = optimizer.param_groups, in_force(optimizer)
    if gamma is not None and config.algorithm == "pd" and STEP in first and PRESET not in first:
        gamma = 1.0  # overlapped rounds were not damped when this state was saved
    if STEP in first and first.get(PRESET) != rule:
        del first[PERIOD]  # it belongs to the rule that the run was saved with
    period = _entry_of(config, "period")
    defaults: dict[str, Any] = {PERIOD: period, STEP: 0, ROUND: 0, DUE: None, MATRIX: None, AUTO: None}
    defaults[DRAWS] = MT19937 if STEP in first else PHILOX  # older states have no entry
    defaults.update({entry: _entry_of(config, option) for option, entry in HYPERPARAMETERS.items()})
    entries = {name: first.setdefault(name, value) for name, value in defaults.items()}
    # A state of the other algorithm may have been loaded.
    entries[GAMMA] = None if gamma is None else first.get(GAMMA) or gamma
    entries[PRESET] = rule
    for group in groups:
        group.update(entries)
    write(groups, {option: entries[entry] for option, entry in HYPERPARAMETERS.items()})
    return entries


def _entry_of(config: DecentConfig, option: str) -> Any:
    return period_to_entry(config.period) if option == "period" else getattr(config, option)


def ask_again(groups: Sequence[dict[str, Any]], config: DecentConfig) -> dict[str, tuple[Any, Any]]:
    """Write the options that a config sets over the loaded ones; return what changed: option -> (loaded, asked)."""
    asked = {option: _entry_of(config, option) for option in HYPERPARAMETERS if option in config.model_fields_set}
    if isinstance(config.period, str):
        asked.pop("period", None)  # "auto" goes on from what it has found
    loaded = {option: groups[0][HYPERPARAMETERS[option]] for option in asked}
    changed = {option: (loaded[option], value) for option, value in asked.items() if loaded[option] != value}
    write(groups, {option: value for option, (_, value) in changed.items()})
    return changed


def check_alike(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> None:
    """Raise `ConfigError` if a new group has another value than the first: there is one for all."""
    _find_free_names(optimizer)
    first = optimizer.param_groups[0]
    edited = _edited(first)
    for option, entry in HYPERPARAMETERS.items():
        given = group.get(entry)
        if entry in group and (value := edited.get(option, first.get(entry, given))) != given:
            raise ConfigError(
                f"{option}: a parameter group has {given!r}, the first group has {value!r}; "
                "it is one value for all groups"
            )


def without_ours(group: dict[str, Any]) -> dict[str, Any]:
    """A copy of a group with nothing but the base optimizer's entries."""
    names = set(OURS) - (HYPERPARAMETERS.keys() - _shown(group.get(SHOWN, "{}")).keys())
    return {name: value for name, value in group.items() if name not in names}


# -- when there is a round --------------------------------------------------------------------------------------------


def period_to_entry(period: Period) -> int | str:
    """The period as it stands in `param_groups`; for "auto" the first one."""
    if isinstance(period, str):
        return periods_of(period)[0]
    return period if isinstance(period, int) else ",".join(f"{start}:{p}" for start, p in period)


@lru_cache(maxsize=64)
def _segments(entry: str) -> tuple[tuple[int, int], ...]:
    try:
        segments = tuple((int(start), int(p)) for start, _, p in (part.partition(":") for part in entry.split(",")))
    except ValueError:
        segments = ()
    if not segments or segments[0][0] != 0 or min(p for _, p in segments) < 1:
        raise _refusal(entry)
    return segments


def _refusal(entry: object) -> ConfigError:
    return ConfigError(
        f'period: param_groups hold an integer >= 1 or text like "0:4,100:8" (from step 0 every 4th), got {entry!r}'
    )


def period_now(group: dict[str, Any]) -> int:
    """p of the last step, also where periods follow a schedule."""
    if isinstance(entry := group[PERIOD], str):
        return next(p for start, p in reversed(_segments(entry)) if start < max(1, group[STEP]))
    return max(1, int(entry))  # `round_is_due` refuses less


def round_is_due(step: int, entry: int | str, warmup_steps: int, parts: int = 1) -> bool:
    """Is there a round after this step (counted from 1)?  step > warm-up and (step - start) mod p = 0.

    `start` and p belong to the last segment that begins before the step; an integer period starts at 0. With P parts it
    is p / P in the place of p.

    Raises:
        ConfigError: the entry is neither; somebody has edited it.
    """
    if step <= warmup_steps:
        return False
    if type(entry) is int and entry > 0:
        start, p = 0, entry
    elif type(entry) is str:
        start, p = next((s, p) for s, p in reversed(_segments(entry)) if s < step)
    else:
        raise _refusal(entry)
    if p % parts:
        raise ConfigError(f"period: allowed with parts={parts} are its multiples, got {p}")
    return (step - start) % (p // parts) == 0


def is_exact_average(round: int, global_every: int | None, parts: int = 1) -> bool:
    """Is this round (counted from 0) an exact average in place of a gossip round? Of parts: the last of a pass."""
    return global_every is not None and (round + 1) % (global_every * parts) == 0
