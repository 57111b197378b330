"""What the run report needs to know about the framework whose collectives a method replaces."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class EngineInfo:
    """Describes an engine to the report, which decides its wording and its advice from these fields.

    Attributes:
        name: What would send the same tensors uncompressed, such as "DDP" or "ZeRO-3". It is only printed.
        supports_local_steps: Whether the options alone can switch this model to a method with local steps.
        replicas_may_help: Whether one replica per host supports the usual causes of uncompressed traffic, which are
            Muon, experts and tensor parallelism.
        replicas_setting: The framework's own setting for one replica per host, if `shard_group_size` does not apply.
        may_have_added_replicas: Whether decent-opt may have formed the replicas. The script could then send far more
            without it than the named engine does.
    """

    name: str | None = None
    supports_local_steps: bool = True
    replicas_may_help: bool = True
    replicas_setting: str | None = None
    may_have_added_replicas: bool = False


UNKNOWN = EngineInfo(may_have_added_replicas=True)
DDP = EngineInfo("DDP")
HSDP = EngineInfo("HSDP", may_have_added_replicas=True)
HOROVOD = EngineInfo("Horovod")
