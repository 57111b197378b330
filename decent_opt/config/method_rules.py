"""Which method a set of options implies, and which options each method accepts.

Setting one of `EXCHANGE_OPTIONS` replaces the default preset, and the other options then take the fields' defaults:
uncompressed parameters are exchanged around a ring every 8 steps. That algorithm has no `order` and no `dense`, so
setting only these two (`ADJUSTING`) adjusts the default preset instead of replacing it.

`algorithm="onebit"` names the default preset, and then every other option changes only itself. The exceptions are
`owner_momentum` and `outer_rate`, which replace the preset's corrections to the moments: see `with_outer_step`.

The `GRADIENT_METHODS` have no rounds, and accept only their own options and `GENERAL_OPTIONS`.

Without an `algorithm`, `compressor` and each key of `METHOD_OF_OPTION` imply one that uses them (`implied_options`).
`method.py` chooses the method of a run whose options imply none.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Any

from decent_opt.config.schema import ALLOWED, OptionSchema
from decent_opt.config.sources import short_repr
from decent_opt.config.values import periods_of
from decent_opt.errors import ConfigError

ADJUSTING = frozenset({"dense", "order"})
EXCHANGE_OPTIONS = ADJUSTING | {
    "algorithm",
    "bits",
    "compressor",
    "gamma",
    "global_every",
    "message_dtype",
    "momentum_sync",
    "outer_momentum",
    "overlap_steps",
    "parts",
    "period",
    "seed",
    "topology",
}
GENERAL_OPTIONS = frozenset(
    {
        "bucket_mb",
        "buffers",
        "exact_checkpoints",
        "host_size",
        "recovery",
        "report",
        "shard_group_size",
        "sync_init",
        "timeout",
    }
)
# The options of a model that is sharded across hosts.
SHARDING_OPTIONS = frozenset({"cache_device", "cache_gb", "cached_export", "micro_batches", "strict_cache"})
# These describe a job's hardware and error handling, not its method.
JOB_OPTIONS = GENERAL_OPTIONS | SHARDING_OPTIONS | {"message_path", "on_nonfinite", "on_peer_loss", "shard_state"}
# The methods that average gradients at every step, and all options that each accepts.
GRADIENT_METHODS = {
    "allreduce": GENERAL_OPTIONS | SHARDING_OPTIONS | {"algorithm", "bits", "lossless", "weight_share"},
    "blocks": GENERAL_OPTIONS | {"algorithm", "estimator", "seed", "tau", "warmup_steps"},
}
# Cyclic blocks run inside the collectives of "allreduce", and accept most of its options.
CYCLIC_OPTIONS = GRADIENT_METHODS["allreduce"] - {"lossless"} | {"estimator", "tau", "warmup_steps"}
SPARSE = {"estimator": "cyclic", "tau": 0.5, "bits": 2, "weight_share": 0.1}
MAX_SLICES = 64  # Sums in bfloat16 lose accuracy with many more terms.
# The options that belong to one of these methods alone.
METHOD_OF_OPTION = {
    **dict.fromkeys(["bits", "lossless", "weight_share", *sorted(SHARDING_OPTIONS)], "allreduce"),
    **dict.fromkeys(["tau", "estimator"], "blocks"),
}

# The 1-bit compressors that suit `owner_momentum` and an `outer_rate` above 1. `slow_exchange` gives the reasons.
SIGN_WITH_OWNER_MOMENTUM = "sign:chunk=256,gain=1.2"
SIGN_WITH_OUTER_RATE = "sign:chunk=256"


def replaces_default(given: Set[str], period: object) -> bool:
    """Return whether setting the options in `given` replaces the default preset.

    Like the options in `ADJUSTING`, `period="auto"` only adjusts the preset.
    """
    return any(name != "period" or not isinstance(period, str) for name in given & EXCHANGE_OPTIONS - ADJUSTING)


def accepted_options(config: OptionSchema) -> Set[str]:
    """Return all options of a method that averages gradients."""
    return CYCLIC_OPTIONS if config.estimator == "cyclic" else GRADIENT_METHODS[config.algorithm]


def expand_sparse(options: Mapping[str, Any]) -> dict[str, Any]:
    """Spell out the preset `algorithm="sparse"`. Other options change only themselves."""
    if not isinstance(options.get("algorithm"), str) or options["algorithm"] != "sparse":
        return dict(options)
    if options.get("estimator") not in (None, "cyclic"):
        got = short_repr(options["estimator"])
        raise ConfigError(f'estimator must be "cyclic" or unset with algorithm="sparse", got {got}.')
    return {**SPARSE, **options, "algorithm": "blocks", "estimator": "cyclic"}


def _method_options(options: Mapping[str, Any]) -> list[str]:
    """Return the keys of `METHOD_OF_OPTION` that are set and not switched off."""
    if str(options.get("estimator")) == "cyclic":
        return ["estimator"]
    names = [name for name in METHOD_OF_OPTION if options.get(name) is not None and options[name] is not False]
    return [name for name in names if (name, options[name]) != ("weight_share", 1)]


def gradient_method(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the `algorithm` that an option such as `bits` or `tau` implies, if one is set."""
    names = _method_options(options)
    return {"algorithm": METHOD_OF_OPTION[names[0]]} if names else {}


def implied_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the algorithm, with its defaults, that the options imply if they name none."""
    if "algorithm" in options:
        return {}
    if implied := gradient_method(options):
        return implied
    if "compressor" not in options:
        return {}
    compressor = options["compressor"]
    is_sign = isinstance(compressor, str) and compressor.partition(":")[0].strip() == "sign"
    if is_sign and options.get("sync_init", True) and not options.keys() & {"topology", "gamma"}:
        return {"algorithm": "onebit"}
    # The 1-bit sync takes full consensus steps, with which sparsifying compressors converge slowly or diverge.
    return {"algorithm": "cpd", "period": 1, "topology": "auto"}


def with_outer_step(options: Mapping[str, Any]) -> dict[str, Any]:
    """Spell out the validated options of `algorithm="onebit"` with `owner_momentum` or `outer_rate`.

    The result is the 1-bit sync with local moments, because the presets' momentum correction would feed the reducers'
    extra movement back into the next steps.
    """
    expanded = {"topology": "common", "period": 1, **options, "algorithm": "cpd"}
    if options.get("compressor", "sign") == "sign":
        expanded["compressor"] = SIGN_WITH_OUTER_RATE if options.get("outer_rate", 1) > 1 else SIGN_WITH_OWNER_MOMENTUM
    return expanded


def check_method(config: OptionSchema, options: Mapping[str, Any]) -> None:
    """Reject options that contradict the choice of method. `options` are those from which `config` was built."""
    names = _method_options(options)
    for name in names:
        if config.algorithm != (method := METHOD_OF_OPTION[name]):
            other = "algorithm" if name == names[0] else names[0]
            allowed = f'"{method}" or "sparse"' if name in CYCLIC_OPTIONS else f'"{method}"'
            raise ConfigError(
                f"algorithm must be {allowed} when {name} is set, got {config.algorithm!r}. Remove {name} or {other}."
            )
    if config.algorithm in GRADIENT_METHODS:
        _check_gradient_options(config)
    if config.algorithm == "onebit" and not config.sync_init:
        raise ConfigError('sync_init must be True with algorithm="onebit", got False. Remove it, or use "pd".')


def check_rounds(config: OptionSchema) -> None:
    """Reject combinations of options that a method with local steps does not support."""
    period = 1 if config.algorithm == "onebit" and "period" not in config.model_fields_set else config.period
    periods = periods_of(period)
    if any(p % config.parts for p in periods):
        raise ConfigError(f"parts must be {ALLOWED['parts']} ({short_repr(period)}), got {config.parts}")
    if config.overlap_steps > (between := min(periods) // config.parts):
        allowed = f"{ALLOWED['overlap_steps']} ({between})"
        raise ConfigError(f"overlap_steps must be {allowed}, got {config.overlap_steps}")
    if config.momentum_sync == "average" and (
        config.overlap_steps or config.parts > 1 or isinstance(config.period, str)
    ):
        if config.overlap_steps:
            conflict = "overlap_steps"
        elif config.parts > 1:
            conflict = "parts"
        else:
            conflict = 'period="auto"'
        raise ConfigError(f"momentum_sync must be \"local\" with {conflict}, got 'average'")
    if config.shard_state and not config.exact_checkpoints:
        raise ConfigError("exact_checkpoints must be True with shard_state, got False")
    _check_reducer_options(config)
    _check_algorithm(config)


def _check_gradient_options(config: OptionSchema) -> None:
    """Reject the options of rounds, which would have no effect on a method that averages gradients."""
    is_cyclic = config.estimator == "cyclic"
    if is_cyclic and config.tau is not None:
        slices = 1 / config.tau
        if slices > MAX_SLICES + 0.5 or abs(round(slices) * config.tau - 1) > 0.011:  # so that 0.33 stands for 1/3
            raise ConfigError(
                f"tau must be 1/p for an integer p from 1 to {MAX_SLICES} with cyclic blocks, such as 0.5 or 0.25, got "
                f"{config.tau}."
            )
    method = "sparse" if is_cyclic else config.algorithm
    if is_cyclic and config.lossless:
        raise ConfigError('lossless must be unset with algorithm="sparse", which quantizes gradients, got True.')
    if config.lossless and config.bits != OptionSchema.model_fields["bits"].default:
        raise ConfigError(f"bits must be unset with lossless, which quantizes nothing, got {config.bits}.")
    for name in sorted(config.active_options() - accepted_options(config)):
        raise ConfigError(
            f'{name} must not be set with algorithm="{method}", which averages the gradients of all '
            f"workers at every step, got {short_repr(getattr(config, name))}. Remove it, or choose another algorithm."
        )


def _check_reducer_options(config: OptionSchema) -> None:
    """Validate the options of the reducers' step, `outer_rate` and `owner_momentum`.

    They require a global model, and exclude options that would feed their extra movement back into the next steps.
    """
    has_global_model = (config.algorithm, str(config.topology).strip()) == ("cpd", "common")
    for name, plain, words in (("outer_rate", 1, "an outer_rate above 1"), ("owner_momentum", 0, "owner_momentum")):
        if (value := getattr(config, name)) != plain and not has_global_model:
            raise ConfigError(
                f'{name} must be {plain} unless algorithm="cpd" and topology="common", got {value}. As a shorthand '
                'for both, set algorithm="onebit" and no topology.'
            )
        if value > plain:
            for other in ("momentum_pull", "outer_momentum"):
                if getattr(config, other):
                    raise ConfigError(f"{other} must be 0 with {words}, got {getattr(config, other)}")


def _check_algorithm(config: OptionSchema) -> None:
    """Reject options that the selected algorithm does not support."""
    if config.sync_init and not replaces_default(config.active_options(), config.period):
        return  # the preset selects the algorithm once the optimizer is known
    if config.algorithm == "pd" and config.overlap_steps and isinstance(config.gamma, str):
        raise ConfigError(f"gamma must be None or a number > 0 and <= 1 with overlap_steps, got {config.gamma!r}")
    cpd_options = ["compressor", "order", "dense", "seed"]
    if not config.overlap_steps:
        cpd_options.append("gamma")
    unsupported: dict[str, dict[str, tuple[object, str]]] = {
        "pd": dict.fromkeys(cpd_options, (None, "unset")),
        "cpd": {"overlap_steps": (0, "0"), "message_dtype": (None, "None"), "momentum_sync": ("local", '"local"')},
    }
    for name, (value, allowed) in unsupported["pd" if config.algorithm == "pd" else "cpd"].items():
        if name in config.model_fields_set and getattr(config, name) != value:
            got = short_repr(getattr(config, name))
            if config.algorithm == "pd":
                got += '; it requires algorithm="cpd"' + (" or overlap_steps" if name == "gamma" else "")
            raise ConfigError(f'{name} must be {allowed} with algorithm="{config.algorithm}", got {got}')
