"""What the run report needs to know about the framework whose collectives a method replaces."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from torch import Tensor


@dataclass(frozen=True)
class EngineInfo:
    """Describes an engine to the report, which decides its wording and its advice from these fields.

    Attributes:
        name: What would send the same tensors uncompressed, such as "DDP" or "ZeRO-3". It is only printed.
        supports_local_steps: Whether the options alone can switch this model to a method with local steps.
        replicas_may_help: Whether one replica per host supports the usual causes of uncompressed traffic, which are
            Muon, experts and tensor parallelism.
        replicas_setting: The framework's own setting for one replica per host, if `shard_group_size` does not apply.
    """

    name: str | None = None
    supports_local_steps: bool = True
    replicas_may_help: bool = True
    replicas_setting: str | None = None

    @property
    def baseline(self) -> str:
        """The name of what a run is compared with."""
        return "a plain all-reduce" if self.name is None else f"plain {self.name}"


UNKNOWN = EngineInfo()
DDP = EngineInfo("DDP")
HSDP = EngineInfo("HSDP")
HOROVOD = EngineInfo("Horovod")


def share_in_16_bits(parameters: Iterable[Tensor]) -> float:
    """Return the share of their bytes that these parameters' gradients take after a cast to 16 bits."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    return sum(2 * p.numel() for p in trained) / max(1, sum(p.nbytes for p in trained))
