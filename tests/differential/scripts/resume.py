"""Train, save half-way and finish; or resume from that checkpoint. Each scenario follows its framework's recipe."""

from functools import partial

import harness  # isort: skip
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from harness import SAVED_STEP, STEPS, weights_of
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
    set_state_dict,
)
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(33, 128), nn.Tanh(), nn.Linear(128, 67), nn.Tanh(), nn.Linear(67, 33))


def sharded(model):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))  # A CUDA build would default to GPUs.
    for module in (model[0], model[2], model):
        fully_shard(module, mesh=mesh)
    return model


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=2e-3)


def loss_of(model, step):
    x = torch.randn(32, 33, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))
    return (model(x) - x.roll(1, 1)).square().mean()


def train(model, optimizer, resumes, save):
    initial = weights_of(model)
    steps = range(SAVED_STEP if resumes else 0, STEPS)
    for step in steps:
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step + 1 == SAVED_STEP:
            save()
    return {"initial": initial, "weights": weights_of(model), "steps": len(steps)}


class AppState(Stateful):
    def __init__(self, model, optimizer):
        self.model = model
        self.optimizer = optimizer

    def state_dict(self):
        return dict(
            zip(("model_state_dict", "optim_state_dict"), get_state_dict(self.model, self.optimizer), strict=True)
        )

    def load_state_dict(self, state):
        set_state_dict(self.model, self.optimizer, **state)


def with_distributed_checkpoint(wrap, folder, resumes):
    model = wrap(network())
    optimizer = adamw(model)
    state = {"app": AppState(model, optimizer)}
    if resumes:
        dcp.load(state, checkpoint_id=folder)
    return train(model, optimizer, resumes, lambda: dcp.save(state, checkpoint_id=folder))


def ddp_loaded_before_wrapping(folder, resumes):
    module = network()
    optimizer = adamw(module)
    state = {"app": AppState(module, optimizer)}
    if resumes:
        dcp.load(state, checkpoint_id=folder)
    return train(DistributedDataParallel(module), optimizer, resumes, lambda: dcp.save(state, checkpoint_id=folder))


def fsdp2_from_rank_0(folder, resumes):
    """Keep the whole state in one file, which only rank 0 reads, and resume with a model on the meta device."""
    with torch.device("meta" if resumes else "cpu"):
        model = sharded(network())
    if resumes:
        model.to_empty(device="cpu")
    optimizer = adamw(model)
    if resumes:
        weights, moments = torch.load(folder) if dist.get_rank() == 0 else ({}, {})
        options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
        set_model_state_dict(model, weights, options=options)
        set_optimizer_state_dict(model, optimizer, moments, options=options)

    def save():
        state = get_state_dict(model, optimizer, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
        if dist.get_rank() == 0:
            torch.save(state, folder)

    return train(model, optimizer, resumes, save)


def fsdp2_used_before_training(folder, resumes):
    """Create the optimizer's state by hand, evaluate, and gather the weights, all before the checkpoint is loaded."""
    model = sharded(network())
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, weight_decay=0.0)
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    optimizer.zero_grad()
    model.unshard()
    with torch.no_grad():
        loss_of(model, STEPS)
    model.reshard()
    state = {"app": AppState(model, optimizer)}
    if resumes:
        dcp.load(state, checkpoint_id=folder)
    return train(model, optimizer, resumes, lambda: dcp.save(state, checkpoint_id=folder))


def zero3(folder, resumes):
    deepspeed = harness.import_deepspeed()
    zero = {"stage": 3, "reduce_bucket_size": 100_000, "stage3_param_persistence_threshold": 0}
    config = {"train_micro_batch_size_per_gpu": 32, "zero_optimization": zero}
    model = network()
    engine, *_ = deepspeed.initialize(model=model, optimizer=adamw(model), config=config)
    if resumes:
        engine.load_checkpoint(str(folder))
    initial = weights_of(model)
    steps = range(engine.global_steps, STEPS)
    for step in steps:
        engine.backward(loss_of(engine, step))
        engine.step()
        if step + 1 == SAVED_STEP:
            engine.save_checkpoint(str(folder))
    return {"initial": initial, "weights": weights_of(model), "steps": len(steps)}


def trainer(engine, folder, resumes):
    """Fine-tune a pretrained model in bf16, with gradient accumulation and clipping."""
    harness.pretend_gpus()
    from transformers import (
        AutoModelForCausalLM,
        LlamaConfig,
        LlamaForCausalLM,
        Trainer,
        TrainerCallback,
        TrainingArguments,
    )

    if dist.get_rank() == 0 and not resumes:
        torch.manual_seed(0)
        sizes = {"vocab_size": 67, "hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4}
        LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, **sizes)).save_pretrained(folder / "base")
    dist.barrier()
    settings = {}
    if engine == "fsdp2":
        settings = {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 2}}
    if engine == "zero3":
        harness.import_deepspeed()
        automatic = ["train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping"]
        zero = {"stage": 3, "reduce_bucket_size": "auto", "stage3_gather_16bit_weights_on_model_save": True}
        config = dict.fromkeys(automatic, "auto") | {"bf16": {"enabled": "auto"}, "zero_optimization": zero}
        settings = {"deepspeed": config}
    arguments = TrainingArguments(
        str(folder),
        bf16=True,
        max_steps=STEPS,
        save_steps=SAVED_STEP,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=2e-3,
        optim="adamw_torch",
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=False,
        **settings,
    )
    model = AutoModelForCausalLM.from_pretrained(folder / "base")
    initial = weights_of(model)
    rows = [[(7 * row + k) % 67 for k in range(16)] for row in range(256)]
    job = Trainer(model=model, args=arguments, train_dataset=[{"input_ids": row, "labels": row} for row in rows])
    steps = []

    class CountSteps(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            steps.append(state.global_step)

    job.add_callback(CountSteps)
    job.train(str(folder / f"checkpoint-{SAVED_STEP}") if resumes else None)
    return {"initial": initial, "weights": weights_of(job.model), "steps": len(steps)}


SCENARIOS = {
    "fsdp2": partial(with_distributed_checkpoint, sharded),
    "fsdp2-from-rank-0": fsdp2_from_rank_0,
    "fsdp2-used-before-training": fsdp2_used_before_training,
    "ddp": partial(with_distributed_checkpoint, DistributedDataParallel),
    "ddp-loaded-before-wrapping": ddp_loaded_before_wrapping,
    "zero3": zero3,
    "trainer-ddp": partial(trainer, "ddp"),
    "trainer-fsdp2": partial(trainer, "fsdp2"),
    "trainer-zero3": partial(trainer, "zero3"),  # Last, because transformers keeps its settings for later models.
}

if __name__ == "__main__":
    harness.main(SCENARIOS)
