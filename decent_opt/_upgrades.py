"""Upgrade what earlier releases have stored: keys of checkpoints, and the names in pickles.

This file serves stored data, not programs. It imports nothing heavy, so every layer can use it. A pickled class
upgrades its own attributes, in `__setstate__`. `tests/released/pickled_names.txt` lists the names that pickles contain.
When you move or delete one of those, add it to `_PICKLED`.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

from decent_opt._patching import after_import

# -- checkpoints ------------------------------------------------------------------------------------------------------

# Adam's second moment was computed from these keys of a parameter's state. It is saved too, and is enough to resume.
RETIRED_KEYS = frozenset({"decent_squares", "decent_own_squares", "decent_heard"})

_EARLIER_NAMES = {
    "MasterWeightOptimizer": "Carrier",
    "PrimaryOptimizer": "Last",
    "SecondaryOptimizer": "Earlier",
    "WarmupMomentAdamW": "SharedMomentAdamW",
}


def stored_names(name: str) -> set[str]:
    """Return the names under which checkpoints may have stored an optimizer's class."""
    return {name, _EARLIER_NAMES.get(name, name)}


# With DeepSpeed's `decent_opt_blocks`, each rank saved this file, with one vector for all trainable parameters.
FLAT_BLOCKS_FILE = "decent_blocks_rank_{rank}.pt"


def split_flat_blocks(saved: dict[str, Any], kinds: Sequence[str], parameters: Sequence[Any]) -> dict[int, Any] | None:
    """Return the estimator's state in a `FLAT_BLOCKS_FILE` by parameter index, or None if it does not fit."""
    trainable = {index: p for index, p in enumerate(parameters) if p.requires_grad}
    sizes = [p.numel() for p in trainable.values()]
    if not saved["steps"]:  # It was saved during the warm-up.
        return {}
    if saved["numel"] != sum(sizes) or not saved.keys() >= set(kinds):
        return None
    memory: dict[int, Any] = {index: {} for index in trainable}
    for kind in kinds:
        for (index, p), part in zip(trainable.items(), saved[kind].split(sizes), strict=True):
            memory_order = sorted(range(p.dim()), key=p.stride, reverse=True)
            memory[index][kind] = part.view(p.shape).permute(memory_order).flatten().clone()
    return memory


def with_block_length(saved: dict[str, Any], block: int) -> dict[str, Any]:
    """Return a state of `BlockSparseState` with blocks of this length, if it had one per tensor or a function's."""
    return {**saved, "block": block} if isinstance(saved.get("block"), str) else saved


# -- methods ----------------------------------------------------------------------------------------------------------
# Up to 0.6.0, options could select the method. `sparse` was stored as `blocks`, and `onebit` as `cpd` with a preset.

OPTIONS_KEY = "decent_options"  # The given options of a parameter group, as the JSON key of an empty dict.
_DEFAULTS = {"compressor": "sign", "gamma": None, "order": "paper", "parts": 1, "period": 8, "topology": "ring"}
_PD_ONLY = {"global_every", "message_dtype", "momentum_sync", "outer_momentum", "overlap_steps", "parts", "topology"}


def upgrade_options(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the stored options of a method that averages gradients, under that method's own name."""
    is_cyclic = (options.get("algorithm"), options.get("estimator")) == ("blocks", "cyclic")
    is_sparse = is_cyclic and {"tau", "bits", "weight_share"} <= options.keys()
    return {**options, "algorithm": "sparse"} if is_sparse else options


def options_in_run_file(content: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """Return each model's options, which are empty with local steps. Run files used to have only the first's bits."""
    bits = content.get("allreduce_bits")
    return content.get("options", [{"algorithm": "allreduce", "bits": bits} if bits else {}])


def add_missing_options(groups: Sequence[dict[str, Any]], in_force: Mapping[str, Any]) -> None:
    """Complete the groups of the first releases from their checkpoint's metadata, which may include the preset."""
    preset = json.loads(groups[0].get("decent_rule") or "{}")
    is_graph = "<" in json.dumps(in_force.get("topology"))  # The metadata has only its `repr`.
    if "decent_step" in groups[0] and not (OPTIONS_KEY in groups[0] or "name" in preset or is_graph):
        options = {name: value for name, value in in_force.items() if (name, value) not in preset.items()}
        for group in groups:
            group[OPTIONS_KEY] = {json.dumps(options): {}}


def method_in_group(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the method with local steps that a parameter group was saved with, in the form of `method_to_save`."""
    preset: dict[str, Any] = json.loads(group.get("decent_rule") or "{}")
    if "name" in preset:
        return preset
    options = json.loads(next(iter(group.get(OPTIONS_KEY, ())), "{}"))
    defaults = _DEFAULTS if options or preset else {}  # Otherwise the program has to repeat its options.
    has_copies = options.pop("algorithm", None) == "cpd" or (group.get("decent_matrix") and group.get("decent_gamma"))
    if not preset:
        return {"name": "cpd-paper" if has_copies else "pd", "preset": defaults, "options": options}
    if "parts" in preset:
        return {
            "name": "cpd",
            "preset": defaults | {"topology": "auto", "parts": None, "scale_steps": False},
            "options": options,
        }
    del preset["algorithm"]
    if options.get("compressor") == "sign":  # It stood for the preset's.
        del options["compressor"]
    return {"name": "onebit", "preset": defaults | preset, "options": options}


def upgrade_method(entry: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a method in the form of `method_to_save`. Recovery manifests used to have only the given options."""
    if "name" in entry:
        return entry
    options = dict(entry)
    has_period = not isinstance(options.get("period", "auto"), str)
    name = options.pop("algorithm", "pd" if has_period or options.keys() & _PD_ONLY else "onebit")
    name = "cpd-paper" if name == "cpd" and options else name
    preset = {"period": _DEFAULTS["period"], "scale_steps": False} if name == "cpd" else {}
    return {"name": name, "preset": preset, "options": options}


def names_in_programs(name: str, options: Mapping[str, Any]) -> set[str]:
    """Return the names with which a program may have saved a run of this method, and so continues it."""
    if name != "cpd-paper":
        return {name}
    has_outer_step = options.get("owner_momentum") or options.get("outer_rate", 1) != 1
    return {name, "cpd", "onebit"} if has_outer_step else {name, "cpd"}


# -- pickles ----------------------------------------------------------------------------------------------------------


class Retired:
    """Stands in for a pickled object whose class is gone. It keeps the attributes, and does nothing as a hook."""

    def __init__(self, *_: object) -> None:
        """Accept the value with which an enum's member is unpickled."""

    def __call__(self, *_: object) -> None:
        """Do nothing."""


def retired_hook(*_: object) -> None:
    """Stand in for a function that is gone, and that a pickled model has as a hook."""


_RETIRED = "_upgrades:Retired"
_BUCKET_LAYOUT = "integrations._internal.ddp.bucket_layout:BucketLayout"
_NO_JOIN = "integrations._internal.ddp.no_sync:_no_join"
_QUANTIZED_STATE = "integrations.ddp_quantized:QuantizedState"

# A name in pickles -> the object that loads in its place, if that name is gone. Both omit "decent_opt.".
_PICKLED = {
    "integrations._internal.autopatch.ddp_scripts:_State": _QUANTIZED_STATE,
    "integrations._internal.ddp.quantized_option:_SharedState": _QUANTIZED_STATE,
    "integrations._internal.launcher.comparison:_before_forward": "_upgrades:retired_hook",
    "integrations.bucket_layout:BucketLayout": _BUCKET_LAYOUT,
    "integrations.ddp:_no_join": _NO_JOIN,
    "integrations.inside.ddp.bucket_layout:BucketLayout": _BUCKET_LAYOUT,
    "integrations.inside.ddp.silence:_no_join": _NO_JOIN,
    "integrations.inside.hugging_face.clipping:_Clip": "integrations._internal.hugging_face.clipping:_Clip",
    "integrations.inside.hugging_face.shown:_Reads": _RETIRED,
    "monitoring.log:LogSummary": "monitoring.sinks:LogSummary",
    "optim.default_method:DefaultAllReduce": _RETIRED,
    "optim.iasgd:IASGD": "sparsification.iasgd:IASGD",
    "optim.local_adamw:SharedMomentAdamW": "optim.local_adamw:WarmupMomentAdamW",
    "optim.multi:Earlier": "optim.multi:SecondaryOptimizer",
    "optim.multi:Last": "optim.multi:PrimaryOptimizer",
    "optim.shared_moment:SharedMomentAdamW": "optim.local_adamw:WarmupMomentAdamW",
    "optim.together:Earlier": "optim.multi:SecondaryOptimizer",
    "optim.together:Last": "optim.multi:PrimaryOptimizer",
}
_MODULES = {f"decent_opt.{path.partition(':')[0]}" for path in _PICKLED}


def resolve_pickled_names() -> None:
    """Let `pickle` find the names in `_PICKLED`. The package calls this once, on import."""
    sys.meta_path.append(_RemovedModules())
    for module in _MODULES:
        after_import(module, _add_pickled_names)


class _RemovedModules(MetaPathFinder, Loader):
    """Imports a module that pickles name, or one of its packages, as an empty package if no other finder has it."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        is_named = any(f"{module}.".startswith(f"{name}.") for module in _MODULES)
        return ModuleSpec(name, self, is_package=True) if is_named else None

    def exec_module(self, module: ModuleType) -> None:
        """Leave the module empty."""


def _add_pickled_names(module: ModuleType) -> None:
    vars(module)["__getattr__"] = partial(_find_pickled, module.__name__)


def _find_pickled(module: str, name: str) -> Any:
    if (current := _PICKLED.get(f"{module.removeprefix('decent_opt.')}:{name}")) is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return resolve_name(f"decent_opt.{current}")
