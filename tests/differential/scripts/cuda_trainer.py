"""Fine-tune a tiny Llama with the Trainer on GPUs: evaluate, save half-way and finish; or resume from there."""

from functools import partial

import harness  # isort: skip
import torch
import torch.distributed as dist
from harness import SAVED_STEP, STEPS, weights_of
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

AUTOMATIC = dict.fromkeys(
    ["train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping"], "auto"
)
ZERO3 = {
    "stage": 3,
    "overlap_comm": True,
    "reduce_bucket_size": "auto",
    "stage3_gather_16bit_weights_on_model_save": True,
}


def fine_tune(settings, folder, resumes):
    if dist.get_rank() == 0 and not resumes:
        torch.manual_seed(0)
        sizes = {"vocab_size": 67, "hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4}
        LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, attention_dropout=0.1, **sizes)).save_pretrained(
            folder / "base"
        )
    dist.barrier()
    initial = weights_of(AutoModelForCausalLM.from_pretrained(folder / "base"))
    arguments = TrainingArguments(
        str(folder),
        bf16=True,
        max_steps=STEPS,
        save_steps=SAVED_STEP,
        eval_strategy="steps",
        eval_steps=3,
        logging_steps=1,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        gradient_checkpointing=True,
        learning_rate=2e-3,
        report_to="none",
        disable_tqdm=True,
        **settings,
    )
    model = AutoModelForCausalLM.from_pretrained(folder / "base")
    rows = [[(7 * row + k) % 67 for k in range(16)] for row in range(256)]
    data = [{"input_ids": row, "labels": row} for row in rows]
    trainer = Trainer(model=model, args=arguments, train_dataset=data, eval_dataset=data[:16])
    passes = []
    model.register_forward_hook(lambda module, *_: passes.append(module.training))
    trainer.train(str(folder / f"checkpoint-{SAVED_STEP}") if resumes else None)
    trainer.save_model(str(folder / "final"))
    state = trainer.accelerator.get_state_dict(trainer.model_wrapped) or {}  # whole on rank 0
    weights = [
        torch.cat([tensor.float().flatten().cpu() for tensor in state.values()]) if dist.get_rank() == 0 else None
    ]
    dist.broadcast_object_list(weights)
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    return {"initial": initial, "weights": weights[0], "losses": losses, "steps": sum(passes)}


SCENARIOS = {
    "ddp": partial(fine_tune, {}),
    "fsdp2": partial(fine_tune, {"fsdp": True, "fsdp_config": {"version": 2}}),
    "fsdp1": partial(fine_tune, {"fsdp": True, "fsdp_config": {"version": 1}}),
    # Last, because transformers keeps its settings for later models.
    "zero3": partial(fine_tune, {"deepspeed": AUTOMATIC | {"bf16": {"enabled": "auto"}, "zero_optimization": ZERO3}}),
}

if __name__ == "__main__":
    harness.main(SCENARIOS, "nccl")
