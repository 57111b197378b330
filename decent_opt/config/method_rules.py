"""Which options each method accepts, and the rules between them. An option never selects a method."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import Any

from decent_opt.config.schema import ALLOWED, OptionSchema
from decent_opt.config.sources import short_repr
from decent_opt.config.values import periods_of
from decent_opt.errors import ConfigError

# The options of every method.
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
_JOB_WITH_ROUNDS = frozenset({"message_path", "on_nonfinite", "on_peer_loss", "shard_state"})
# These describe a job's hardware and error handling, not its method, so a resumed run does not restore them.
JOB_OPTIONS = GENERAL_OPTIONS | SHARDING_OPTIONS | _JOB_WITH_ROUNDS

_QUANTIZED = SHARDING_OPTIONS | {"bits", "warmup_steps", "weight_share"}
_ROUNDS = _JOB_WITH_ROUNDS | {"averaged_moment", "gamma", "global_every", "outer_momentum", "parts", "period"}
_ROUNDS |= {"topology", "warmup_steps"}
_COMPRESSED_ROUNDS = _ROUNDS | {"compressor", "dense", "order", "scale_steps", "seed"}
_OWN_OPTIONS: dict[str, Set[str]] = {
    "allreduce": _QUANTIZED | {"lossless"},
    "cpd": _COMPRESSED_ROUNDS,
    "sparse": _QUANTIZED | {"estimator", "tau"},
    "onebit": _COMPRESSED_ROUNDS,
    "pd": _ROUNDS | {"message_dtype", "momentum_sync", "overlap_steps"},
    "cpd-paper": _COMPRESSED_ROUNDS,
    "blocks": {"estimator", "seed", "tau", "warmup_steps"},
}
GRADIENT_METHODS = ("allreduce", "sparse", "blocks")  # They average gradients at every step, and have no rounds.
MAX_SLICES = 64  # Sums in bfloat16 lose accuracy with many more terms.

# The defaults of these options request something, whereas those of the others turn a feature off.
_WITHOUT_NEUTRAL_VALUE = frozenset({"bits", "compressor", "period", "topology"})


def accepted_options(algorithm: str, estimator: str | None = None) -> Set[str]:
    """Return all options of a method. Cyclic blocks run inside the collectives of "sparse", and have its options."""
    is_cyclic = (algorithm, estimator) == ("blocks", "cyclic")
    return GENERAL_OPTIONS | {"algorithm"} | _OWN_OPTIONS["sparse" if is_cyclic else algorithm]


def foreign_options(options: Mapping[str, Any], algorithm: str, estimator: str | None = None) -> dict[str, Any]:
    """Return the options that ask for something which a method does not have."""
    accepted = accepted_options(algorithm, estimator)
    return {name: value for name, value in options.items() if name not in accepted and is_active(name, value)}


def is_active(name: str, value: object) -> bool:
    """Return whether an option asks for something, unlike `warmup_steps=0`."""
    return name in _WITHOUT_NEUTRAL_VALUE or value != OptionSchema.model_fields[name].default


def undone_by(name: str, value: object, options: Mapping[str, Any]) -> str | None:
    """Return the one of `options` that rules an option out: by asking for bits, for none, or for an adaptive share."""
    if name == "lossless":
        return "bits" if value and "bits" in options else None
    if name in ("bits", "weight_share") and options.get("lossless"):
        return "lossless"
    other = {"tau": "weight_share", "weight_share": "tau"}.get(name, "")
    return other if other in options and (value == "auto") != (options[other] == "auto") else None


def check_method(config: OptionSchema) -> None:
    """Reject the options of other methods, and combinations that this method does not support."""
    if foreign := foreign_options(config.given(), config.algorithm, config.estimator):
        raise ConfigError(_describe_foreign(config, foreign))
    if config.algorithm in GRADIENT_METHODS:
        _check_gradient_options(config)
    else:
        _check_rounds(config)


def _describe_foreign(config: OptionSchema, foreign: Mapping[str, Any]) -> str:
    """Return the error for options of other methods. It names the methods that have all given options, if any does."""
    name, value = next(iter(foreign.items()))
    offered = [method for method in _OWN_OPTIONS if method != "cpd-paper"]
    methods = [method for method in offered if not foreign_options(config.given(), method)]
    methods = methods or [method for method in offered if name in _OWN_OPTIONS[method]]
    if "algorithm" in config.model_fields_set:
        remedy = f'got "{config.algorithm}"; change it'
    else:
        remedy = f'got the default, "{config.algorithm}"; add algorithm="{methods[0]}"'
        remedy += " (or the method of the run that you resume)" if len(methods) > 1 else ""
    return f"algorithm must be {_either(methods)} with {name}={short_repr(value)}, {remedy}, or remove {name}"


def _either(names: Iterable[str]) -> str:
    *others, last = (f'"{name}"' for name in names)
    return f"{', '.join(others)} or {last}" if others else last


def _check_gradient_options(config: OptionSchema) -> None:
    if config.algorithm == "sparse" and config.estimator != "cyclic":
        raise ConfigError(f'estimator must be "cyclic" or unset with algorithm="sparse", got {config.estimator!r}.')
    shares = config.tau, config.weight_share
    if "auto" in shares and (config.algorithm != "sparse" or shares != ("auto", "auto")):
        raise ConfigError(
            'tau and weight_share can be "auto" only together and with algorithm="sparse", got '
            f"tau={config.tau!r} and weight_share={config.weight_share!r} with {config.algorithm!r}."
        )
    if config.estimator == "cyclic" and isinstance(config.tau, float):
        slices = 1 / config.tau
        if slices > MAX_SLICES + 0.5 or abs(round(slices) * config.tau - 1) > 0.011:  # so that 0.33 stands for 1/3
            raise ConfigError(
                f"tau must be 1/p for an integer p from 1 to {MAX_SLICES} with sparse, such as 0.5 or 0.25, got "
                f"{config.tau}."
            )
    if config.lossless and config.bits != OptionSchema.model_fields["bits"].default:
        raise ConfigError(f"bits must be unset with lossless, which quantizes nothing, got {config.bits}.")


def _check_rounds(config: OptionSchema) -> None:
    periods = periods_of(config.period)
    parts = config.parts or 1
    if config.parts is None and config.algorithm == "pd":
        raise ConfigError('parts must be an integer with algorithm="pd", got None')
    if any(p % parts for p in periods):
        raise ConfigError(f"parts must be {ALLOWED['parts']} ({short_repr(config.period)}), got {parts}")
    if config.overlap_steps > (between := min(periods) // parts):
        allowed = f"{ALLOWED['overlap_steps']} ({between})"
        raise ConfigError(f"overlap_steps must be {allowed}, got {config.overlap_steps}")
    if config.momentum_sync == "average":
        conflicts = {
            "overlap_steps": config.overlap_steps,
            "parts": parts > 1,
            'period="auto"': isinstance(config.period, str),
        }
        for conflict in filter(conflicts.get, conflicts):
            raise ConfigError(f"momentum_sync must be \"local\" with {conflict}, got 'average'")
    if config.shard_state and not config.exact_checkpoints:
        raise ConfigError("exact_checkpoints must be True with shard_state, got False")
    if config.algorithm == "pd" and config.gamma is not None and not config.overlap_steps:
        raise ConfigError(f'gamma must be unset with algorithm="pd" and no overlap_steps, got {config.gamma!r}')
    if config.overlap_steps and isinstance(config.gamma, str):
        raise ConfigError(f"gamma must be None or a number > 0 and <= 1 with overlap_steps, got {config.gamma!r}")
