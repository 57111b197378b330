"""Record a rank's training steps in its working directory, where `two_hosts.train` reads them."""

import json
from pathlib import Path

import torch
import torch.distributed as dist


def record_step(model: torch.nn.Module, loss: float) -> None:
    """Append the loss, the size of this rank's shards, and the bytes that its host has sent so far."""
    record = {
        "loss": float(loss),
        "shard_size": sum(_local_shard(param).numel() for param in model.parameters()),
        "sent": int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text()),
    }
    with open(f"rank{dist.get_rank()}.jsonl", "a") as file:
        print(json.dumps(record), file=file)


def _local_shard(param: torch.Tensor) -> torch.Tensor:
    if hasattr(param, "to_local"):
        return param.to_local()
    return getattr(param, "ds_tensor", param)
