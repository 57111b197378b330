"""Upgrade what earlier releases have stored: keys of checkpoints, and the names in pickles.

This file serves stored data, not programs. It imports nothing heavy, so every layer can use it. A pickled class
upgrades its own attributes, in `__setstate__`. `tests/released/pickled_names.txt` lists the names that pickles contain.
When you move or delete one of those, add it to `_PICKLED`.
"""

from __future__ import annotations

import hashlib
import json
import struct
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


def digested_by_0_6_0(dataset: Any, length: int, uses_tokens: bool) -> object:
    """Return what the digest in a job's record covered of its training set, up to 0.6.0."""
    rows = range(0, length, length // 2**20 + 1)
    if isinstance(dataset, list | tuple) and uses_tokens:
        return dataset[:: rows.step]
    if not (hasattr(dataset, "select") and hasattr(dataset, "features")):
        return length
    types = {field.name: str(field.type) for field in dataset.features.arrow_schema}
    columns = [name for name in types if "binary" not in types[name]]
    if any(name.endswith("_ids") for name in columns):
        columns = [name for name in columns if ("string" in types[name]) != uses_tokens]
    if not columns:
        return length if uses_tokens else None
    return dataset.with_format("numpy", columns).select(rows, keep_in_memory=True).iter(1024)


# -- methods ----------------------------------------------------------------------------------------------------------
# Up to 0.6.0, options could select the method. `sparse` was stored as `blocks`, and `onebit` as `cpd` with a preset.

OPTIONS_KEY = "decent_options"  # The given options of a parameter group, as the JSON key of an empty dict.
_DEFAULTS = {"compressor": "sign", "gamma": None, "order": "paper", "parts": 1, "period": 8, "topology": "ring"}
_PD_ONLY = {"global_every", "message_dtype", "momentum_sync", "outer_momentum", "overlap_steps", "parts", "topology"}


def upgrade_options(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a method's stored name and options as this release has them."""
    if _has_global_model(options):
        options = {name: value for name, value in options.items() if not _is_for_global_model(name, value)}
        options["algorithm"] = "onebit"
    options = {name: value for name, value in options.items() if name not in RETIRED_OPTIONS}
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
    if _workers_hash(group):  # torch.distributed.checkpoint may have dropped the options.
        options["topology"] = _GLOBAL_MODEL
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
    return {"name": "onebit", "preset": defaults | preset | {"scale_steps": False}, "options": options}


def upgrade_method(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return a method in the form of `method_to_save`. Recovery manifests used to have only the given options."""
    if "name" not in entry:
        entry = _named_method(entry)
    name, preset, options = entry["name"], entry["preset"], entry["options"]
    if _has_global_model(preset | options):
        name = "onebit"
        preset = {option: value for option, value in preset.items() if option in _SCHEDULE}
        options = {option: value for option, value in options.items() if not _is_for_global_model(option, value)}
    return {"name": name, "preset": upgrade_options(preset), "options": upgrade_options(options)}


def _named_method(given: Mapping[str, Any]) -> dict[str, Any]:
    options = dict(given)
    has_period = not isinstance(options.get("period", "auto"), str)
    name = options.pop("algorithm", "pd" if has_period or options.keys() & _PD_ONLY else "onebit")
    name = "cpd-paper" if name == "cpd" and options else name
    preset = {"period": _DEFAULTS["period"], "scale_steps": False} if name == "cpd" else {}
    return {"name": name, "preset": preset, "options": options}


def names_in_programs(name: str) -> set[str]:
    """Return the names with which a program may have saved a run of this method, and so continues it."""
    return {name, "cpd"} if name == "cpd-paper" else {name}


# -- the global model -------------------------------------------------------------------------------------------------
# Up to 0.6.0, `onebit` with Adam or momentum SGD kept one global model in place of the public copies, which reducers
# updated. Its runs continue with today's `onebit`, whose first round then averages the replicas exactly.

RETIRED_OPTIONS = frozenset({"momentum_pull", "outer_rate", "owner_momentum", "waiting_rounds"})
RETIRED_KEYS = frozenset(
    f"decent_{key}"
    for key in (
        *("drift", "gradient_norm", "heard", "idle", "jumped", "owed", "owed_places", "own_squares"),
        *("owner_momentum", "second_moments", "squares"),
    )
)
RETIRED_GROUP_KEYS = ("decent_first_lr", "decent_max_buckets", "decent_own_moment", "decent_ramp", "decent_rare_rows")

_GLOBAL_MODEL = "common"  # the value of `topology` that selected it
_SCHEDULE = {"global_every", "outer_momentum", "period", "warmup_steps"}
_MAX_WORKERS = 1024


def removal_of(name: object, value: object) -> str | None:
    """Return the error message for an option of the global model, or None for any other option."""
    if name in RETIRED_OPTIONS or _has_global_model({name: value}):
        return f'{name}={value!r} no longer exists; remove it and use algorithm="onebit", or "cpd" on a slower link'
    return None


def upgrade_state(replica: Any, averaged_moment: bool) -> bool:
    """Upgrade the state that a `Replica`'s optimizer has loaded, and return whether it had a global model.

    The last round's corrections and the reducers' residuals are dropped. Together, they are the error of one message.

    Args:
        averaged_moment: Whether the run continues with that option.
    """
    optimizer = replica.optimizer
    first = dict(optimizer.param_groups[0])
    had_global_model = False
    for index, group in enumerate(optimizer.param_groups):
        if "decent_step" not in group:
            continue
        method = method_in_group(group)
        saved = method["preset"] | method["options"]
        if _workers_hash(group):
            had_global_model = True
            if saved.get("averaged_moment") and not averaged_moment:
                _restore_second_moments(replica, index, first)
            _drop_global_model(group, optimizer.state)
            group["decent_rule"] = json.dumps(upgrade_method(method))
            group.setdefault("decent_per_rank", "the run began so")  # The second moments suit the saved workers.
        elif method["name"] == "onebit" and '"name"' not in group["decent_rule"]:
            group.setdefault("decent_per_rank", "the run began so")  # With other optimizers, it gossiped by rank.
    return had_global_model


def _has_global_model(options: Mapping[Any, Any]) -> bool:
    topology = options.get("topology")
    return isinstance(topology, str) and topology.strip().lower() == _GLOBAL_MODEL


def _is_for_global_model(name: str, value: object) -> bool:
    """Return whether a given option would not suit CPD-SGDM. Signs had a gain that only reducers could apply."""
    is_sign = name == "compressor" and str(getattr(value, "name", value)).partition(":")[0] == "sign"
    return is_sign or name in ("averaged_moment", "gamma", "topology")


def _workers_hash(group: Mapping[str, Any]) -> str | None:
    """Return the hash of the matrix of all workers if a parameter group had a global model, and otherwise None."""
    name, _, digest = (group.get("decent_matrix") or "").partition(" (matrices ")
    return digest.removesuffix(")") if name == _GLOBAL_MODEL else None


def _saved_workers(group: Mapping[str, Any]) -> int:
    """Return the number of workers of a global model. Of all stored values, only the hash is in every kind of save."""
    for n in range(1, _MAX_WORKERS):
        if hashlib.sha256(struct.pack("d", 1 / n) * n**2).hexdigest()[:6] == _workers_hash(group):
            return n
    return _MAX_WORKERS


def _drop_global_model(group: dict[str, Any], state: Mapping[Any, dict[str, Any]]) -> None:
    """Keep the global model as every worker's public copy, with a consensus term of 0."""
    for entries in (state.get(parameter, {}) for parameter in group["params"]):
        for key in RETIRED_KEYS:
            entries.pop(key, None)
        if (copy := entries.get("decent_public_copy")) is not None:
            entries["decent_pull"] = copy.clone().zero_()
    for key in (*RETIRED_GROUP_KEYS, OPTIONS_KEY):
        group.pop(key, None)
    group.update(decent_matrix=None, decent_gamma=None)  # Copies without a matrix restart from an exact average.


def _restore_second_moments(replica: Any, index: int, first: Mapping[str, Any]) -> None:
    """Scale Adam's second moments in one group from the mean gradient's to those of one worker's gradient.

    Of n workers, each had weighted its squared gradient by n^-1.125, after a ramp. Without the inverse of that, its
    steps would be about sqrt(n) times too long for 1 / (1 - beta2) steps.
    """
    optimizer = replica.optimizer
    stepping = getattr(optimizer, "stands_for", optimizer)
    group, options = optimizer.param_groups[index], stepping.param_groups[index]
    is_decoupled = options.get("decoupled_weight_decay", getattr(stepping, "adam_w_mode", True))
    is_adam = "betas" in options and "eps" in options and (is_decoupled or not options.get("weight_decay"))
    if not is_adam or "decent_own_moment" in group or group["decent_step"] <= group.get("decent_warmup_steps", 0):
        return
    workers = _saved_workers(group)
    ramp = first.get("decent_ramp", 24 if "decent_first_lr" in first else 8)
    mixed = set(map(id, replica.parameters().values()))
    for parameter in (p for p in group["params"] if id(p) in mixed):
        entries = optimizer.state.get(parameter, {})
        shaped = (key for key, value in entries.items() if getattr(value, "shape", None) == parameter.shape)
        names = [key for key in shaped if key != "step" and not str(key).startswith("decent_")]
        if len(names) < 2:
            continue
        v = entries[names[1]]
        local = v.to_local() if hasattr(v, "to_local") else v
        if local.is_floating_point() and not hasattr(local, "__tensor_flatten__"):  # 8-bit moments were left alone.
            steps = float(entries.get("step") or group["decent_step"])
            factor = workers ** (1.125 * min(1, (steps - 1) / ramp))
            # DeepSpeed holds its moments too, whereas torch may share them with the loaded dict.
            entries[names[1]] = v * factor if stepping is optimizer else v.mul_(factor)


# -- pickles ----------------------------------------------------------------------------------------------------------


def upgrade_config(state: dict[str, Any], defaults: Mapping[str, Any]) -> None:
    """Upgrade the state of a pickled `DecentConfig` in place."""
    values, names = state["__dict__"], state["__pydantic_fields_set__"]
    if _has_global_model(values):
        reset = {name for name, value in values.items() if _is_for_global_model(name, value)}
        values.update({name: defaults[name] for name in reset}, algorithm="onebit", topology="auto")
        names = names - reset
    state["__dict__"] = {name: value for name, value in values.items() if name not in RETIRED_OPTIONS}
    state["__pydantic_fields_set__"] = names - RETIRED_OPTIONS


def upgrade_wrapper(attributes: dict[str, Any], group: Mapping[str, Any]) -> None:
    """Upgrade the options of an unpickled `Decentralized` in place, given its first parameter group."""
    config = attributes["_config"]
    has_started = attributes["_at_start"] is not None and "decent_step" in group
    is_onebit = has_started and getattr(config, "algorithm", None) == "onebit"
    # Up to 0.6.0, this name ran PD-SGDM for optimizers such as Schedule-Free.
    if is_onebit and upgrade_method(method_in_group(group))["name"] == "pd":
        attributes["_config"] = config.load(config, algorithm="pd")
    # Up to 0.6.0, the user's options were stored only if the all-reduce was a default, under another key.
    default = attributes.pop("_default", None)
    attributes.setdefault("_requested", attributes["_config"] if default is None else default.requested)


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
    "communication.survey:_share": "_upgrades:retired_hook",
    "communication.survey:_shared": "_upgrades:retired_hook",
    "integrations._internal.autopatch.ddp_scripts:_State": _QUANTIZED_STATE,
    "integrations._internal.ddp.hosts:_refuse_join": _NO_JOIN,
    "integrations._internal.ddp.quantized_option:_SharedState": _QUANTIZED_STATE,
    "integrations._internal.hugging_face.averaged_view:_Reads": _RETIRED,
    "integrations._internal.launcher.comparison:_before_forward": "_upgrades:retired_hook",
    "integrations._internal.launcher.skips:count_pass": "_upgrades:retired_hook",
    "integrations.bucket_layout:BucketLayout": _BUCKET_LAYOUT,
    "integrations.ddp:_no_join": _NO_JOIN,
    "integrations.inside.ddp.bucket_layout:BucketLayout": _BUCKET_LAYOUT,
    "integrations.inside.ddp.inside_host:_refuse_join": _NO_JOIN,
    "integrations.inside.ddp.silence:_no_join": _NO_JOIN,
    "integrations.inside.hugging_face.clipping:_Clip": "integrations._internal.hugging_face.clipping:_Clip",
    "integrations.inside.hugging_face.shown:_Reads": _RETIRED,
    "monitoring.bandwidth:BandwidthEstimate": _RETIRED,
    "monitoring.bandwidth:Network": "monitoring.description:Network",
    "monitoring.estimate:Assumptions": _RETIRED,
    "monitoring.estimate:Costs": "monitoring.costs:Costs",
    "monitoring.estimate:Method": "monitoring.description:Method",
    "monitoring.estimate:Usage": "monitoring.usage:Usage",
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
