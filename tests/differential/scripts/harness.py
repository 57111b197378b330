"""What the scripts in this folder share. Most of them import decent_opt only to ask for local steps."""

import gc
import os
import sys
from contextlib import suppress
from pathlib import Path
from unittest import mock

gc.set_threshold(200_000)  # Collecting during the imports would take a quarter of a launch's time.

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

STEPS = int(os.environ.get("STEPS", "8"))
SAVED_STEP = STEPS // 2


def main(scenarios, backend="gloo"):
    """Run `SCRIPT train|resume SCENARIO...`. Each scenario is a function of its folder and of whether it resumes."""
    mode, *names = sys.argv[1:]
    if "nccl" in backend:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(backend)
    for name in names:
        report(name, **run(scenarios, name, resumes=mode == "resume"))
    dist.barrier()
    dist.destroy_process_group()
    gc.freeze()  # for a faster exit


def run(scenarios, name, resumes):
    """Run one scenario, and return this rank's results."""
    with mock.patch.dict(os.environ):  # The frameworks export their settings.
        return scenarios[name](Path(name), resumes)


def report(scenario, **values):
    """Store this rank's results for the test."""
    folder = Path(os.environ["RESULTS"], scenario)
    folder.mkdir(exist_ok=True)
    torch.save(values, folder / f"{dist.get_rank()}.pt")


def has_local_steps():
    """Return whether the launcher has a method for which a script with its own loop must ask."""
    package = sys.modules.get("decent_opt")
    return package is not None and package.DecentConfig.load().has_rounds


def weights_of(model):
    """Return all parameters as one float32 vector, however they are sharded. Collective."""
    return torch.cat([_whole(parameter).float().flatten().cpu() for parameter in model.parameters()])


def _whole(parameter):
    if hasattr(parameter, "ds_id"):
        with import_deepspeed().zero.GatheredParameters(parameter):
            return parameter.detach().clone()
    return (parameter.full_tensor() if hasattr(parameter, "full_tensor") else parameter).detach()


def import_deepspeed():
    """Import DeepSpeed, for the CPU unless there is a GPU."""
    os.environ["DS_ACCELERATOR"] = "cuda" if torch.cuda.is_available() else "cpu"
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would compile for minutes.
    # Every engine imports Muon, whose `torch.compile` decorator would import Inductor.
    with mock.patch.dict(os.environ, TORCHDYNAMO_DISABLE="1"), suppress(ImportError):
        import deepspeed.runtime.zero.muon.muon_optimizer
    gc.freeze()  # The frameworks call `gc.collect`, which would scan all imported modules each time.
    return deepspeed


def pretend_gpus():
    """Make Accelerate and the Trainer take the paths that they take on GPUs with bf16, but with gloo and the CPU."""
    os.environ.update(ACCELERATE_USE_CPU="false", ACCELERATE_TORCH_DEVICE="cpu")
    os.environ["ACCELERATE_BYPASS_DEVICE_MAP"] = "true"  # DDP then gets no device_ids.
    from accelerate import DistributedType, PartialState
    from transformers import training_args

    PartialState._prepare_backend = lambda *args, **kwargs: ("gloo", DistributedType.MULTI_GPU)
    training_args.is_torch_bf16_gpu_available = lambda: True
    gc.freeze()  # as in `import_deepspeed`
