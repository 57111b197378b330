"""The whole model that each host keeps with `recovery`, and the inexact resume from it.

    recovery/model/       a folder for `from_pretrained`, in the dtype of the forward pass; with PEFT, the adapters
    recovery/schedule.pt  the scheduler and the learning rates

The weights come from the host's replica or cache, one piece at a time. A resume cannot restore the low bits of the
float32 master weights. With zeros there, each master would be in the middle of its rounding interval, and small updates
would take many steps to change a bf16 weight again. So it draws them at random (dithering).
"""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from accelerate.utils import is_peft_model
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decent_opt.collectives.scratch import batched
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.distributed import raise_on_all_ranks
from decent_opt.integrations._internal.fsdp.full_model import free_gathered
from decent_opt.integrations._internal.hugging_face.fsdp_loading import shard_like
from decent_opt.monitoring.announcements import say
from decent_opt.replica.buffer_rules import persistent_buffers

COPY = "recovery"
_PIECE_BYTES = 2**30  # of a file, and so of the writer's memory
_GATHER_ELEMENTS = 2**25  # Small ZeRO-3 parameters share a round trip.
_DITHER_ELEMENTS = 2**22


@torch.no_grad()
def save_copy(trainer: Any, folder: Path, writes: bool) -> None:
    """Write the copy into a checkpoint's folder, on the ranks on which `writes` is set. Collective."""
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    weights = _whole_weights(model, trainer.is_fsdp_enabled)
    try:
        if writes:
            _write_model(model, weights, folder / COPY / "model")
            rates = [float(group["lr"]) for group in trainer.optimizer.param_groups]
            torch.save({"scheduler": trainer.lr_scheduler.state_dict(), "rates": rates}, folder / COPY / "schedule.pt")
    finally:
        deque(weights, maxlen=0)  # All ranks take part in every all-gather, even after a write has failed.


@torch.no_grad()
def load_weights(trainer: Any, folder: Path, seed: int | None, only_frozen: bool = False) -> None:
    """Load the copy into a prepared model and its master weights. Collective.

    Args:
        seed: That of the dithering, or None to leave it out. All ranks pass the same, so that replicas stay equal.
        only_frozen: Whether to load only the frozen weights of adapters.
    """
    engine = trainer.deepspeed if trainer.is_deepspeed_enabled and not only_frozen else None
    generator = None if seed is None else torch.Generator().manual_seed(seed)
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    targets = _saved_tensors(model)
    frozen = frozen_adapters(model)
    with raise_on_all_ranks():
        files: list[Any] = [safe_open(path, "pt") for path in (folder / COPY / "model").glob("weights-*.safetensors")]
        sources = {name: file for file in files for name in file.keys()}  # noqa: SIM118
        absent = frozen.keys() - sources.keys()  # Version 0.5.0 did not save them.
        targets = {name: target for name, target in targets.items() if name not in absent}
        saved = {(name, tuple(file.get_slice(name).get_shape())) for name, file in sources.items()}
        own = {(name, tuple(getattr(target, "ds_shape", target.shape))) for name, target in targets.items()}
        for name, shape in sorted(saved ^ own):
            raise ConfigError(f"The model must match {str(folder)!r}, but only one has {name} with the shape {shape}.")
    if absent and trainer.args.process_index == 0:
        say(f"{folder / COPY} lacks the frozen {min(absent)}, so your script must create the same values as before.")
    for name, target in targets.items():
        if only_frozen and name not in frozen:
            continue
        weight = sources[name].get_tensor(name)
        with _gathered([target], modifier_rank=0):
            local = _local(target)
            values = _local(shard_like(weight, target) if isinstance(target, DTensor) else weight).to(local.device)
            if not target.requires_grad:  # The script has loaded a frozen weight with all its bits.
                values = torch.where(local.to(weight.dtype) == values, local, values.to(local.dtype))
            local.copy_(values)
        if engine is None and generator is not None and target.requires_grad:
            dither_(local, weight.dtype, generator)
    if engine is not None and hasattr(engine.optimizer, "refresh_fp32_params"):
        engine.optimizer.refresh_fp32_params()
        stepped = [master for group in engine.basic_optimizer.param_groups for master in group["params"]]
        for master in getattr(engine.optimizer, "fp32_partitioned_groups_flat", stepped):  # ZeRO-3 steps them in turn.
            if generator is not None:
                dither_(master, engine.get_data_types()[0], generator)


def load_schedule(trainer: Any, folder: Path) -> None:
    """Restore the scheduler and the learning rates. The rest of the optimizer stays new, including its step count."""
    saved = torch.load(folder / COPY / "schedule.pt", weights_only=True)
    trainer.lr_scheduler.load_state_dict(saved["scheduler"])
    for group, rate in zip(trainer.optimizer.param_groups, saved["rates"], strict=True):
        group["lr"] = group["lr"].fill_(rate) if isinstance(group["lr"], Tensor) else rate


def dither_(master: Tensor, dtype: torch.dtype, generator: torch.Generator) -> None:
    """Move each float32 value that was rounded to `dtype` to a random one with the same rounding, except zeros."""
    if master.dtype != torch.float32 or dtype.itemsize >= master.itemsize:
        return
    half = int(torch.finfo(dtype).eps / torch.finfo(master.dtype).eps) // 2  # of the interval, in float32's steps
    for values in master.detach().view(-1).split(_DITHER_ELEMENTS):
        offsets = torch.randint(1 - half, half, values.shape, generator=generator, dtype=torch.int32, device="cpu")
        was_rounded = (values != 0) & values.isfinite() & (values.to(dtype) == values)
        values.view(torch.int32).add_(offsets.to(values.device) * was_rounded)


def frozen_adapters(model: nn.Module) -> dict[str, Tensor]:
    """Return the frozen weights of PEFT's adapters, which may be random, unlike those of the base model."""
    adapters = set(getattr(model, "peft_config", ()))
    frozen = {name: parameter for name, parameter in model.named_parameters() if not parameter.requires_grad}
    return {unwrapped_name(name): parameter for name, parameter in frozen.items() if adapters & set(name.split("."))}


def unwrapped_name(name: str) -> str:
    """Return a tensor's name without the wrappers of `torch.compile` and activation checkpointing."""
    return name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "")


def _saved_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of the copy. A tied weight appears once, and PEFT's frozen base model not at all."""
    free_gathered(model)
    has_adapters = is_peft_model(model)
    parameters = {name: p for name, p in model.named_parameters() if p.requires_grad or not has_adapters}
    tensors = {unwrapped_name(name): tensor for name, tensor in (parameters | persistent_buffers(model)).items()}
    return tensors | frozen_adapters(model)


def _local(tensor: Tensor) -> Tensor:
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def _whole_weights(model: nn.Module, uses_fsdp: bool) -> Iterator[tuple[str, Tensor]]:
    """Yield each weight, which is valid until the next one. Collective."""
    tensors = _saved_tensors(model)
    if uses_fsdp:
        from decent_opt.integrations._internal.fsdp.export import export_weights

        yield from (
            (unwrapped_name(name), weight) for name, weight in export_weights(model) if unwrapped_name(name) in tensors
        )
        return
    for batch in batched(tensors.items(), lambda item: getattr(item[1], "ds_numel", 0), _GATHER_ELEMENTS):
        # Leaving the context would release the parameters that ZeRO-3 keeps gathered.
        with _gathered([tensor for _, tensor in batch if not tensor.numel()]):
            yield from batch


def _gathered(tensors: list[Tensor], modifier_rank: int | None = None) -> AbstractContextManager[Any]:
    if not any(hasattr(tensor, "ds_id") for tensor in tensors):
        return nullcontext()
    from deepspeed import zero

    return zero.GatheredParameters(tensors, modifier_rank=modifier_rank)


def _write_model(model: Any, weights: Iterator[tuple[str, Tensor]], folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    files: dict[str, str] = {}
    adapters: dict[str, Tensor] = {}
    sizes = Counter[torch.dtype]()
    on_host = ((name, weight.detach().to("cpu", copy=True).contiguous()) for name, weight in weights)
    for index, piece in enumerate(batched(on_host, lambda item: item[1].nbytes, _PIECE_BYTES)):
        file = f"weights-{index:05}.safetensors"
        save_file(dict(piece), folder / file, {"format": "pt"})
        for name, weight in piece:
            files[name] = file
            sizes[weight.dtype] += weight.numel()
        if is_peft_model(model):
            adapters |= dict(piece)
    if adapters:  # PEFT's own file has other names, and needs all names of a tied weight.
        by_id = {id(tensor): adapters[name] for name, tensor in _saved_tensors(model).items()}
        named = model.named_parameters(remove_duplicate=False)
        adapters |= {unwrapped_name(name): by_id[id(parameter)] for name, parameter in named if id(parameter) in by_id}
        options = {"selected_adapters": model.active_adapters, "save_embedding_layers": False}
        model.save_pretrained(folder, state_dict=adapters, **options)
        return
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}), "utf-8")
    if hasattr(getattr(model, "config", None), "save_pretrained"):
        config = deepcopy(model.config)
        config.dtype = max(sizes, key=sizes.__getitem__)
        config.save_pretrained(folder)
