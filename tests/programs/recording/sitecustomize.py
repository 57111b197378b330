"""Activate the emulated GPU, whose own `sitecustomize` this one hides, and record the steps that a Trainer logs.

Nothing is imported ahead of time, so that the program and the launcher see their usual order of imports.
"""

from typing import Any

from emulated_gpu.activation import activate_with_torch, after_import


def record_logs(callbacks: Any) -> None:
    from step_records import record_step

    on_log = callbacks.CallbackHandler.on_log

    def record(self: Any, args: Any, state: Any, control: Any, logs: dict[str, float], **kwargs: Any) -> Any:
        if "loss" in logs:
            record_step(self.model, logs["loss"])
        return on_log(self, args, state, control, logs, **kwargs)

    callbacks.CallbackHandler.on_log = record


def limit_bandwidth_test(module: Any) -> None:
    """Keep its messages small. They grow with the latency, so on a busy machine they exceed a tiny model's traffic."""
    module._SIZES = module._SIZES[:1]


def restore_jit_script(swift: Any) -> None:
    """ms-swift 4.6 decorates a function of its ring attention with `torch.jit.script`, which torch 2.16 lacks."""
    import torch

    torch.jit.script = lambda function: function


if __name__ == "sitecustomize":
    activate_with_torch()
    after_import("transformers.trainer_callback", record_logs)
    after_import("swift", restore_jit_script)
    after_import("decent_opt.communication.bandwidth_test", limit_bandwidth_test)
