"""Build the command that starts a planned method, and say what the script must do for it."""

from __future__ import annotations

import json
import textwrap

from decent_opt.theory.methods import BF16_HOOK, DEFAULT_BITS, MEGATRON_INSTANCES, SHARDED_DDP, Method
from decent_opt.theory.time import Job

WIDTH = 100  # columns of everything that `decent-opt plan` prints

BASELINE_SETUP = {
    BF16_HOOK: "Add to your script: model.register_comm_hook(None, default_hooks.bf16_compress_hook)",
    SHARDED_DDP: "Call fully_shard with a (replicas, GPUs per shard group) mesh.",
    MEGATRON_INSTANCES: "Set Megatron's num_distributed_optimizer_instances to the number of hosts.",
}
ENGINES = {None: "FSDP2", "fsdp2": "FSDP2", "zero3": "ZeRO-3", "zero2": "ZeRO-2", "megatron": "Megatron"}


def command(method: Method, job: Job, compare: bool = False, always: bool = False) -> str:
    """Return the shell command that starts `train.py` with a baseline or with a method that the launcher supports.

    Args:
        compare: Whether the launcher also times plain steps.
        always: Whether to name the method, so that the launcher does not step aside on a fast network.
    """
    if job.single_host:
        torchrun = f"torchrun --standalone --nproc-per-node {job.workers} train.py"
    else:
        torchrun = (
            f"torchrun --nnodes {job.hosts} --nproc-per-node {job.gpus_per_host} \\\n"
            "    --node-rank $NODE_RANK --master-addr $MASTER_ADDR train.py"
        )
    if method.baseline:
        return torchrun
    launcher = f"decent-opt run {'--compare ' * compare}{_config_flag(method, always)}--"
    if len(launcher) + len(torchrun.splitlines()[0]) < WIDTH - 2:
        return f"{launcher} {torchrun}"
    # Only JSON text is long enough to be wrapped, and it may contain line breaks.
    lines = textwrap.wrap(launcher, WIDTH - 10, subsequent_indent="    ", break_on_hyphens=False)
    last = lines.pop()
    if last.strip() == "--":
        last = f"{lines.pop()} --"
    return "\n".join([*lines, f"{last} \\", f"    {torchrun}"])


def _config_flag(method: Method, always: bool) -> str:
    """Return the shortest `--config` that selects a method, followed by a space; nothing for the default."""
    if method.quantized:  # the launcher's default, which detects hosts itself
        implied: dict[str, object] = {"algorithm": "allreduce", "host_size": "auto"}
        if method.mixes != "shards":  # `shard_group_size` alone names no method
            implied["bits"] = DEFAULT_BITS
        needed = {name: value for name, value in method.options.items() if implied.get(name) != value}
        options = {"algorithm": "allreduce"} | needed if always else needed
    else:
        options = method.options | ({"host_size": "auto"} if method.mixes == "hosts" else {})
    if not options:
        return ""
    if options.keys() == {"algorithm"}:
        return f"--config {options['algorithm']} "
    return f"--config '{json.dumps(options)}' "


def setup(method: Method, job: Job | None = None) -> str:
    """Return what the script must do for the command to match the plan, or "" if any DDP script will do."""
    if not method.sharded:
        return BASELINE_SETUP.get(method.name, "")
    if job is not None and job.uses_megatron:
        return BASELINE_SETUP.get(method.name, "Your script must set use_distributed_optimizer.")
    engine = "FSDP2" if job is None or method.name == SHARDED_DDP else ENGINES[job.engine]
    if method.mixes == "world":
        text = f"Your script must shard the model over all GPUs with {engine}."
        if "micro_batches" in method.options:
            text += " Set micro_batches to its gradient accumulation steps; with the Trainer, plan with --trainer."
        return text
    text = BASELINE_SETUP.get(method.name, f"Your script must use {engine}; each shard group gets one replica.")
    if engine != "FSDP2" or (job is not None and job.trainer):
        return text
    if method.local_steps:
        return f"{text} Without the Trainer or Accelerate, it calls `decentralize` instead: docs/local-steps.md."
    if job is not None and job.accumulation > 1:
        return f"{text} Call set_requires_all_reduce(False) for all micro-batches but the last."
    return text
