"""Stop a script with its own training loop that would get local steps without having asked for them.

Their replicas differ, and only the script knows where it evaluates, saves or decides by a gradient. The Trainer owns
its loop, and so needs no edit.
"""

from __future__ import annotations

from decent_opt.config import DecentConfig
from decent_opt.errors import ConfigError
from decent_opt.monitoring.activity import record_active

# By framework: the import and the call that ask for local steps, and the call that averages the replicas.
_LINES = {
    "torch": (
        "from decent_opt import decentralize",
        "optimizer = decentralize(model, optimizer)",
        "optimizer.consensus_()",
    ),
    "accelerate": (
        "from decent_opt.integrations.accelerate import decentralized, prepare",
        "model, optimizer, loader = prepare(accelerator, model, optimizer, loader)",
        "decentralized(optimizer).consensus_()",
    ),
    "deepspeed": (
        "from decent_opt.integrations.deepspeed import initialize",
        "engine, optimizer, _, _ = initialize(model=model, config=config)",
        "engine.consensus_()",
    ),
    "horovod": (
        "from decent_opt.integrations.horovod import CPDSGDMCompression  # or PDSGDMCompression",
        "optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), CPDSGDMCompression(model))",
        "optimizer.consensus_()",
    ),
}


def needs_identical_replicas(config: DecentConfig, framework: str) -> ConfigError:
    """Return the error for options with local steps, which shows the lines that keep them in this framework."""
    record_active()  # Otherwise the launcher would add that it has never reached this process.
    imports, call, average = _LINES[framework]
    return ConfigError(
        f'algorithm must be "sparse" or "allreduce" for a script with its own training loop, got "{config.algorithm}", '
        f"whose replicas differ. To keep local steps, call {average} on all ranks before you evaluate or save, and use:"
        f"\n    {imports}\n    {call}"
    )
