"""A DDP script that takes its method from the launcher or its checkpoint, whose first process saves the optimizer."""

import sys

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from decent_opt import decentralize


def main(output, *flags):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    points = torch.randn(128, 6)
    data = TensorDataset(points, (points[:, :1] > 0).float())
    model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
    model[0].requires_grad_("unfreeze" not in flags)
    ddp = DDP(model, find_unused_parameters="unused" in flags, gradient_as_bucket_view="views" in flags)
    optimizer = decentralize(ddp, torch.optim.AdamW(ddp.parameters(), lr=0.02))
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)
    if "resume" in flags:
        optimizer.load_state_dict(torch.load(f"{output}/optimizer.pt"))
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=8, sampler=sampler)
    measure = torch.nn.functional.binary_cross_entropy_with_logits
    lengths = []
    for epoch in range(2):
        sampler.set_epoch(epoch)
        if epoch:
            model.requires_grad_(True)
        for number, (x, y) in enumerate(loader):
            ddp.require_backward_grad_sync = number % 2 == 1 or "accumulate" not in flags

            def closure(x=x, y=y):  # as Lightning has it
                loss = measure(ddp(x), y)
                loss.backward()
                return loss

            if "closure" in flags:
                optimizer.zero_grad()
                assert 0 < float(optimizer.step(closure)) < 10
                continue
            closure()
            if "clip" in flags:
                optimizer.clip_grad_norm_(ddp.parameters(), 0.01)
                lengths.append(torch.nn.utils.get_total_norm([p.grad for p in ddp.parameters()]))
            if ddp.require_backward_grad_sync or "accumulate" not in flags:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
    if "clip" in flags:  # With Adam, the threshold is the same in every step.
        assert 0.0099 < min(lengths) <= max(lengths) < 0.0101, lengths
    optimizer.consensus_()
    torch.save(model.state_dict(), f"{output}/{dist.get_rank()}.pt")
    if dist.get_rank() == 0:
        torch.save(optimizer.state_dict(), f"{output}/optimizer.pt")
    optimizer.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
