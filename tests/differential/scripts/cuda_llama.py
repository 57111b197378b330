"""Train a Llama of the size in `MODEL` with the Trainer: save half-way and finish, or resume from there."""

import os
from functools import partial

import harness  # isort: skip
import torch
from harness import SAVED_STEP, STEPS
from transformers import AutoModelForCausalLM, LlamaConfig, Trainer, TrainerCallback, TrainingArguments

from benchmarks.gpu.models import MODELS

AUTOMATIC = dict.fromkeys(["train_micro_batch_size_per_gpu", "gradient_clipping"], "auto")
ZERO3 = AUTOMATIC | {"bf16": {"enabled": True}, "zero_optimization": {"stage": 3}}


class SaveOnce(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_save = state.global_step == SAVED_STEP


def train(settings, folder, resumes):
    arguments = TrainingArguments(
        str(folder),
        bf16=True,
        max_steps=STEPS,
        logging_steps=1,
        per_device_train_batch_size=2,
        learning_rate=1e-4,
        report_to="none",
        disable_tqdm=True,
        **settings,
    )
    torch.manual_seed(0)
    with torch.device("cuda"):  # In bfloat16, two ranks and their checkpoint need half of the memory and of the disk.
        config = LlamaConfig(**MODELS[os.environ["MODEL"]]._asdict())
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    rows = [[(7 * row + k) % 67 for k in range(64)] for row in range(256)]
    data = [{"input_ids": row, "labels": row} for row in rows]
    trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[SaveOnce()])
    passes = []
    model.register_forward_hook(lambda *_: passes.append(None))
    trainer.train(str(folder / f"checkpoint-{SAVED_STEP}") if resumes else None)
    shards = [getattr(p, "ds_tensor", getattr(p, "_local_tensor", p)).detach() for p in model.parameters()]
    return {
        "weights": torch.stack([shard.view(torch.int16).sum().cpu() for shard in shards]),  # a checksum of each
        "losses": [entry["loss"] for entry in trainer.state.log_history if "loss" in entry],
        "steps": len(passes),
    }


SCENARIOS = {
    "ddp": partial(train, {}),
    "fsdp2": partial(train, {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}}),
    "zero3": partial(train, {"deepspeed": ZERO3}),
}

if __name__ == "__main__":
    harness.main(SCENARIOS, "nccl")
