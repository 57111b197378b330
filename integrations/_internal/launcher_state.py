"""What the launcher's patches know about the script of this process. `revert_patches` resets it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer


class LauncherState:
    """Apart from `stepped` and `open_steps`, it keeps none of the script's objects alive."""

    def __init__(self) -> None:
        # decisions
        self.job: Any = None  # `launcher.decision.Job`
        self.differing_versions: dict[str, str] = {}  # by package, two of its versions and their ranks
        self.plain_models: WeakSet[nn.Module] = WeakSet()
        self.plain_accelerators: WeakSet[Any] = WeakSet()  # No patch applies to what these prepare.
        self.trainer_accelerators: WeakSet[Any] = WeakSet()  # What these prepare belongs to the Trainer integration.

        # models
        self.ddp_models: WeakKeyDictionary[DistributedDataParallel, None] = WeakKeyDictionary()  # oldest first
        self.pending_hooks: WeakKeyDictionary[DistributedDataParallel, Any] = WeakKeyDictionary()  # their states
        self.hooked_models: WeakSet[DistributedDataParallel] = WeakSet()
        self.has_trained: WeakKeyDictionary[nn.Module, bool] = WeakKeyDictionary()  # FSDP1 roots after a forward pass
        self.export_choices: WeakKeyDictionary[nn.Module, Any] = WeakKeyDictionary()
        self.verl_workers: WeakSet[Any] = WeakSet()

        # optimizers
        self.inspected_optimizers: WeakSet[Optimizer] = WeakSet()
        self.resumed_optimizers: WeakSet[Optimizer] = WeakSet()  # These have loaded a state of local steps.

        # local steps, in `launcher/averaging.py`
        self.registered: WeakKeyDictionary[Any, None] = WeakKeyDictionary()  # optimizers, loops, engines; oldest first
        self.pid: int | None = None  # the process that trains them, which may be a fork, and may fork data loaders
        self.thread: threading.Thread | None = None  # the one that has taken the last step
        # Those whose average is due. Ranks collect garbage at different times, so they must not be freed before it.
        self.stepped: set[Any] = set()
        self.rendezvous: Any = None  # None with one worker, or if training continues after the loss of a peer
        self.saves = 0  # the averages that saves of sharded models have caused

        # local steps, in `launcher/reads.py`
        self.reads: WeakKeyDictionary[Any, int] = WeakKeyDictionary()  # each with a number that all ranks share
        self.numbers = count()
        self.habits: WeakKeyDictionary[nn.Module, Any] = WeakKeyDictionary()  # the steps of the last reads, by kind
        self.has_used_own_replica = False
        self.failed_at: int | None = None  # the step after which the script has ended with an error

        # local steps, in `launcher/stages.py` and `launcher/skips.py`
        self.optimizers: WeakKeyDictionary[Optimizer, None] = WeakKeyDictionary()  # oldest first
        self.open_steps: dict[object, Callable[[], None]] = {}  # by worker, the function that ends its step
        self.skips: Any = None  # `launcher.skips.SkipTracker`

        # local steps under DDP, in `launcher/loops.py` and `launcher/ddp_passes.py`
        self.ddp_loops: WeakKeyDictionary[Any, None] = WeakKeyDictionary()  # oldest first
        self.passes: WeakKeyDictionary[DistributedDataParallel, Any] = WeakKeyDictionary()
        self.plain_passes: WeakKeyDictionary[DistributedDataParallel, int] = WeakKeyDictionary()  # before their loop
        self.all_reduced = 0  # the elements in the script's own all-reduces
        self.is_uneven = False  # inside `Join`, where the ranks cannot meet

        # local steps under FSDP2, in `launcher/fsdp_loops.py`
        self.pending_loops: WeakKeyDictionary[nn.Module, Any] = WeakKeyDictionary()
        self.sharded_loops: WeakSet[Any] = WeakSet()
        self.replica_transports: dict[Any, Any] = {}  # by mesh, to the ranks that hold the same shards
        self.hidden_meshes: set[Any] = set()  # those that replace the script's without its knowledge

    @property
    def threads(self) -> set[threading.Thread]:
        """The threads in which the script runs. Others work beside its training, as in a background save."""
        return {threading.main_thread(), self.thread or threading.main_thread()}

    @property
    def is_own_thread(self) -> bool:
        """Whether the caller is one of `threads`."""
        return threading.current_thread() in self.threads

    def reset(self) -> None:
        """Forget the script, but not the patches."""
        vars(self).update(vars(LauncherState()))


script = LauncherState()
