"""A script that starts new ranks with `multiprocessing.Process` for each config, after a pool has prepared its data.

python processes.py START_METHOD CONFIG...
"""

import multiprocessing
import os
import sys

import torch
from torch.distributed import destroy_process_group, init_process_group

import decent_opt


def train(rank, store):
    init_process_group("gloo", init_method=f"file://{os.path.abspath(store)}", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    if store == "cpd":
        optimizer = decent_opt.decentralize(model, optimizer)
    torch.manual_seed(rank)
    for _ in range(20):
        optimizer.zero_grad()
        (model(torch.randn(8, 64)) - rank).square().mean().backward()
        optimizer.step()
    if store == "cpd":
        optimizer.consensus_()
    torch.save(model.state_dict(), f"{store}-{rank}.pt")
    destroy_process_group()


if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    with context.Pool(1) as pool:
        pool.map(abs, [1])
    for config in sys.argv[2:]:
        decent_opt.enable(config)
        ranks = [context.Process(target=train, args=(rank, config)) for rank in range(2)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
        assert [process.exitcode for process in ranks] == [0, 0]
