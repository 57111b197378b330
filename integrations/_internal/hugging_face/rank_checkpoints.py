"""Store per-rank state inside the checkpoint folder of a framework that saves only rank 0's state.

The framework's files hold the averaged model, which other tools can load. Resuming reads each rank's own part. With
`exact_checkpoints=False`, the model and optimizer are restored from the framework's files, and the parts hold only the
small remaining state.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn

from decent_opt import checkpoint
from decent_opt.checkpoint.loading import load_average
from decent_opt.checkpoint.parts import save_together
from decent_opt.communication import control
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics
from decent_opt.optim import Decentralized


class OwnValues:
    """A view of the tensors of a model that may differ between ranks.

    These are the buffers and the parameters that are or were trained. A frozen base model under adapters is the same on
    all ranks and in all checkpoints, so it is left out of the per-rank parts.
    """

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self._model = model
        self._optimizer = optimizer

    def named_parameters(self, **_: Any) -> Iterator[tuple[str, Tensor]]:
        """Yield each parameter that requires gradients or belongs to the optimizer, without duplicates."""
        optimized = {id(p) for group in self._optimizer.param_groups for p in group["params"]}
        for name, parameter in self._model.named_parameters():
            if parameter.requires_grad or id(parameter) in optimized:
                yield name, parameter

    def named_buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Return an iterator over the model's buffers, without duplicates."""
        return self._model.named_buffers()

    def state_dict(self) -> dict[str, Tensor]:
        """Return the tensors by name. They share storage with the model."""
        return {name: t.detach() for name, t in (*self.named_parameters(), *self.named_buffers())}

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """Copy the tensors in `state` into the model.

        Raises:
            ConfigError: If their names or shapes do not match the model.
        """
        own = self.state_dict()
        saved = {name: tuple(t.shape) for name, t in state.items()}
        here = {name: tuple(t.shape) for name, t in own.items()}
        if saved != here:
            name = min(name for name in saved.keys() | here.keys() if saved.get(name) != here.get(name))
            raise ConfigError(
                f"The shape of {name} must match the checkpoint, got {here.get(name, 'none')} in the model and "
                f"{saved.get(name, 'none')} in the checkpoint."
            )
        for name, tensor in own.items():
            tensor.copy_(state[name])


def average_replicas(optimizer: Any) -> None:
    """Permanently replace the replicas of a `Decentralized` or a DeepSpeed engine with their average. Collective."""
    with getattr(optimizer, "decent", optimizer).rounds.compressed_averages():
        optimizer.consensus_()


def parts_name(number: int) -> str:
    """Return the subfolder with the parts of the optimizer that was prepared as this number, counted from 0."""
    return f"decent_opt_{number}" if number else "decent_opt"


def load_average_of_parts(folder: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> int | None:
    """Load the workers' average from their parts into a run that averages gradients. Collective.

    Returns:
        The workers' step, or None if the framework's own files hold the average.
    """
    if not any(control().gather(folder.is_dir())) or checkpoint.load(folder).get("in_files"):
        return None
    return load_average(folder, cast(nn.Module, OwnValues(model, optimizer)), optimizer)


class RankParts:
    """Save and load this rank's part of a checkpoint: model, optimizer, gradient scaler and metric counters.

    Args:
        model: This rank's model.
        optimizer: This rank's optimizer.
        metrics: The counters, which continue from their saved values after a resume.
        scaler: A `GradScaler`, whose scale may differ between ranks, or None.
        name: The name of the subfolder inside the framework's checkpoint folder.
    """

    def __init__(
        self, model: nn.Module, optimizer: Decentralized, metrics: RoundMetrics, scaler: Any, name: str = "decent_opt"
    ) -> None:
        self.optimizer = optimizer
        self.metrics = metrics
        self.scaler = scaler
        self.name = name
        # `OwnValues` implements every method of a module that `checkpoint` uses.
        self.model = cast(nn.Module, OwnValues(model, optimizer))

    def there(self, folder: str | os.PathLike[str]) -> bool:
        """Return whether the framework's checkpoint folder contains per-rank parts."""
        return Path(folder, self.name).is_dir()

    def clear(self, folder: str | os.PathLike[str]) -> None:
        """Remove the parts of an older checkpoint that the framework is about to overwrite.

        All ranks must call this before any of them saves, because each machine may have its own folder. On a shared
        file system, another rank may have removed the parts already.
        """
        shutil.rmtree(Path(folder, self.name), ignore_errors=True)

    def save(self, folder: str | os.PathLike[str], exact: bool, in_files: bool) -> None:
        """Write this rank's part. This is a collective call.

        Args:
            exact: If True, save each worker's own state. Otherwise, save the average.
            in_files: If True, the framework's files hold the model and optimizer, and the part holds only the rest.

        Raises:
            DiskFullError: On every rank, if any disk is full.
        """
        # Wait for a round in flight before reading the counters, so that they include it.
        self.optimizer.rounds.flush_state()
        extra = {
            "metrics": self.metrics.state_dict(),
            "scaler": self.scaler and self.scaler.state_dict(),
            "in_files": in_files,
        }
        model = None if in_files else self.model
        optimizer = None if in_files else self.optimizer
        save_together(Path(folder, self.name), model, optimizer, extra, exact)

    def load(self, folder: str | os.PathLike[str]) -> None:
        """Load this rank's part. This is a collective call.

        If the world size has changed, all ranks start from the average. Options set for the new run override the saved
        ones, as the frameworks' own flags do.
        """
        path = Path(folder, self.name)
        extra = checkpoint.load(path)
        if not extra.get("in_files"):
            checkpoint.load(path, model=self.model, optimizer=self.optimizer)
        rounds = self.optimizer.local_worker
        self.metrics.load_state_dict(extra["metrics"])
        if (host := rounds.copies) is not None:  # Its ranks average scaled gradients.
            # The ranks of this host may have been separate workers in the saved run, each with its own scale.
            extra["scaler"] = host.gather(extra["scaler"])[0]
        if self.scaler is not None and extra["scaler"]:
            self.scaler.load_state_dict(extra["scaler"])
