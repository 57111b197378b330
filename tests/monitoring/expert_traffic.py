"""An FSDP2 script that does not know decent-opt: `torchrun ... expert_traffic.py ELEMENTS`.

In each step, every rank passes that many floats to an all-to-all, as expert parallelism does.
"""

import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard


def main(elements: int) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(512, 1024), nn.Tanh(), nn.Linear(1024, 512))
    fully_shard(model, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5)
    torch.manual_seed(dist.get_rank())
    for _ in range(24):
        time.sleep(0.2)  # The report needs a few seconds to tell steady traffic from a burst.
        loss = model(torch.randn(4, 512)).square().mean()
        if elements:
            dist.all_to_all_single(torch.empty(elements), torch.ones(elements))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]))
