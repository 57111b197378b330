"""Export the workers' average as a safetensors file, tensor by tensor, without a GPU, script or framework."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

import torch
from torch import Tensor

from decent_opt.checkpoint.files import Part, check_complete, saved_ranks
from decent_opt.checkpoint.layout import RankLayout
from decent_opt.checkpoint.replica import Replica
from decent_opt.checkpoint.summary import parts_of
from decent_opt.errors import ConfigError
from decent_opt.replica.bucket import bytes_of

# Files that a framework needs to resume training, but not to use the model.
_OF_TRAINING = (
    "optimizer", "scheduler", "scaler", "rng_state", "random_states", "sampler", "trainer_state", "training_args",
    "custom_checkpoint", "dl_state_dict",
)  # fmt: skip
_DTYPES = {
    torch.float64: "F64", torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16", torch.int64: "I64",
    torch.int32: "I32", torch.int16: "I16", torch.int8: "I8", torch.uint8: "U8", torch.bool: "BOOL",
}  # fmt: skip


def export(folder: str | os.PathLike[str], out: str | os.PathLike[str]) -> Path:
    """Write the average of the workers' models in a checkpoint to a safetensors file.

    If the Trainer or Accelerate has already written the model, its files are copied without being verified.

    Args:
        folder: A checkpoint written by `checkpoint.save`, the Trainer or Accelerate.
        out: The output folder, which is created if needed. Its file names are those that Hugging Face's tools expect.

    Returns:
        The weights file, or the first one if there are several.

    Raises:
        ConfigError: If the checkpoint is missing, incomplete or damaged, or has no model, or if `out` already has a
            model or cannot be written.
        Disagreement: If the parts are from different steps or runs.
    """
    source, target = Path(folder), Path(out)
    try:
        return _export(source, target)
    except OSError as error:
        raise ConfigError(f"cannot export {os.fspath(folder)!r} to {os.fspath(out)!r}: {error}") from error


def _export(source: Path, target: Path) -> Path:
    if _weights_in(target):
        raise ConfigError(f"out must be a folder without a model, got {os.fspath(target)!r}, which has one")
    if not _weights_in(source):
        return _average(parts_of(source), target)
    # A framework's checkpoint already holds the average, in the framework's own format.
    target.mkdir(parents=True, exist_ok=True)
    files = [file for file in source.iterdir() if file.is_file() and not file.name.startswith((".", *_OF_TRAINING))]
    try:
        for file in files:
            shutil.copy2(file, target / file.name)
    except OSError:
        for weights in _weights_in(target):  # an incomplete model must not look like an exported one
            weights.unlink()
        raise
    return _weights_in(target)[0]


def _weights_in(folder: Path) -> list[Path]:
    """Return the weights files of a model, followed by those of a PEFT adapter."""
    return [*sorted(folder.glob("model*.safetensors")), *sorted(folder.glob("adapter_model*.safetensors"))]


def _average(folder: Path, target: Path) -> Path:
    check_complete(folder)
    ranks, whole = saved_ranks(folder), RankLayout(0, 1, [0], {})
    about = Part(folder, 0, ranks).about
    count = len(about.replicas(ranks)) if about.exact and not about.identical else 1
    saved = [Replica(folder, ranks, members, members[0], whole) for members in about.replicas(ranks)[:count]]
    first = saved[0]
    sizes = {name.removeprefix("/model/"): size for name, size in first.sizes().items() if name.startswith("/model/")}
    if not sizes:
        raise ConfigError(f"folder must be a checkpoint with a model, got {os.fspath(folder)!r}, which has none")

    def mean(name: str) -> Tensor:
        one = first.read([f"/model/{name}"])[f"/model/{name}"]
        if count == 1 or not one.is_floating_point():
            return one
        total = one.to(torch.promote_types(one.dtype, torch.float32)) * about.weight
        for replica in saved[1:]:
            total.add_(replica.read([f"/model/{name}"])[f"/model/{name}"], alpha=replica.home.about.weight)
        return total.div_(count).to(one.dtype)

    target.mkdir(parents=True, exist_ok=True)
    return write(target / "model.safetensors", sizes, mean)


def write(file: Path, sizes: Mapping[str, Tensor], read: Callable[[str], Tensor]) -> Path:
    """Write a safetensors file one tensor at a time. The safetensors library needs all tensors in memory at once.

    Args:
        sizes: A tensor with the shape and dtype of each entry.
        read: Returns the tensor with a given name.
    """
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, size in sizes.items():
        if size.dtype not in _DTYPES:
            raise ConfigError(
                f"model must have dtypes that safetensors supports ({', '.join(map(str, _DTYPES))}), got {size.dtype}"
            )
        start, end = end, end + size.nbytes
        header[name] = {"dtype": _DTYPES[size.dtype], "shape": list(size.shape), "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    unfinished = file.with_suffix(".tmp")
    try:
        with unfinished.open("wb") as stream:
            stream.write(len(text).to_bytes(8, "little") + text)
            for name in sizes:
                stream.write(bytes_of(read(name)).numpy().data)
        return unfinished.replace(file)
    finally:
        unfinished.unlink(missing_ok=True)
