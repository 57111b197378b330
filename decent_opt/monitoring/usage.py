"""Spell options in the way that the user passes them."""

from __future__ import annotations

import json
from enum import Enum

from decent_opt.config.layers import Priority
from decent_opt.config.merge import updated_source


class Usage(Enum):
    """How the user passes options, so that advice can be typed as it stands."""

    KEYWORDS = "{keywords}"
    HOOK = "QuantizedState({keywords})"
    HOROVOD = "quantize_gradients(optimizer, {keywords})"
    TRAINER = "decent_opt={json}"
    CONFIG = "config={json}"
    DEEPSPEED = '"decent_opt": {json} in DeepSpeed\'s config'
    ENABLE = "decent_opt.enable('{json}')"
    RAY = "DECENT_OPT_CONFIG='{json}' in Ray's env_vars"
    LAUNCHER = "decent-opt run --config '{json}'"

    def spell(self, **options: object) -> str:
        """Return these options as this user would type them, with the current ones that pasting would replace."""
        replaced = {Usage.LAUNCHER: Priority.COMMAND, Usage.ENABLE: Priority.ENABLE, Usage.RAY: Priority.VARIABLE}
        if self in replaced:
            options = updated_source(replaced[self], options)
        if self is Usage.LAUNCHER and list(options) == ["algorithm"]:
            return f"decent-opt run --config {options['algorithm']}"
        keywords = ", ".join(f"{name}={json.dumps(value)}" for name, value in options.items())
        return self.value.format(keywords=keywords, json=json.dumps(options))

    def spell_off(self) -> str:
        """Return how a user of the launcher or of `enable` turns decent-opt off."""
        return "decent-opt run --config off" if self is Usage.LAUNCHER else self.value.format(json="off")
