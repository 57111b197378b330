"""Loops that average as the Trainer does. They report the weights around each average, and its bytes."""

import sys

import harness
import pretrained
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from decent_opt import decentralize
from decent_opt.integrations.deepspeed import initialize

DEVICE = "cuda" if pretrained.HAS_GPU else "cpu"


def train(scenario, resumes):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(1024, 1024), nn.Tanh(), nn.Linear(1024, 1024)).to(DEVICE)
    is_zero = scenario.name.startswith("zero")
    if not is_zero:
        model = fully_shard(module) if scenario.name == "fsdp2" else nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(module.parameters(), 1e-3)
    if is_zero:
        zero = {"stage": int(scenario.name[-1]), "reduce_bucket_size": 10**6}
        config = {"train_micro_batch_size_per_gpu": 16, "zero_optimization": zero}
        harness.import_deepspeed()
        model, *_ = initialize(model=module, optimizer=optimizer, config=config)
        optimizer = model.decent
    else:
        optimizer = decentralize(model, optimizer)
    torch.manual_seed(dist.get_rank())
    phases = pretrained.Phases()
    results = {}
    start = harness.weights_of(module)
    for step in range(1, 21):
        inputs = torch.randn(16, 1024).to(DEVICE)
        loss = (model(inputs) - inputs).square().mean()
        if is_zero:
            model.backward(loss)
            model.step()
        else:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        if step % 10 == 0:
            own = harness.weights_of(module)
            phases.end(f"steps until {step}")
            with optimizer.rounds.compressed_averages():
                optimizer.consensus_()
            phases.end("average")
            averaged = harness.weights_of(module)
            results[step] = start, own, averaged, phases.results["average"]
            start = averaged
        if step == 10 and scenario.name == "fsdp2":
            optimizer.load_state_dict(optimizer.state_dict())
            phases.end("moments")
    return {"averages": results, "later steps": phases.results["steps until 20"]}


if __name__ == "__main__":
    harness.main(dict.fromkeys(sys.argv[2:], train), "cpu:gloo,cuda:nccl" if pretrained.HAS_GPU else "gloo")
