"""Save and load Accelerate's FSDP2 checkpoint files without sending them between hosts.

Accelerate writes a full state dict on global rank 0, and broadcasts it from there to resume. Here every folder gets a
complete copy, and every rank reads its own slices. A sharded state dict is complete in every folder if each host has a
replica, and is otherwise spread over the folders (`fsdp_reader.py`). The files keep Accelerate's format.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from accelerate import Accelerator
from accelerate.utils import fsdp_utils, is_peft_model
from accelerate.utils.constants import FSDP_MODEL_NAME, OPTIMIZER_NAME
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_optimizer_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.fsdp import StateDictType
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from decent_opt._patching import replaced
from decent_opt._private_api import FSDP_EXPORT, FSDP_FILES
from decent_opt.checkpoint.disks import begin_shards
from decent_opt.checkpoint.unpickling import METADATA
from decent_opt.communication import control
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.deepspeed.replicas import ranks_sharing
from decent_opt.integrations._internal.distributed import all_gather_object
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.hugging_face.allreduce import unwrap_optimizer
from decent_opt.integrations._internal.hugging_face.fsdp_loading import shard_like
from decent_opt.integrations._internal.hugging_face.fsdp_reader import CrossHostReader
from decent_opt.integrations._internal.hugging_face.layout import REPLICATE, SHARD, keeps_sharding
from decent_opt.monitoring.job_times import note_full_state_dict


@contextmanager
def files_on_every_host(module: ModuleType) -> Iterator[None]:
    """Make `module` call the functions below in place of Accelerate's inside the context. All are collective."""
    with replaced(
        module,
        save_fsdp_model=_save_model,
        save_fsdp_optimizer=_save_optimizer,
        load_fsdp_model=_load_model,
        load_fsdp_optimizer=_load_optimizer,
    ):
        yield


def write_empty_optimizer(folder: str) -> None:
    """Write an optimizer file without state. The Trainer restores its scheduler only if it finds this file."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    torch.save({}, _file(folder, OPTIMIZER_NAME, 0))


def gathered(state: Any, keep: bool) -> Any:
    """Gather a sharded state dict into CPU memory. This is a collective call within a shard group.

    Ranks on which `keep` is False take part, but return None.
    """

    def gather(tensor: Tensor) -> Tensor | None:
        if isinstance(tensor, DTensor):
            on_device: Any = tensor.to(tensor.device_mesh.device_type)  # It may be offloaded.
            tensor = on_device.full_tensor()
        return tensor.cpu() if keep else None

    FSDP_FILES.check()
    whole = torch.utils._pytree.tree_map_only(Tensor, gather, state)
    return whole if keep else None


def gathered_from_cache(model: nn.Module, keep: bool) -> dict[str, Tensor] | None:
    """Gather a model's state dict through its weight cache, or return None if that saves nothing. Collective.

    The result is empty on ranks on which `keep` is False.
    """
    attachment = attachment_of(model)
    if attachment is None or not (attachment.is_active and attachment.sharded.active and FSDP_EXPORT.is_available()):
        return None
    from decent_opt.integrations._internal.fsdp.export import casts_all_weights, export_state

    if casts_all_weights(model):
        return None
    state = get_model_state_dict(model)
    whole = {name: gathered(value, keep) for name, value in export_state(model, state, kept=state)}
    return whole if keep else {}


def _save_model(
    plugin: Any, accelerator: Accelerator, model: nn.Module, folder: str, index: int = 0, adapter_only: bool = False
) -> None:
    free_gathered(model)
    if _is_full(plugin):
        note_full_state_dict()
        state = get_model_state_dict(model, options=_model_options(model, adapter_only))
        _save_full(state, _file(folder, FSDP_MODEL_NAME, index))
    else:
        save = partial(fsdp_utils.save_fsdp_model, plugin, accelerator, model, folder, index, adapter_only)
        _save_shards(save, accelerator, Path(folder, f"{FSDP_MODEL_NAME}_{index}"))


def _save_optimizer(
    plugin: Any, accelerator: Accelerator, optimizer: Optimizer, model: nn.Module, folder: str, index: int = 0
) -> None:
    if _is_full(plugin):
        _save_full(get_optimizer_state_dict(model, unwrap_optimizer(optimizer)), _file(folder, OPTIMIZER_NAME, index))
    else:
        save = partial(fsdp_utils.save_fsdp_optimizer, plugin, accelerator, optimizer, model, folder, index)
        _save_shards(save, accelerator, Path(folder, f"{OPTIMIZER_NAME}_{index}"))


def _load_model(
    plugin: Any, accelerator: Accelerator, model: nn.Module, folder: str, index: int = 0, adapter_only: bool = False
) -> Any:
    free_gathered(model)
    full = _read(accelerator, _file(folder, FSDP_MODEL_NAME, index))
    if full is None or not _is_full(plugin):
        with replaced(dcp, FileSystemReader=CrossHostReader):
            return fsdp_utils.load_fsdp_model(plugin, accelerator, model, folder, index, adapter_only)
    options = _model_options(model, adapter_only)
    return set_model_state_dict(model, _sharded(full, get_model_state_dict(model, options=options)), options=options)


def _load_optimizer(
    plugin: Any,
    accelerator: Accelerator,
    optimizer: Optimizer,
    model: nn.Module,
    folder: str,
    index: int = 0,
    adapter_only: bool = False,
) -> None:
    full = _read(accelerator, _file(folder, OPTIMIZER_NAME, index))
    if full == {}:  # See `write_empty_optimizer`.
        return
    if full is None or not _is_full(plugin):
        with replaced(dcp, FileSystemReader=CrossHostReader):
            fsdp_utils.load_fsdp_optimizer(plugin, accelerator, optimizer, model, folder, index, adapter_only)
        return
    base = unwrap_optimizer(optimizer)
    set_optimizer_state_dict(model, base, _sharded(full, get_optimizer_state_dict(model, base)))


def _save_full(state: Any, file: Path) -> None:
    writes = dist.get_rank() == min(ranks_sharing(file.parent))
    whole = gathered(state, writes)
    if writes:
        torch.save(whole, file)


def _save_shards(save: Callable[[], None], accelerator: Accelerator, folder: Path) -> None:
    """Save with torch.distributed.checkpoint on the first replica that sees each folder, or else on all ranks."""
    sharing = set(ranks_sharing(folder))
    begin_shards(folder, [METADATA, "*.distcp"], sharing, control())
    if keeps_sharding(accelerator):
        save()
        return
    mesh = accelerator.torch_device_mesh
    group = mesh.get_group(SHARD)
    groups_see_one_folder = all(all_gather_object(sharing >= set(dist.get_process_group_ranks(group))))
    if len(sharing) == dist.get_world_size() or not groups_see_one_folder:
        save()
    elif dist.get_rank() == min(sharing & set(dist.get_process_group_ranks(mesh.get_group(REPLICATE)))):
        with replaced(dcp, save=partial(dcp.save, process_group=group)):
            save()


def _read(accelerator: Accelerator, file: Path) -> Any:
    """Map a file into memory, which the ranks of a host then share. Return None if any rank lacks the file."""
    accelerator.wait_for_everyone()  # It may have been saved a moment ago.
    if not all(all_gather_object(file.is_file())):
        return None
    return torch.load(file, map_location="cpu", mmap=True, weights_only=True)


def _sharded(full: Any, template: Any) -> Any:
    """Return this rank's part of a full state dict, sharded like the entries of `template`."""
    if isinstance(full, dict) and isinstance(template, dict):
        return {name: _sharded(value, template.get(name)) for name, value in full.items()}
    if isinstance(template, DTensor):
        # The template's tensors are the model's or optimizer's own, so this needs no second copy of them.
        return template.detach().copy_(shard_like(full, template))
    return full.clone() if isinstance(full, Tensor) else full  # The file may be overwritten later.


def _model_options(model: nn.Module, adapter_only: bool) -> StateDictOptions:
    only_trained = adapter_only and is_peft_model(model)
    return StateDictOptions(ignore_frozen_params=only_trained, strict=not only_trained)


def _is_full(plugin: Any) -> bool:
    return bool(plugin.state_dict_type == StateDictType.FULL_STATE_DICT)


def _file(folder: str, name: str, index: int) -> Path:
    return Path(folder, f"{name}_{index}.bin" if index else f"{name}.bin")
