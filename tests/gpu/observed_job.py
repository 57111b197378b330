"""Run a copied recipe, `observed_job.py SCRIPT FLAGS`, and record what each rank holds and sends.

Each host writes to its own folder, as without a shared file system.
"""

from __future__ import annotations

import gc
import os
import runpy
import sys
from collections import defaultdict
from functools import wraps
from pathlib import Path

import torch
import trl.trainer.utils  # noqa: F401
from emulated_gpu.activation import is_active
from torch.distributed.tensor import DTensor
from transformers import Trainer, modeling_utils

from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.hugging_face import fsdp_loading
from tests.recipes.small_jobs import LAYERS, MLP_SHAPE

record = {"copies": defaultdict(list), "moments": {}, "gatherers": set()}


def whole_copies() -> float:
    """Count this process's unsharded copies of the model on any device, except mapped files, which a host shares."""
    maps = [line.split()[0] for line in Path("/proc/self/maps").read_text().splitlines() if ".safetensors" in line]
    files = [range(*(int(end, 16) for end in span.split("-"))) for span in maps]
    tensors = [item for item in gc.get_objects() if type(item) in (torch.Tensor, torch.nn.Parameter)]
    whole = [item for item in tensors if item.shape == MLP_SHAPE and item.untyped_storage().size()]
    addresses = {item.data_ptr() for item in whole if not item.is_meta}
    return sum(not any(address in file for file in files) for address in addresses) / (2 * LAYERS)


def before(owner, name, observe):
    original = getattr(owner, name)

    @wraps(original)
    def observed(*args, **kwargs):
        observe(*args)
        return original(*args, **kwargs)

    setattr(owner, name, observed)


def count(moment):
    return lambda *_: record["copies"][moment].append(whole_copies())


def describe(trainer, *_):
    record["device"] = trainer.args.device.type
    record["options"] = (trainer.decent.rounds.config if trainer.decent.apart else trainer.decent.options).model_dump()
    modules = list(trainer.model.modules())
    is_wrapped = any(hasattr(module, "_checkpoint_wrapped_module") for module in modules)
    record["recomputes"] = is_wrapped or trainer.model.is_gradient_checkpointing
    if getattr(trainer, "ref_model", None) is not None:
        record["caches_reference"] = attachment_of(trainer.ref_model) is not None
    moments = [state["exp_avg"] for state in trainer.optimizer.state.values() if "exp_avg" in state]
    record["moment_dtypes"] = {str(moment.dtype) for moment in moments}
    shards = [moment.to_local() if hasattr(moment, "to_local") else moment for moment in moments]
    record["moments"][trainer.state.global_step] = sorted(shard.abs().sum().item() for shard in shards)


if __name__ == "__main__":
    # Triton's interpreter would take most of the time, so on the emulated GPU, TRL computes its loss with torch.
    for name, module in list(sys.modules.items()):
        if is_active() and name.startswith("trl.") and "_use_triton" in vars(module):
            module._use_triton = lambda device: False
    before(modeling_utils, "_load_state_dict_into_zero3_model", count("sharding"))
    before(fsdp_loading, "_load", count("sharding"))
    before(DTensor, "full_tensor", lambda *_: record["gatherers"].add(sys._getframe(2).f_globals["__name__"]))
    before(Trainer, "__init__", count("loaded"))
    before(Trainer, "_save", count("saving"))
    before(Trainer, "training_step", describe)
    sys.argv = [*sys.argv[1:], f"--output_dir=host{os.environ['GROUP_RANK']}"]
    runpy.run_path(sys.argv[0], run_name="__main__")
    folder = Path(os.environ["RESULTS"], "job")
    folder.mkdir(exist_ok=True)
    torch.save(record | {"copies": dict(record["copies"])}, folder / f"{os.environ['RANK']}.pt")
