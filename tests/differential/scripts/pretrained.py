"""Fine-tune, save and export a pretrained model with the Trainer, on hosts that have their own disks.

A scenario is ENGINE-VARIANT. It reports the initial weights, and the bytes that have crossed hosts in each phase.
"""

import os
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path
from unittest import mock

import harness
import torch
import torch.distributed as dist

HOST = int(os.environ["GROUP_RANK"])
HAS_GPU = torch.cuda.is_available()
harness.import_deepspeed()
if not HAS_GPU:
    harness.pretend_gpus()

import transformers  # noqa: E402
from accelerate.state import AcceleratorState  # noqa: E402
from transformers.integrations.deepspeed import unset_hf_deepspeed_config  # noqa: E402

# The odd sizes make shards uneven.
SHAPE = {"vocab_size": 1001, "hidden_size": 128, "intermediate_size": 255, "num_hidden_layers": 1}
BYTES_RECEIVED = 128  # its offset in Linux's tcp_info. The sender's count would lag behind delayed acknowledgments.


def bytes_between_hosts():
    """Return what the job's open connections have carried between hosts, in both directions. Collective."""
    own = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as connection:
                    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED + 8)
                    ports = connection.getsockname()[1], connection.getpeername()[1]
                    own[ports] = HOST, struct.unpack_from("Q", info, BYTES_RECEIVED)[0]
    everyone = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, own)
    ends = {ports: end for of_rank in everyone for ports, end in of_rank.items()}
    return {ports: count for ports, (host, count) in ends.items() if ends.get(ports[::-1], [host])[0] != host}


class Phases(transformers.TrainerCallback):
    """Record the bytes of each phase, and the weights before the first step."""

    def __init__(self):
        self.results = {}
        self.seen = bytes_between_hosts()

    def end(self, phase):
        now = bytes_between_hosts()
        self.results[phase] = sum(count - self.seen.get(ports, 0) for ports, count in now.items())
        self.seen = now

    def on_train_begin(self, args, state, control, model, **_):
        self.end("start")
        parts = (getattr(p, "ds_tensor", getattr(p, "_local_tensor", p)) for p in model.parameters())
        self.results["initial"] = [part.detach().to("cpu", copy=True) for part in parts]
        self.results["random"] = torch.get_rng_state()

    def on_step_end(self, args, state, control, **_):
        self.end(f"step {state.global_step}")

    def on_save(self, args, state, control, **_):
        self.end("save")


def write_base(folder, variant):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(**SHAPE, num_attention_heads=4, pad_token_id=0)
    config.tie_word_embeddings = variant == "tied"
    model = transformers.LlamaForCausalLM(config).bfloat16()
    if variant == "other_file" and HOST == 1:
        model.lm_head.weight.data[-1, -1] += 1
    model.should_save_on_this_rank = lambda *_: True
    if os.environ["LOCAL_RANK"] == "0":
        model.save_pretrained(folder)
    dist.barrier()
    return model.num_parameters()


def engine_options(engine, **fsdp):
    if engine == "fsdp2":
        config = {"version": 2, "cpu_ram_efficient_loading": True, "state_dict_type": "SHARDED_STATE_DICT"}
        return {"fsdp": True, "fsdp_config": config | fsdp}
    if engine == "ddp":
        return {}
    zero = {"stage": int(engine[-1]), "reduce_bucket_size": 10**6, "stage3_param_persistence_threshold": 200}
    zero |= {"stage3_gather_16bit_weights_on_model_save": True, "overlap_comm": False}
    automatic = dict.fromkeys(["train_micro_batch_size_per_gpu", "gradient_clipping"], "auto")
    return {"deepspeed": {"zero_optimization": zero, "bf16": {"enabled": True}, **automatic}}


def load(folder, variant):
    kind = transformers.LlamaForTokenClassification if variant == "new_head" else transformers.LlamaForCausalLM
    options = {"num_labels": 100} if variant == "new_head" else {}
    if variant == "quantized":
        storage = {"bnb_4bit_quant_storage": torch.bfloat16, "bnb_4bit_compute_dtype": torch.bfloat16}
        options["quantization_config"] = transformers.BitsAndBytesConfig(load_in_4bit=True, **storage)
    model = kind.from_pretrained(folder, dtype=torch.bfloat16, **options)
    if variant == "edited":
        with harness.import_deepspeed().zero.GatheredParameters(model.parameters(), modifier_rank=0):
            if dist.get_rank() == 0:
                model.lm_head.weight.data[-1] = 0.5
    if variant in ("lora", "quantized"):
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=2))
    return model


def reset_frameworks():
    unset_hf_deepspeed_config()
    AcceleratorState._reset_state(reset_partial_state=True)


def fine_tune(scenario, resumes):
    engine, variant = scenario.name.split("-")
    disk = Path(f"disk{HOST}", scenario)
    reset_frameworks()
    parameters = write_base(disk / "base", variant)
    options = {"max_steps": 2, "per_device_train_batch_size": 1, "learning_rate": 1e-5, "bf16": True}
    options |= {"report_to": "none", "disable_tqdm": True, "dataloader_pin_memory": False}
    arguments = transformers.TrainingArguments(str(disk / "out"), **options, **engine_options(engine))
    phases = Phases()
    torch.manual_seed(dist.get_rank())
    utils = transformers.modeling_utils
    with mock.patch.object(utils, "load_state_dict", wraps=utils.load_state_dict) as read:
        model = load(disk / "base", variant)
    phases.results["has_read"] = any(call.kwargs.get("map_location") == "cpu" for call in read.call_args_list)
    rows = torch.randint(1, 100, (32, 8), generator=torch.Generator().manual_seed(0))
    data = [{"input_ids": row, "labels": row} for row in rows]
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[phases])
    trainer.train()
    if engine == "fsdp2":  # as the recipes export
        trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
        if variant not in ("lora", "quantized"):
            model.bfloat16()
    trainer.save_model(str(disk / "final"))
    phases.end("export")
    final = {name: harness._whole(parameter).cpu() for name, parameter in model.named_parameters()}
    return phases.results | {"parameters": parameters, "final": final}


if __name__ == "__main__":
    harness.main(dict.fromkeys(sys.argv[2:], fine_tune), "cpu:gloo,cuda:nccl" if HAS_GPU else "gloo")
