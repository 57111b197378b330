"""An ordinary script that trains a Llama with AdamW, and knows of decent-opt only under `--local-steps`."""

from __future__ import annotations

import argparse
import contextlib
import time
from collections.abc import Callable
from itertools import pairwise

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import LlamaConfig, LlamaForCausalLM

from benchmarks.cluster import sent_by_this_host
from benchmarks.gpu.hosts import wait_for_turn, write_result
from benchmarks.gpu.models import MODELS

Step = Callable[[Tensor], Tensor]
"""Takes an optimizer step on token IDs of shape (micro-batches, rows, length), and returns the last loss."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("engine", choices=["alone", "ddp", "bf16-hook", "powersgd", "fsdp2", "zero3"])
    parser.add_argument("--batch", type=int, nargs=3, required=True, metavar=("MICRO_BATCHES", "ROWS", "LENGTH"))
    parser.add_argument("--warmup", type=int, required=True, help="the steps before those that are timed")
    parser.add_argument("--steps", type=int, required=True, help="the steps that are timed")
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--local-steps", action="store_true", help="call `decentralize`, as `cpd` requires")
    parser.add_argument("--trace", help="the file for rank 0's profile of one more step")
    args = parser.parse_args()
    if args.engine == "zero3":
        import deepspeed  # It takes seconds, so it precedes the wait.

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # On CPUs, it would compile for minutes.
    wait_for_turn()

    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    dist.init_process_group("nccl" if device.type == "cuda" and args.engine != "alone" else "gloo")
    torch.manual_seed(args.seed)
    with device:
        model = LlamaForCausalLM(LlamaConfig(**MODELS[args.model]._asdict(), use_cache=False))
    parameters = sum(parameter.numel() for parameter in model.parameters())
    batches = zipf_tokens(model.config.vocab_size, (args.warmup + args.steps, *args.batch), device, args.seed)
    if args.engine == "zero3":
        step = deepspeed_step(model, args.batch)
    else:
        step = torch_step(model, args.engine, device, args.local_steps)
    if args.engine == "alone":
        dist.barrier()

    ends = [time.perf_counter()]
    sent = [sent_by_this_host()]
    losses = []
    for batch in batches:
        losses.append(step(batch).item())  # This waits for the GPU, as the Trainer does in every step.
        ends.append(time.perf_counter())
        sent.append(sent_by_this_host())
    result = {
        "parameters": parameters,
        "seconds_per_step": round((ends[-1] - ends[args.warmup]) / args.steps, 4),
        "bits_per_parameter": round(8 * (sent[-1] - sent[args.warmup]) / args.steps / parameters, 3),
        "peak_gpu_bytes": torch.cuda.max_memory_allocated() if device.type == "cuda" else 0,
        "seconds": [round(end - start, 3) for start, end in pairwise(ends)],
        "losses": [round(loss, 3) for loss in losses],
    }
    write_result(result)
    if args.trace:
        with torch.profiler.profile() as profiler:
            step(batches[0]).item()
        if dist.get_rank() == 0:
            profiler.export_chrome_trace(args.trace)
    dist.destroy_process_group()


def zipf_tokens(vocabulary: int, shape: tuple[int, ...], device: torch.device, seed: int) -> Tensor:
    """Draw this rank's token IDs by Zipf's law, so that the embeddings get realistic gradients."""
    generator = torch.Generator(device).manual_seed(seed * dist.get_world_size() + dist.get_rank())
    frequencies = 1 / torch.arange(1, vocabulary + 1, device=device)
    return torch.multinomial(frequencies, torch.Size(shape).numel(), True, generator=generator).view(shape)


def torch_step(llama: LlamaForCausalLM, engine: str, device: torch.device, takes_local_steps: bool) -> Step:
    model: nn.Module = llama
    no_sync = contextlib.nullcontext
    if engine == "fsdp2":
        for module in (*llama.model.layers, llama):
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    elif engine != "alone":
        # All ranks have the same seed, so the initial broadcast would only lengthen the benchmark.
        model = nn.parallel.DistributedDataParallel(llama, init_sync=False)
        no_sync = model.no_sync
    if engine == "bf16-hook":
        model.register_comm_hook(None, default_hooks.bf16_compress_hook)
    if engine == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5, fused=True)
    if takes_local_steps:
        from decent_opt import decentralize

        optimizer = decentralize(model, optimizer)

    def step(batch: Tensor) -> Tensor:
        for index, tokens in enumerate(batch, 1):
            with no_sync() if index < len(batch) else contextlib.nullcontext():
                with torch.autocast(device.type, torch.bfloat16, enabled=engine != "fsdp2"):
                    loss = model(input_ids=tokens, labels=tokens).loss
                (loss / len(batch)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return loss.detach()

    return step


def deepspeed_step(llama: LlamaForCausalLM, batch_shape: list[int]) -> Step:
    import deepspeed

    width = llama.config.hidden_size
    # These are the Trainer's "auto" sizes.
    zero = {"stage": 3, "reduce_bucket_size": width**2, "stage3_prefetch_bucket_size": int(0.9 * width**2)}
    config = {
        "gradient_accumulation_steps": batch_shape[0],
        "train_micro_batch_size_per_gpu": batch_shape[1],
        "bf16": {"enabled": True},
        "gradient_clipping": 1.0,
        "zero_optimization": zero | {"stage3_param_persistence_threshold": 10 * width},
    }
    optimizer = torch.optim.AdamW(llama.parameters(), lr=2e-5, fused=True)
    engine, *_ = deepspeed.initialize(model=llama, optimizer=optimizer, config=config)

    def step(batch: Tensor) -> Tensor:
        for tokens in batch:
            loss = engine(input_ids=tokens, labels=tokens).loss
            engine.backward(loss)
            engine.step()
        return loss.detach()

    return step


if __name__ == "__main__":
    main()
