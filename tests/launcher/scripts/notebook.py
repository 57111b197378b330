"""A notebook's pattern: enable decent-opt in a parent process, which then starts the ranks."""

import os
import sys

import torch
from torch.distributed import barrier, init_process_group
from torch.multiprocessing import spawn, start_processes

import decent_opt


def train(rank, store):
    rank = int(os.environ["RANK"]) if rank is None else rank
    init_process_group("gloo", init_method=f"file://{os.path.abspath(store)}", rank=rank, world_size=2)
    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    model(torch.randn(4, 64)).sum().backward()
    torch.optim.SGD(model.parameters()).step()
    ((_, state),) = model._comm_hooks
    assert state.allreduce.monitor.bytes_sent > 0
    barrier()
    if store == "spawned":
        os._exit(0)  # gloo may abort while Python shuts down.


if __name__ == "__main__":
    from accelerate import notebook_launcher

    decent_opt.enable()
    notebook_launcher(train, (None, "notebook"), num_processes=2, use_port=sys.argv[1])
    decent_opt.enable({"bits": 3})
    start_processes(train, ("forked",), nprocs=2, start_method="fork")
    decent_opt.enable({"bits": 2})
    spawn(train, ("spawned",), nprocs=2)
