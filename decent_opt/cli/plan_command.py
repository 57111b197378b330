"""Build the command that starts a planned method, and say what the script must do for it."""

from __future__ import annotations

import json
import textwrap

from decent_opt.theory.methods import BF16_HOOK, FSDP, SHARDED_DDP, Method
from decent_opt.theory.time import Job

WIDTH = 100  # columns of everything that `decent-opt plan` prints

BASELINE_SETUP = {
    BF16_HOOK: "Add to your script: model.register_comm_hook(None, default_hooks.bf16_compress_hook)",
    SHARDED_DDP: "Shard the model inside each host: call fully_shard with a (hosts, GPUs per host) mesh.",
    FSDP: "Shard the model over all GPUs, with fully_shard or ZeRO stage 3.",
}


def command(method: Method, job: Job) -> str:
    """Return the shell command that starts `train.py` with a baseline or with a method that the launcher supports."""
    if job.single_host:
        torchrun = f"torchrun --standalone --nproc-per-node {job.workers} train.py"
    else:
        torchrun = (
            f"torchrun --nnodes {job.hosts} --nproc-per-node {job.gpus_per_host} \\\n"
            "    --node-rank $NODE_RANK --master-addr $MASTER_ADDR train.py"
        )
    if method.baseline:
        return torchrun
    launcher = f"decent-opt run {_config_flag(method)}--"
    if len(launcher) + len(torchrun.splitlines()[0]) < WIDTH - 2:
        return f"{launcher} {torchrun}"
    # Only JSON text is long enough to be wrapped, and it may contain line breaks.
    lines = textwrap.wrap(launcher, WIDTH - 10, subsequent_indent="    ", break_on_hyphens=False)
    last = lines.pop()
    if last.strip() == "--":
        last = f"{lines.pop()} --"
    return "\n".join([*lines, f"{last} \\", f"    {torchrun}"])


def _config_flag(method: Method) -> str:
    """Return the shortest `--config` that selects a method, followed by a space; nothing for the default."""
    if method.quantized:  # the launcher's default, which detects hosts itself
        needed = {name: method.options[name] for name in ("bits", "shard_group_size") if name in method.options}
        return "" if needed == {"bits": 4} else f"--config '{json.dumps(needed)}' "
    options = method.options | ({"host_size": "auto"} if method.mixes == "hosts" else {})
    if options.keys() == {"algorithm"}:
        return f"--config {options['algorithm']} "
    return f"--config '{json.dumps(options)}' "


def setup(method: Method) -> str:
    """Return what the script must do for the command to match the plan, or "" if any DDP script will do."""
    if method.baseline:
        return BASELINE_SETUP.get(method.name, "")
    if not method.sharded:
        return ""
    sharding = "Your script must use FSDP2 or ZeRO-3; the launcher keeps the shards inside each host."
    if method.quantized:
        return sharding
    return f"{sharding} A plain FSDP2 script (no Trainer or Accelerate) calls `decentralize` instead: docs/sharding.md."
