"""Find decent-opt's options in a DeepSpeed configuration file, for `decent-opt config check`."""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

from decent_opt.config import DecentConfig
from decent_opt.config.method_rules import GRADIENT_METHODS
from decent_opt.config.sources import LARGEST, as_written, short_repr
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.deepspeed.config_guard import BLOCK, BLOCKS, has_block

# These keys are found in the text, so that a file with a syntax error is still recognized.
_KEYS = (BLOCK, BLOCKS, "zero_optimization", "train_batch_size", "train_micro_batch_size_per_gpu", "bf16", "fp16")
_ANY_KEY = re.compile(rf"""\b(?:{"|".join(_KEYS)})["']?\s*:""".encode())
_SCRIPTS_OWN = {"seed"}  # Scripts often keep it in this file.


def is_deepspeed_file(file: str) -> bool:
    """Return whether `file` is the path of a DeepSpeed configuration, rather than a file of options."""
    path = Path(file)
    try:
        is_candidate = path.suffix.lower() not in (".yaml", ".yml") and path.stat().st_size <= LARGEST
        return is_candidate and _ANY_KEY.search(path.read_bytes()) is not None
    except (OSError, ValueError):
        return False


def load_block(file: str) -> tuple[DecentConfig, str]:
    """Return the options in a DeepSpeed configuration, and a sentence that says what was checked.

    Raises:
        ConfigError: If DeepSpeed could not read the file, or the options are invalid or misplaced.
    """
    settings = _read(file)
    try:
        key, options = _find_options(settings)
        config = DecentConfig.load(DecentConfig.options_in(options, key or BLOCK))
    except ConfigError as error:
        raise ConfigError(f"{as_written(str(error)).removesuffix('.')} (in {file})") from None
    found = f'Only its "{key}" block was checked' if key else f'It has no "{BLOCK}" block, so the defaults apply'
    return config, f"{file} is a DeepSpeed configuration. {found}."


def _find_options(settings: dict[str, Any]) -> tuple[str | None, Any]:
    """Return the key of the block, or None if there is none, and its options."""
    if misplaced := sorted(settings.keys() & DecentConfig.model_fields.keys() - _SCRIPTS_OWN):
        raise ConfigError(f'{misplaced[0]} must be inside the "{BLOCK}" block, got it beside DeepSpeed\'s own keys')
    if not has_block(settings):
        return None, {}
    if BLOCKS not in settings:
        return BLOCK, {} if settings[BLOCK] is None else settings[BLOCK]
    from decent_opt.integrations._internal.deepspeed.blocks import check_blocks  # imports the algorithms

    zero = settings.get("zero_optimization")
    check_blocks(settings, settings[BLOCKS], zero.get("stage", 0) if isinstance(zero, dict) else int(bool(zero)))
    shared = {name: value for name, value in settings[BLOCKS].items() if name in GRADIENT_METHODS["blocks"]}
    return BLOCKS, {"algorithm": "blocks", **shared}


def _read(file: str) -> dict[str, Any]:
    """Parse the file as DeepSpeed does. Its parser, hjson, accepts comments and trailing commas."""
    loads = json.loads
    remedy = ""
    try:
        from hjson import loads  # type: ignore[no-redef]
    except ImportError:
        remedy = "; for comments and trailing commas, install deepspeed or hjson"
    try:
        settings = loads(Path(file).read_text("utf-8"), object_pairs_hook=_without_duplicates)
    except (ValueError, IndexError, RecursionError) as error:  # hjson raises IndexError in an open comment.
        raise ConfigError(f"DeepSpeed's config must be valid JSON, got {file}: {error}{remedy}") from None
    if not isinstance(settings, dict):
        raise ConfigError(f"DeepSpeed's config must be a mapping, got {short_repr(settings)} in {file}")
    return settings


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for key, count in Counter(key for key, _ in pairs).items():
        if count > 1:
            raise ValueError(f"the key {short_repr(key)} appears {count} times")
    return dict(pairs)
