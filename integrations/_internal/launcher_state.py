"""What the launcher's patches know about the script of this process. `revert_patches` resets it."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer


class LauncherState:
    """It keeps none of the script's objects alive."""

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
        self.has_trained: WeakKeyDictionary[nn.Module, bool] = WeakKeyDictionary()  # FSDP1 roots after a forward pass
        self.export_choices: WeakKeyDictionary[nn.Module, Any] = WeakKeyDictionary()
        self.verl_workers: WeakSet[Any] = WeakSet()

        # optimizers
        self.inspected_optimizers: WeakSet[Optimizer] = WeakSet()

    def reset(self) -> None:
        """Forget the script, but not the patches."""
        vars(self).update(vars(LauncherState()))


script = LauncherState()
