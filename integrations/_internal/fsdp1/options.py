"""Reject the options that cannot apply to a model that trains with FSDP1."""

from __future__ import annotations

from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError


def check_options(config: DecentConfig | None) -> None:
    """Raise `ConfigError` unless FSDP1 can follow all these options. None stands for a method with local steps."""
    if config is None or config.has_rounds or config.has_random_blocks:
        method = "a method with local steps" if config is None or config.has_rounds else "random blocks"
        raise ConfigError(
            f'algorithm must be "allreduce" or "sparse" with FSDP1, got {method}, whose state decent-opt cannot keep '
            'or save for flat parameters. Use "sparse", or FSDP2 (fully_shard, or fsdp_version=2 in Accelerate).'
        )
    if config.shard_group_size is not None:
        raise ConfigError(
            f"shard_group_size must be unset with FSDP1, which keeps the script's sharding, got "
            f"{config.shard_group_size!r}. For one replica per host, use the sharding strategy HYBRID_SHARD."
        )
    if config.buffers not in (None, "local"):
        raise ConfigError(
            f'buffers must be "local" or unset with FSDP1, which does not synchronize buffers, got {config.buffers!r}.'
        )
    if "sync_init" in config.model_fields_set and config.sync_init:
        raise ConfigError(
            "sync_init must be False or unset with FSDP1, whose weights decent-opt never changes, got True. Use "
            "FSDP1's sync_module_states=True."
        )
