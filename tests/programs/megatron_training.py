"""An ordinary Megatron-Core script: `GPTModel`, its DDP and its optimizer, on CUDA and without Transformer Engine.

python megatron_training.py STEPS FIRST_STEP [CHECKPOINT]
"""

import os
import sys
import warnings
from dataclasses import dataclass, field
from pathlib import Path

import torch
import torch.distributed as dist

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # about Apex and Transformer Engine
    from megatron.core import parallel_state, tensor_parallel
    from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
    from megatron.core.models.gpt import GPTModel
    from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
    from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
    from megatron.core.pipeline_parallel import get_forward_backward_func
    from megatron.core.transformer import TransformerConfig
    from megatron.core.transformer.module import Float16Module
    from megatron.core.transformer.moe import moe_utils, token_dispatcher


def _download(tensor, as_numpy=False, record_stream=False):
    """Call `numpy()` before the copy. Megatron calls it during the copy, which the emulated GPU takes for a read."""
    if not (as_numpy and torch.is_tensor(tensor) and tensor.is_cuda):
        return moe_utils.maybe_move_tensor_to_cpu(tensor, as_numpy, record_stream)
    copy = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=True)
    array = copy.numpy()
    copy.copy_(tensor, non_blocking=True)
    if record_stream:
        tensor.record_stream(torch.cuda.current_stream())
    return array


token_dispatcher.maybe_move_tensor_to_cpu = _download

VOCABULARY = 256
LENGTH = 16
BATCH = 4


@dataclass(frozen=True)
class Job:
    tensor: int = 1
    pipeline: int = 1
    experts: int = 0
    expert_parallel: int = 1
    instances: int = 1
    is_sharded: bool = True
    overlaps: bool = False
    averages: bool = False
    width: int = 64
    lr: float = 1e-3
    optimizer: dict = field(default_factory=dict)  # further fields of `OptimizerConfig`


def build(job):
    """Return this rank's model chunk and its optimizer."""
    parallel_state.initialize_model_parallel(
        job.tensor,
        job.pipeline,
        expert_model_parallel_size=job.expert_parallel,
        num_distributed_optimizer_instances=job.instances,
    )
    torch.manual_seed(0)
    tensor_parallel.model_parallel_cuda_manual_seed(0)
    config = TransformerConfig(
        num_layers=2,
        hidden_size=job.width,
        num_attention_heads=4,
        hidden_dropout=0,
        attention_dropout=0,
        use_cpu_initialization=True,
        bf16=True,
        params_dtype=torch.bfloat16,
        pipeline_dtype=torch.bfloat16,
        tensor_model_parallel_size=job.tensor,
        pipeline_model_parallel_size=job.pipeline,
        expert_model_parallel_size=job.expert_parallel,
        num_moe_experts=job.experts or None,
        add_bias_linear=not job.experts,
        batch_p2p_comm=False,
        finalize_model_grads_func=finalize_model_grads,
    )
    gpt = GPTModel(
        config,
        get_gpt_layer_local_spec(job.experts or None),
        VOCABULARY,
        LENGTH,
        pre_process=parallel_state.is_pipeline_first_stage(),
        post_process=parallel_state.is_pipeline_last_stage(),
        share_embeddings_and_output_weights=True,
    )
    sharding = {"use_distributed_optimizer": job.is_sharded, "overlap_param_gather": job.is_sharded and job.overlaps}
    settings = DistributedDataParallelConfig(
        grad_reduce_in_fp32=True,
        overlap_grad_reduce=job.overlaps,
        bucket_size=30_000,
        average_in_collective=job.averages,
        num_distributed_optimizer_instances=job.instances,
        **sharding,
    )
    model = DistributedDataParallel(config, settings, Float16Module(config, gpt.cuda()))
    config.no_sync_func = model.no_sync if job.overlaps else None
    options = OptimizerConfig(lr=job.lr, bf16=True, params_dtype=torch.bfloat16, **sharding, **job.optimizer)
    return model, get_megatron_optimizer(options, [model])


def forward(batches, model):
    text = next(batches).cuda()
    positions = torch.arange(LENGTH, device="cuda").expand(BATCH, -1)
    losses = model(text[:, :-1], positions, None, labels=text[:, 1:])
    return losses, lambda losses: (losses.float().mean(), losses.detach().float().mean())


def take_step(model, optimizer, step):
    """Train on two micro-batches, and return their loss, or 0 before the last pipeline stage."""
    generator = torch.Generator().manual_seed(100 * step + parallel_state.get_data_parallel_rank())
    texts = (torch.randint(VOCABULARY, (2, BATCH, 1), generator=generator) + 3 * torch.arange(LENGTH + 1)) % VOCABULARY
    model.zero_grad_buffer()
    optimizer.zero_grad()
    sizes = {"num_microbatches": 2, "seq_length": LENGTH, "micro_batch_size": BATCH}
    losses = get_forward_backward_func()(forward_step_func=forward, data_iterator=iter(texts), model=[model], **sizes)
    optimizer.step()
    return torch.stack(losses).mean().item() if losses else 0.0


def save(model, optimizer, folder):
    optimizer.save_parameter_state(str(folder / "moments.pt"))
    if dist.get_rank() == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, folder / "model.pt")
    dist.barrier()


def load(model, optimizer, folder):
    saved = torch.load(folder / "model.pt", weights_only=False)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    optimizer.load_parameter_state(str(folder / "moments.pt"))


def main(steps, first_step, checkpoint=None):
    """Train, and save a checkpoint in the working directory before the last step."""
    from step_records import record_step

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model, optimizer = build(Job(width=128))
    if checkpoint is not None:
        load(model, optimizer, Path(checkpoint))
    for step in range(int(first_step), int(first_step) + int(steps)):
        if step == int(steps) - 1 and checkpoint is None:
            save(model, optimizer, Path())
        record_step(model, take_step(model, optimizer, step))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
