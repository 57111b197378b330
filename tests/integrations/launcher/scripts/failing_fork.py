"""Rank 0 raises after training while rank 1 waits outside torch. The script fails if rank 0 does not exit."""

import multiprocessing
import tempfile

import torch
import torch.distributed as dist


def train(rank, store, never):
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for _ in range(10):
        model(torch.randn(4, 8)).sin().mean().backward()
        optimizer.step()
    if rank == 0:
        raise RuntimeError("The disk has failed.")
    never.wait()


context = multiprocessing.get_context("fork")
with tempfile.TemporaryDirectory() as folder:
    event = context.Event()
    ranks = [context.Process(target=train, args=(rank, f"{folder}/store", event)) for rank in range(2)]
    for process in ranks:
        process.start()
    ranks[0].join(100)
    status = ranks[0].exitcode
    for process in ranks:
        process.kill()
        process.join()
assert status == 1, status
