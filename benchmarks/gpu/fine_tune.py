"""An ordinary DDP script that fine-tunes a causal language model, and knows of decent-opt only under `--local-steps`.

Any number of ranks divides the same batches, so one process is the oracle.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from transformers import AutoModelForCausalLM, get_linear_schedule_with_warmup

from benchmarks.gpu.hosts import wait_for_turn, write_result

LEARNING_RATE = 2e-4  # about 0.001 times the RMS of SmolLM2-135M's weights


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="has the model, and tokens.pt with the keys train and test")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--rows", type=int, required=True, help="in a step of all ranks")
    parser.add_argument("--seed", type=int, required=True, help="that of the order of the rows")
    parser.add_argument("--powersgd", action="store_true", help="register torch's hook, with rank 4")
    parser.add_argument("--local-steps", action="store_true", help="call `decentralize`, as `cpd` requires")
    args = parser.parse_args()
    pretrained = AutoModelForCausalLM.from_pretrained(args.folder, dtype=torch.float32, use_cache=False)
    wait_for_turn()

    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    data = torch.load(args.folder / "tokens.pt", device)
    order = torch.randperm(len(data["train"]), generator=torch.Generator().manual_seed(args.seed))
    batches = data["train"][order].split(args.rows)[: args.steps]
    model = nn.parallel.DistributedDataParallel(pretrained.train().to(device), init_sync=False)
    if args.powersgd:
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE, fused=True)
    if args.local_steps:
        from decent_opt import decentralize

        optimizer = decentralize(model, optimizer)
    scheduler = get_linear_schedule_with_warmup(optimizer, args.steps // 10, args.steps)

    before = evaluate(pretrained, data["test"])
    losses = []
    for batch in batches:
        loss = loss_of(model, batch[dist.get_rank() :: dist.get_world_size()])
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        losses.append(loss.detach())
    if args.local_steps:
        optimizer.consensus_()
    result = {
        "parameters": pretrained.num_parameters(),
        "tokens_per_step": batches[0].numel(),
        "steps": len(batches),
        "loss_before": before,
        "loss": evaluate(pretrained, data["test"]),
        "training_losses": [round(part.mean().item(), 3) for part in torch.stack(losses).chunk(10)],
    }
    write_result(result)
    dist.destroy_process_group()


def loss_of(model: nn.Module, tokens: Tensor) -> Tensor:
    with torch.autocast(tokens.device.type, torch.bfloat16, enabled=tokens.is_cuda):
        return model(input_ids=tokens, labels=tokens).loss


@torch.no_grad()
def evaluate(model: nn.Module, rows: Tensor) -> float:
    return round(torch.stack([loss_of(model, batch) for batch in rows.split(16)]).mean().item(), 5)


if __name__ == "__main__":
    main()
