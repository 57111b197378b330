"""Fine-tune a tiny pretrained Llama in bf16 with TRL, PEFT, the Trainer or Accelerate, and count the bytes sent."""

import os
import re
import sys
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import harness  # isort: skip
import torch
import torch.distributed as dist
from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin
from accelerate.state import AcceleratorState, GradientState
from datasets import Dataset
from harness import weights_of
from tokenizers import Tokenizer, models, pre_tokenizers

deepspeed = harness.import_deepspeed()

from peft import LoraConfig, get_peft_model  # noqa: E402
from transformers import (  # noqa: E402
    AutoModelForCausalLM,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from transformers.integrations.deepspeed import unset_hf_deepspeed_config  # noqa: E402
from trl import DPOConfig, DPOTrainer  # noqa: E402

STEPS = int(os.environ.get("STEPS", "4"))
SAVED_STEP = 2
MICRO_BATCHES = 3
LEARNING_RATE = 3e-4
VOCABULARY = 131
ROWS = [[3 + (7 * row + k) % 64 for k in range(8)] for row in range(64)]
TEXTS = [{"input_ids": row, "labels": row} for row in ROWS]
ARGUMENTS = {
    "bf16": True,
    "max_steps": STEPS,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": MICRO_BATCHES,
    "learning_rate": LEARNING_RATE,
    "optim": "adamw_torch",
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "dataloader_pin_memory": False,
}


def written():
    """Return the bytes that this process has written so far, except to the file that holds its output."""
    total = int(re.search(r"wchar: (\d+)", Path("/proc/self/io").read_text("ascii"))[1])
    return total - os.fstat(sys.stdout.fileno()).st_size


def start(folder):
    """Drop the previous scenario's global settings, and return the folder of a pretrained model."""
    unset_hf_deepspeed_config()
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    harness.pretend_gpus()
    if dist.get_rank() == 0:
        torch.manual_seed(0)
        sizes = {"vocab_size": VOCABULARY, "hidden_size": 128, "intermediate_size": 256, "num_attention_heads": 4}
        LlamaForCausalLM(LlamaConfig(num_hidden_layers=2, **sizes)).bfloat16().save_pretrained(folder / "base")
    dist.barrier()
    torch.manual_seed(0)
    return str(folder / "base")


def zero(stage, **options):
    automatic = ["train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping"]
    sizes = {"reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000, "stage3_param_persistence_threshold": 200}
    return dict.fromkeys(automatic, "auto") | {
        "bf16": {"enabled": "auto"},
        "zero_optimization": {"stage": stage, **sizes, **options},
        "zero_force_ds_cpu_optimizer": False,  # DeepSpeed's own Adam would have to be compiled.
    }


def train(trainer):
    counts = []

    class CountBytes(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            counts.append(written())

    initial = weights_of(trainer.model)
    trainer.add_callback(CountBytes)
    trainer.train()
    logs = [log for log in trainer.state.log_history if "loss" in log]
    return {
        "initial": initial,
        "weights": weights_of(trainer.model),
        "losses": [log["loss"] for log in logs],
        "norms": [float(log["grad_norm"]) for log in logs],
        "bytes": counts[-1] - counts[0],
    }


def dpo(settings, folder, resumes):
    base = start(folder)
    words = Tokenizer(models.WordLevel({f"<{i}>": i for i in range(VOCABULARY)}, "<0>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<0>", bos_token="<1>", eos_token="<2>")
    rows = [{"prompt": f"<{i + 3}>", "chosen": f" <{i % 4 + 70}>", "rejected": f" <{i % 4 + 90}>"} for i in range(64)]
    arguments = DPOConfig(str(folder), gradient_checkpointing=False, **ARGUMENTS, **settings)
    model = AutoModelForCausalLM.from_pretrained(base)
    reference = AutoModelForCausalLM.from_pretrained(base)
    data = Dataset.from_list(rows)
    return train(DPOTrainer(model, reference, args=arguments, train_dataset=data, processing_class=tokenizer))


def generated_logits(model):
    prompt = torch.tensor([ROWS[dist.get_rank()]])
    output = model.generate(input_ids=prompt, max_new_tokens=3, output_logits=True, return_dict_in_generate=True)
    return torch.cat(output.logits)


def lora_zero3(folder, resumes):
    """Evaluate, train with offloading and gradient checkpointing, evaluate again, and generate."""
    base = start(folder)
    config = zero(3, offload_param={"device": "cpu"}, offload_optimizer={"device": "cpu"})
    # After an evaluation with another engine, plain ZeRO-3 fails with non-reentrant checkpointing.
    checkpointing = {"gradient_checkpointing": True, "gradient_checkpointing_kwargs": {"use_reentrant": True}}
    arguments = TrainingArguments(str(folder), deepspeed=config, **checkpointing, **ARGUMENTS)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), LoraConfig(r=4, task_type="CAUSAL_LM"))
    trainer = Trainer(model=model, args=arguments, train_dataset=TEXTS, eval_dataset=TEXTS[:16])
    before = trainer.evaluate()["eval_loss"]
    trainer.model_wrapped = model  # The plain Trainer would otherwise train with the evaluation's destroyed engine.
    results = train(trainer)
    count = written()
    after = trainer.evaluate()["eval_loss"]
    logits = generated_logits(model)
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        gathered_logits = generated_logits(model)
    return results | {
        "loss_before": before,
        "loss_after": after,
        "logits": logits,
        "gathered_logits": gathered_logits,
        "inference_bytes": written() - count,
    }


def trainer_zero2(folder, resumes):
    base = start(folder)
    arguments = TrainingArguments(str(folder), deepspeed=zero(2), **ARGUMENTS)
    return train(Trainer(model=AutoModelForCausalLM.from_pretrained(base), args=arguments, train_dataset=TEXTS))


def accelerate_loop(engine, folder, resumes):
    """Train and save half-way. Then load that state, which outdates any cached weights, and repeat the second half."""
    base = start(folder)
    if engine == "fsdp2":
        plugin = {
            "fsdp_plugin": FullyShardedDataParallelPlugin(fsdp_version=2, auto_wrap_policy="transformer_based_wrap")
        }
    else:
        plugin = {"deepspeed_plugin": DeepSpeedPlugin(hf_ds_config=zero(1), gradient_clipping=1.0)}
    accelerator = Accelerator(mixed_precision="bf16", gradient_accumulation_steps=MICRO_BATCHES, **plugin)
    model = AutoModelForCausalLM.from_pretrained(base).train()
    initial = weights_of(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    loader = torch.utils.data.DataLoader(torch.tensor(ROWS), batch_size=2)
    if harness.has_local_steps():
        from decent_opt.integrations.accelerate import decentralized, prepare

        model, optimizer, loader = prepare(accelerator, model, optimizer, loader)
    else:
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    batches = list(loader)
    losses = []
    norms = []

    def run(first, last):
        count = written()
        for batch in islice(cycle(batches), first * MICRO_BATCHES, last * MICRO_BATCHES):
            with accelerator.accumulate(model):
                loss = model(input_ids=batch, labels=batch).loss
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    norms.append(float(accelerator.clip_grad_norm_(model.parameters(), 1.0)))
                optimizer.step()
                optimizer.zero_grad()
            losses.append(loss.item())
        if harness.has_local_steps():
            decentralized(optimizer).consensus_()
        return written() - count

    run(0, SAVED_STEP)
    accelerator.save_state(str(folder / "state"))
    sent = run(SAVED_STEP, STEPS)
    results = {"initial": initial, "weights": weights_of(model), "bytes": sent}
    accelerator.load_state(str(folder / "state"))
    run(SAVED_STEP, STEPS)
    return results | {"losses": losses, "norms": norms, "repeated_weights": weights_of(model)}


SCENARIOS = {
    "dpo-fsdp2": partial(dpo, {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 2}}),
    "accelerate-fsdp2": partial(accelerate_loop, "fsdp2"),
    "accelerate-zero1": partial(accelerate_loop, "zero1"),
    "trainer-zero2": trainer_zero2,
    "dpo-zero3": partial(dpo, {"deepspeed": zero(3)}),
    "lora-zero3": lora_zero3,
}

if __name__ == "__main__":
    harness.main(SCENARIOS)
