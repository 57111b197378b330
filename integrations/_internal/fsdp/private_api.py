"""Import the private classes of torch that the FSDP2 integration uses, after checking that they exist."""

# ruff: noqa: E402
from decent_opt._private_api import FSDP

FSDP.check()

from torch.distributed.fsdp._fully_shard._fsdp_common import DDPMeshInfo, FSDPMeshInfo, HSDPMeshInfo
from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup
from torch.distributed.fsdp._fully_shard._fsdp_state import FSDPState

__all__ = ["DDPMeshInfo", "FSDPMeshInfo", "FSDPParam", "FSDPParamGroup", "FSDPState", "HSDPMeshInfo"]
