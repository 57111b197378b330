"""A DDP loop with the launcher's `host_size` must match the same loop with `hosts=`, which runs beside it."""

import copy
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

from decent_opt.integrations.ddp import decentralize, host_groups


def step(number, model, optimizer, scaler, clip):
    batches = torch.randn(2, 5, 6, generator=torch.Generator().manual_seed(100 * dist.get_rank() + number))
    overflow = torch.inf if (dist.get_rank(), number) == (1, 5) else 1
    for micro, batch in enumerate(batches):
        with nullcontext() if micro else model.no_sync():
            scaler.scale(model(batch).square().mean() * overflow).backward()
    scaler.unscale_(optimizer)
    if number > 2:  # A warm-up averages only in the step.
        clip(model.parameters(), 0.05)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()


torch.manual_seed(0)
model = DDP(torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1)))
optimizer = decentralize(model, torch.optim.AdamW(model.parameters(), lr=0.01))
plain = model, optimizer, torch.amp.GradScaler("cpu"), optimizer.clip_grad_norm_

hosts = host_groups(2)
reference_model = DDP(copy.deepcopy(model.module), process_group=hosts.intra_node)
base = torch.optim.AdamW(reference_model.parameters(), lr=0.01)
mixing = decentralize(reference_model, base, hosts=hosts)
by_hand = reference_model, mixing, torch.amp.GradScaler("cpu"), mixing.clip_grad_norm_
for number in range(10):
    step(number, *plain)
    step(number, *by_hand)
rounding = 1e-6 if mixing.rounds.config.warmup_steps else 0  # there four gradients are added in another order
torch.testing.assert_close(list(model.parameters()), list(reference_model.parameters()), rtol=0, atol=rounding)
mixing.close()
optimizer.close()
