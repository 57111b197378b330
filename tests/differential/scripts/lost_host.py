"""Train on hosts that have their own disks, and continue from the last checkpoint that each host sees.

A scenario is ENGINE-LABEL, and its files are in SCENARIO/diskN. With a + after the engine it trains LoRA adapters, with
++ also the embeddings, and with a ! it runs an Accelerate loop instead of the Trainer. The adapters have one frozen
matrix, which differs in every launch. The label `changed_rate` or `changed_base` changes the job.
The variable OPTIONS has further training arguments, and SHAPE other sizes of the model.
"""

import errno
import json
import os
import signal
import sys
import tempfile
from itertools import count
from pathlib import Path

import harness
import pretrained
import torch
import torch.distributed as dist
import transformers
from torch.distributed.checkpoint import CheckpointException
from transformers.trainer_utils import get_last_checkpoint

ROOT = Path.cwd()
SHAPE = {"vocab_size": 65, "hidden_size": 32, "intermediate_size": 63, "num_hidden_layers": 1, "num_attention_heads": 2}
SHAPE |= json.loads(os.environ.get("SHAPE", "{}"))
ROWS = (torch.arange(256)[:, None] * 7 + torch.arange(8)) % 65


class Watch(transformers.TrainerCallback):
    def __init__(self, scenario):
        self.log = scenario / f"rank{dist.get_rank()}.log"
        self.results = {"losses": {}, "rates": {}, "saved": {}}

    def note(self, line):
        with self.log.open("a") as file:
            print(line, file=file)

    def on_train_begin(self, args, state, control, model, **_):
        self.note(f"began {state.global_step}")
        self.results |= {"first_step": state.global_step, "initial": harness.weights_of(model)}
        self.phases = pretrained.Phases()

    def on_train_end(self, args, state, control, **_):
        self.phases.end("sent")
        self.results |= self.phases.results

    def on_log(self, args, state, control, logs, **_):
        if "loss" in logs:
            self.results["losses"][state.global_step] = logs["loss"]
            self.results["rates"][state.global_step] = logs["learning_rate"]

    def on_save(self, args, state, control, model, **_):
        self.note(f"saved {state.global_step}")
        self.results["saved"][state.global_step] = harness.weights_of(model)


def die_at(moment, disk):
    """Kill this process just before its n-th operation on a file of its disk."""
    events = count()

    def hook(event, arguments):
        is_on_disk = event in ("open", "os.rename", "os.remove", "os.mkdir") and str(disk) in str(arguments[0])
        if is_on_disk and next(events) == moment:
            os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(hook)


def forbid_writes(folder):
    """Make a folder read-only, also for root."""

    def hook(event, arguments):
        if event == "open" and str(folder) in str(arguments[0]) and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            raise OSError(errno.EROFS, "Read-only file system")

    sys.addaudithook(hook)


def train_with_accelerate(trainer, disk, resumes):
    from accelerate import Accelerator

    state = trainer.accelerator.state
    plugins = {"deepspeed_plugin": state.deepspeed_plugin, "fsdp_plugin": getattr(state, "fsdp_plugin", None)}
    pretrained.AcceleratorState._reset_state(reset_partial_state=True)
    accelerator = Accelerator(mixed_precision="bf16", **plugins)
    optimizer = torch.optim.AdamW(trainer.model.parameters(), 1e-3)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model, optimizer, scheduler = accelerator.prepare(trainer.model, optimizer, scheduler)
    torch.manual_seed(dist.get_rank())
    if resumes:
        accelerator.load_state(str(disk / "checkpoint-4"))
    for step in range(4 * resumes, 6):
        rows = ROWS[torch.randint(len(ROWS), (2,))].to(accelerator.device)
        accelerator.backward(model(rows, labels=rows).loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if step == 3:
            accelerator.save_state(str(disk / "checkpoint-4"))
    return {"first_step": 4 * resumes, "weights": harness.weights_of(model)}


def train_on_own_disk(scenario, resumes):
    """All hosts use the same path, which the Trainer stores for its best checkpoint."""
    scenario = ROOT / scenario
    disk = scenario / f"disk{dist.get_rank() if 'DISK_PER_RANK' in os.environ else pretrained.HOST}"
    disk.mkdir(parents=True, exist_ok=True)
    os.chdir(tempfile.mkdtemp(dir=ROOT))
    Path("output_dir").symlink_to(disk)
    return train(scenario, Path("output_dir"), resumes)


def train(scenario, disk, resumes):
    engine = scenario.name.split("-")[0]
    pretrained.reset_frameworks()
    options = {"max_steps": 6, "save_steps": 2, "logging_steps": 1, "per_device_train_batch_size": 2, "bf16": True}
    options |= {"learning_rate": 1e-3, "report_to": "none", "disable_tqdm": True, "dataloader_pin_memory": False}
    fsdp = {"cpu_ram_efficient_loading": False} | ({"state_dict_type": "FULL_STATE_DICT"} if "full" in engine else {})
    options |= pretrained.engine_options(engine.rstrip("+!").removesuffix("full"), **fsdp)
    label = scenario.name.partition("-")[2].rstrip("01")
    options |= {"alone": {"gradient_accumulation_steps": 2}, "changed_rate": {"learning_rate": 1}}.get(label, {})
    arguments = transformers.TrainingArguments(str(disk), **options | json.loads(os.environ.get("OPTIONS", "{}")))
    torch.manual_seed(int(label == "changed_base"))
    config = transformers.LlamaConfig(**SHAPE, tie_word_embeddings=True, attention_dropout=0.1)
    model = transformers.LlamaForCausalLM(config)
    if "+" in engine:
        import peft

        tied = {"modules_to_save": ["embed_tokens", "lm_head"], "ensure_weight_tying": True} if "++" in engine else {}
        torch.manual_seed(int(resumes))
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, **tied))
        model.get_decoder().layers[0].self_attn.v_proj.lora_A.requires_grad_(False)
    frozen = model.get_decoder().layers[0].mlp.up_proj.requires_grad_(False)
    watch = Watch(scenario)
    data = [{"input_ids": row, "labels": row} for row in ROWS]
    trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data[:4], callbacks=[watch])
    if (moment := os.environ.get(f"KILL_RANK_{dist.get_rank()}")) is not None:
        die_at(int(moment), disk)
    try:
        if "!" in engine:
            return train_with_accelerate(trainer, disk, resumes)
        Path("archive").symlink_to(disk)
        forbid_writes("archive/")
        named = {"always": True, "readonly": "archive/checkpoint-4", "typo": str(disk / "checkpoint-40")}
        trainer.train(resume_from_checkpoint=named.get(label, get_last_checkpoint(disk)))
    except CheckpointException as error:
        return {"error": str(error)}
    except (OSError, ValueError) as error:
        if not type(error).__module__.startswith("decent_opt"):
            raise
        return watch.results | {"error": str(error)}
    return watch.results | {"weights": harness.weights_of(model), "frozen": harness.weights_of(frozen)}


if __name__ == "__main__":
    harness.main(dict.fromkeys(sys.argv[2:], train_on_own_disk), "cpu:gloo,cuda:nccl" if pretrained.HAS_GPU else "gloo")
