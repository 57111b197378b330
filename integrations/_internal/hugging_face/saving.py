"""Saving on all ranks or on none: where one has a full disk, the others give the checkpoint up with it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import nn

from decent_opt.checkpoint.disk_full import is_full, say_not_saved
from decent_opt.checkpoint.mixture import own_is_wanted
from decent_opt.integrations._internal.hugging_face.workers import on_any_rank
from decent_opt.optim import Decentralized
from decent_opt.worker.worker import Worker

if TYPE_CHECKING:
    from accelerate import Accelerator


class NoRoom(Exception):
    """Raised on every rank where one of them has found its disk full."""


class Saving:
    """One worker's side of a framework's saving.

    Args:
        rounds: have the transports to the others.
        wait: until all are here, for as long as the framework allows: one may write for long.

    Attributes:
        folder: of the checkpoint that is being written; None: there is none.
    """

    def __init__(self, rounds: Callable[[], Worker], wait: Callable[[], None]) -> None:
        self._rounds, self._wait = rounds, wait
        self.folder: Path | None = None

    @contextmanager
    def checkpoint(self, folder: Path, discard: Callable[[Path], object]) -> Iterator[None]:
        """Around all of it. Without room what there is of it is discarded, and training goes on."""
        self.folder, full = folder, False
        try:
            with self.step():
                yield
        except NoRoom:
            full = True
        finally:
            folder, self.folder = self.folder, None
        if full:
            discard(folder)
            if all(transport.rank == 0 for transport in self._rounds().transports):
                say_not_saved(folder)

    @contextmanager
    def step(self) -> Iterator[None]:
        """Around what all ranks do and some write; errors outside of a checkpoint are the user's."""
        if self.folder is None:
            yield
            return
        full = False
        try:
            yield
        except NoRoom:
            raise
        except Exception as error:
            if not is_full(error, self.folder):
                raise
            full = True
        self._wait()
        if on_any_rank(self._rounds(), full):
            raise NoRoom


def give_up_together(accelerator: Accelerator, saving: Saving, discard: Callable[[Path], object]) -> Callable[..., Any]:
    """Its `save_state`, after which training goes on if there was no room."""
    save = accelerator.save_state

    @wraps(save)
    def save_state(*args: Any, **kwargs: Any) -> Any:
        given = args[0] if args else kwargs.get("output_dir")  # or one that Accelerate names, and tells a hook
        with own_is_wanted(), saving.checkpoint(Path(given or accelerator.project_dir or "."), discard):
            return save(*args, **kwargs)

    return save_state


@contextmanager
def shown_as(optimizer: Decentralized, state: dict[str, Any]) -> Iterator[None]:
    """Inside the block a framework that saves the optimizer's state gets this one."""
    optimizer.state_dict = lambda: state  # type: ignore[method-assign]
    try:
        yield
    finally:
        del optimizer.state_dict


@contextmanager
def written_where_asked(model: nn.Module) -> Iterator[None]:
    """Inside the block `save_pretrained(is_main_process=True)` writes on any rank; transformers 5.27 does on rank 0."""
    if not hasattr(model, "should_save_on_this_rank"):
        yield
        return
    model.__dict__["should_save_on_this_rank"] = lambda is_main_process: is_main_process
    try:
        yield
    finally:
        del model.__dict__["should_save_on_this_rank"]


def without_tensors(optimizer: Decentralized) -> dict[str, Any]:
    """Its state for a file beside which the workers' parts lie: counters and learning rates."""
    return {**optimizer.state_dict(), "state": {}}
