"""Store each rank's state of m/n blocks in the checkpoint folder of a framework, which ignores these files."""

from __future__ import annotations

import logging
import os
import pickle
from pathlib import Path

import torch

from decent_opt.checkpoint.disks import fetch_matching
from decent_opt.communication import control, place
from decent_opt.errors import ConfigError
from decent_opt.exchange.state import ExchangeState
from decent_opt.integrations._internal.distributed import raise_on_all_ranks

logger = logging.getLogger(__name__)


def save_blocks(exchange: ExchangeState, folder: str | os.PathLike[str], model: int = 0) -> None:
    """Write this rank's file for the model with this number, without communication. Other methods have none."""
    file = _file(folder, model)
    file.unlink(missing_ok=True)  # of a checkpoint that is being overwritten
    if exchange.blocks is None:
        return
    state = exchange.blocks.state_dict()
    if not exchange.blocks.config.exact_checkpoints:
        state["memory"] = {}
    file.parent.mkdir(parents=True, exist_ok=True)
    torch.save(state, file.with_suffix(".tmp"))
    os.replace(file.with_suffix(".tmp"), file)


def load_blocks(exchange: ExchangeState, folder: str | os.PathLike[str], model: int = 0) -> None:
    """Load this rank's file. If any rank has none, the estimator restarts on all. Collective.

    Raises:
        ConfigError, Disagreement: On every rank, if a file is damaged.
    """
    file = _file(folder, model)
    if exchange.blocks is None:
        if place()[0] == 0 and file.exists():
            logger.warning('%s is ignored, because this run does not use algorithm="blocks".', file.parent)
        return
    fetch_matching(file.parent, [file.name], control())
    with raise_on_all_ranks():
        try:
            exchange.blocks.load_state_dict(torch.load(file, map_location="cpu", weights_only=True))
        except FileNotFoundError:
            exchange.blocks.load_state_dict(None)
        except (EOFError, LookupError, OSError, RuntimeError, pickle.UnpicklingError) as error:
            raise ConfigError(
                f"{os.fspath(file)!r} must hold the state of m/n blocks, got a damaged file. Delete it to resume "
                "without the saved error feedback."
            ) from error


def _file(folder: str | os.PathLike[str], model: int) -> Path:
    return Path(folder, "decent_blocks", f"model-{model}-rank-{place()[0]}.pt")
