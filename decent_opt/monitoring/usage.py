"""Spell options in the way that the user passes them."""

from __future__ import annotations

import json
from enum import Enum

from decent_opt.config.layers import Priority, process_layers
from decent_opt.config.merge import updated_source
from decent_opt.config.switches import Switch


class Usage(Enum):
    """How the user passes options, so that advice can be typed as it stands."""

    KEYWORDS = "{keywords}"
    HOOK = "QuantizedState({keywords})"  # Hook states that earlier releases pickled contain this value.
    HOROVOD = "quantize_gradients(optimizer, {keywords})"
    TRAINER = "decent_opt={json}"
    CONFIG = "config={json}"
    DEEPSPEED = '"decent_opt": {json} in DeepSpeed\'s config'
    ENABLE = "decent_opt.enable('{json}')"
    FLAG = "--decent_opt '{json}'"
    JOB_FILE = "decent_opt: {json} in the job file"
    RAY = "DECENT_OPT_CONFIG='{json}' in Ray's env_vars"
    LAUNCHER = "decent-opt run --config '{json}'"

    @property
    def is_unmodified_loop(self) -> bool:
        """Whether the options reach the script through the launcher's patches."""
        return self in _REPLACED

    def spell(self, **options: object) -> str:
        """Return these options as this user would type them, with the current ones that pasting would replace."""
        # `--config` overrides all other sources, except for a script's own hook or Horovod call, which ignore it.
        if self not in (Usage.LAUNCHER, Usage.HOOK, Usage.HOROVOD) and has_command_config():
            return Usage.LAUNCHER.spell(**options)
        if self in _REPLACED:
            options = updated_source(_REPLACED[self], options)
        if self is Usage.LAUNCHER and list(options) == ["algorithm"]:
            return f"decent-opt run --config {options['algorithm']}"
        if self is Usage.HOROVOD and options.get("algorithm") == "sparse":
            del options["algorithm"]
            return f"compression=SparseCompression({_keywords(options)})"
        if self is Usage.HOOK:
            return self.value.format(keywords=f"model=model, {_keywords(options)}")
        return self.value.format(keywords=_keywords(options), json=json.dumps(options))

    def spell_off(self) -> str:
        """Return how a user of the launcher or of `enable` turns decent-opt off."""
        return "decent-opt run --config off" if self is Usage.LAUNCHER else self.value.format(json="off")

    def spell_switch(self, switch: Switch) -> str:
        """Return how this user turns on a switch. Only the launcher has flags for them."""
        return switch.flag if self is Usage.LAUNCHER else f"{switch.value}=1"


# The source that pasting replaces. A recipe passes its flag or its job file's key to `enable`.
_REPLACED = {
    Usage.LAUNCHER: Priority.COMMAND,
    Usage.ENABLE: Priority.ENABLE,
    Usage.FLAG: Priority.ENABLE,
    Usage.JOB_FILE: Priority.ENABLE,
    Usage.RAY: Priority.VARIABLE,
}


def has_command_config() -> bool:
    """Return whether the job was started with `decent-opt run --config`."""
    return any(layer.priority is Priority.COMMAND for layer in process_layers())


def _keywords(options: dict[str, object]) -> str:
    return ", ".join(f"{name}={json.dumps(value)}" for name, value in options.items())
