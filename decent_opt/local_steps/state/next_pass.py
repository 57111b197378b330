"""Tells the ranks of a host whether the script is outside `no_sync`, although its DDP wrapper no longer reduces."""

from dataclasses import dataclass

from torch.utils.weak import WeakIdKeyDictionary


@dataclass
class NextPass:
    """Whether the next backward pass of a model should average its gradients. Its DDP wrapper sets this."""

    averages: bool = False


next_pass_of: WeakIdKeyDictionary = WeakIdKeyDictionary()  # by parameter
