"""Every rank's own part, inside the checkpoint folder of a framework that itself keeps what rank 0 has.

The framework's files hold the consensus model, for others to load; a resume takes each rank's part. With
`exact_checkpoints=False` the framework's files are all that it takes, and the parts hold little.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn

from decent_opt import checkpoint
from decent_opt.buckets.collectives import average_
from decent_opt.checkpoint.parts import save_together
from decent_opt.errors import ConfigError
from decent_opt.integrations._internal.hugging_face.round_metrics import RoundMetrics
from decent_opt.optim import Decentralized
from decent_opt.state.param_groups import ask_again

logger = logging.getLogger(__name__)


class OwnValues:
    """What of a model may differ between ranks, as a state: parameters that are or were trained, and buffers.

    A frozen base with adapters is the same on all ranks and in all checkpoints, so it stays out of the parts.
    """

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self._model, self._optimizer = model, optimizer

    def named_parameters(self, **_: Any) -> Iterator[tuple[str, Tensor]]:
        """Each parameter once."""
        optimized = {id(p) for group in self._optimizer.param_groups for p in group["params"]}
        for name, parameter in self._model.named_parameters():
            if parameter.requires_grad or id(parameter) in optimized:
                yield name, parameter

    def named_buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Each buffer once."""
        return self._model.named_buffers()

    def state_dict(self) -> dict[str, Tensor]:
        """Name -> the live tensor."""
        return {name: t.detach() for name, t in (*self.named_parameters(), *self.named_buffers())}

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """Copy values in.

        Raises:
            ConfigError: they are of another model.
        """
        own = self.state_dict()
        saved, here = ({name: tuple(t.shape) for name, t in tensors.items()} for tensors in (state, own))
        if saved != here:
            name = min(name for name in saved.keys() | here.keys() if saved.get(name) != here.get(name))
            raise ConfigError(
                f"model: {name} has shape {saved.get(name, 'none')} in the checkpoint and {here.get(name, 'none')} here"
            )
        for name, tensor in own.items():
            tensor.copy_(state[name])


@torch.no_grad()
def meet(optimizer: Decentralized) -> None:
    """All workers take their average, and go on from it; collective.

    So do Adam's second moments with a common model: then a checkpoint has them once.
    """
    optimizer.consensus_()
    rounds = optimizer.rounds
    moments = rounds.second_moments()
    if all(names == list(moments) for names in rounds.transport.gather(list(moments))):  # one may never have been used
        average_(rounds.transport, list(moments.values()), rounds.bucket_bytes)


class RankParts:
    """Saves and loads this rank's part: model, optimizer, gradient scaler, sums of the metrics.

    Args:
        model, optimizer: of this rank.
        metrics: goes on counting after a resume.
        scaler: a GradScaler, whose scale may differ between ranks, or None.
        name: of the folder inside the framework's.
    """

    def __init__(
        self, model: nn.Module, optimizer: Decentralized, metrics: RoundMetrics, scaler: Any, name: str = "decent_opt"
    ) -> None:
        self.optimizer, self.metrics, self.scaler, self.name = optimizer, metrics, scaler, name
        self.model = cast(nn.Module, OwnValues(model, optimizer))  # all of a module that `checkpoint` asks for

    def there(self, folder: str | os.PathLike[str]) -> bool:
        """Does the framework's folder hold parts?"""
        return Path(folder, self.name).is_dir()

    def clear(self, folder: str | os.PathLike[str]) -> None:
        """Remove the parts of an older save, which the framework is about to write over; all ranks, before any saves.

        Each machine may have a folder of its own. Where they share one, another rank may have been faster.
        """
        shutil.rmtree(Path(folder, self.name), ignore_errors=True)

    def save(self, folder: str | os.PathLike[str], exact: bool, in_files: bool) -> None:
        """Write this rank's part; collective.

        Args:
            exact: each worker's own state, else the average.
            in_files: the framework's own files have the model and the optimizer, and the part what is left.

        Raises:
            OSError: the disk is full; not before all have done what the others wait for.
        """
        # The record of a round in flight belongs to the sums: it is waited for before they are read.
        self.optimizer.rounds.flush_state()
        extra = {
            "metrics": self.metrics.state_dict(),
            "scaler": self.scaler and self.scaler.state_dict(),
            "in_files": in_files,
        }
        model, optimizer = (None, None) if in_files else (self.model, self.optimizer)
        if not save_together(Path(folder, self.name), model, optimizer, extra, exact):
            raise OSError(errno.ENOSPC, "there was no room for this worker's part")

    def load(self, folder: str | os.PathLike[str]) -> None:
        """Read this rank's part back; collective. On another number of ranks all start from the mean.

        Options that the new run gives count, as the frameworks' own flags do, and not those of the saved one.
        """
        path = Path(folder, self.name)
        extra = checkpoint.load(path)
        if not extra.get("in_files"):
            checkpoint.load(path, model=self.model, optimizer=self.optimizer)
        rounds = self.optimizer.rounds
        for name, (loaded, asked) in ask_again(self.optimizer.param_groups, rounds.config).items():
            logger.warning("%s: %r from here on, as this run asks for; the saved one had %r", name, asked, loaded)
        rounds.enter_hyperparameters()
        self.metrics.load_state_dict(extra["metrics"])
        if (host := rounds.copies) is not None:  # its ranks may have been workers, each with a scale of its own
            extra["scaler"] = host.gather(extra["scaler"])[0]
        if self.scaler is not None and extra["scaler"]:
            self.scaler.load_state_dict(extra["scaler"])
