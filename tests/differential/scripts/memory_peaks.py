"""Report the peak memory of each phase of a job, on the emulated GPU and on the host.

A scenario is LOOP-ENGINE-PRECISION-WIDTH. Its model has 32 equal layers, as the planner assumes, and no activations to
speak of.
"""

import ctypes
import gc
import os
import sys
from functools import partial

import harness
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

DEVICE = int(os.environ["LOCAL_RANK"])
LAYERS = 32
STEPS = 3
RATE = 5e-5  # low enough for local steps, which need more memory than the averaged gradients of a high rate
SAMPLED = ("decent_opt/", "integrations/", "torch/serialization", "torch/distributed/checkpoint/", "safetensors/")


class MallocInfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in (*"abcd", "mapped", *"ef", "in_heap", *"gh")]


mallinfo = ctypes.CDLL(None).mallinfo2
mallinfo.restype = MallocInfo


def host_bytes():
    """Return what `malloc` has handed out, including pinned memory, but not the emulated GPU's memory."""
    info = mallinfo()
    on_gpu = torch._C._accelerator_getDeviceStats(DEVICE)["allocated_bytes"]["all"]["current"]
    return info.mapped + info.in_heap - on_gpu


class Peaks:
    """The peaks of each phase. The host's is sampled whenever a function returns, while it still has its variables."""

    def __init__(self):
        gc.collect()
        self.results = {}
        self._before = torch.cuda.memory_allocated(), host_bytes()
        self.begin()

    def begin(self):
        torch.cuda.reset_peak_memory_stats()
        self._host = host_bytes()
        sys.setprofile(self._sample)

    def end(self, phase):
        sys.setprofile(None)
        peaks = torch.cuda.max_memory_allocated() - self._before[0], self._host - self._before[1]
        self.results[phase] = tuple(map(max, peaks, self.results.get(phase, peaks)))
        self.begin()

    def _sample(self, frame, event, _):
        if event == "return" and any(part in frame.f_code.co_filename for part in SAMPLED):
            self._host = max(self._host, host_bytes())


class Model(nn.Module):
    def __init__(self, width, precision):
        super().__init__()
        dtype = torch.bfloat16 if precision == "bf16" else torch.float32
        self.layers = nn.Sequential(*(nn.Linear(width, width, False, "cuda", dtype) for _ in range(LAYERS)))
        for layer in self.layers:
            layer.weight.data.mul_(3**0.5)  # This keeps the activations' size, so that no gradient vanishes.

    def forward(self, inputs, labels=None):
        outputs = self.layers(inputs.to("cuda", self.layers[0].weight.dtype))
        return {"loss": outputs.float().square().mean()}


def own_loop(folder, engine, precision, width, peaks, resumes, uses_cpd=True):
    from decent_opt import checkpoint, decentralize

    torch.manual_seed(0)
    module = Model(width, precision)
    if engine == "fsdp2":
        mesh = init_device_mesh("cuda", (2, dist.get_world_size() // 2), mesh_dim_names=("hosts", "gpus"))
        for part in (*module.layers, module):
            model = fully_shard(part, mesh=mesh["gpus"])
    else:
        model = nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(module.parameters(), RATE, fused=precision != "fp32" or None)
    if uses_cpd:
        optimizer = decentralize(model, optimizer, algorithm="cpd", **({"mesh": mesh} if engine == "fsdp2" else {}))
    accumulates = precision == "accumulated"
    torch.manual_seed(dist.get_rank())
    peaks.end("start")
    if resumes:
        checkpoint.load(folder, model=model, optimizer=optimizer)
        peaks.end("resume")
    for step in range(1 if resumes else STEPS):
        for _ in range(1 + accumulates):
            with torch.autocast("cuda", torch.bfloat16, enabled=accumulates):
                loss = model(torch.randn(1, width))["loss"]
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        peaks.end("resumed step" if resumes else "later steps" if step else "first step")
    if uses_cpd and not resumes:
        with optimizer.averaged(), torch.no_grad():
            model(torch.randn(1, width))
        peaks.end("evaluation")
        checkpoint.save(folder, model=model, optimizer=optimizer)
        peaks.end("save")


def trainer_loop(folder, engine, precision, width, peaks, resumes):
    import transformers
    from accelerate.state import AcceleratorState

    class Phases(transformers.TrainerCallback):
        def on_train_begin(self, *_, **__):
            peaks.end("resume" if resumes else "start")

        def on_step_end(self, args, state, control, **_):
            peaks.end("resumed step" if resumes else "later steps" if state.global_step > 1 else "first step")
            control.should_evaluate = state.global_step == STEPS - 1
            control.should_save = state.global_step == STEPS

        def on_evaluate(self, *_, **__):
            peaks.end("evaluation")

        def on_save(self, args, state, control, **_):
            peaks.end("save")
            control.should_training_stop = True

    AcceleratorState._reset_state(reset_partial_state=True)
    options = {"max_steps": STEPS + 1, "per_device_train_batch_size": 1, "per_device_eval_batch_size": 1}
    options |= {"report_to": "none", "disable_tqdm": True, "save_strategy": "no", "bf16": precision != "fp32"}
    if engine == "fsdp2":
        config = {"version": 2, "state_dict_type": "SHARDED_STATE_DICT", "transformer_layer_cls_to_wrap": "Linear"}
        options |= {"fsdp": True, "fsdp_config": config}
    arguments = transformers.TrainingArguments(str(folder), learning_rate=RATE, **options)
    torch.manual_seed(0)
    data = [{"inputs": row, "labels": 0} for row in torch.randn(16, width)]
    model = Model(width, precision)
    trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data[:4], callbacks=[Phases])
    trainer.train(resume_from_checkpoint=resumes or None)


def measure(scenario, resumes):
    loop, engine, precision, width = scenario.name.split("-")
    peaks = Peaks()
    loops = {"own": own_loop, "plain": partial(own_loop, uses_cpd=False), "trainer": trainer_loop}
    loops[loop](scenario, engine, precision, int(width), peaks, resumes)
    sys.setprofile(None)
    return peaks.results


if __name__ == "__main__":
    harness.main(dict.fromkeys(sys.argv[2:], measure), "cpu:gloo,cuda:nccl")
