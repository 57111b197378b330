"""Import the private classes and functions of torch that the FSDP2 integration uses, after checking that they exist."""

# ruff: noqa: E402
from decent_opt._private_api import FSDP

FSDP.check()

from torch.distributed.fsdp._fully_shard._fsdp_common import DDPMeshInfo, FSDPMeshInfo, HSDPMeshInfo
from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup
from torch.distributed.fsdp._fully_shard._fsdp_state import FSDPState
from torch.optim._muon import _adjust_lr, _zeropower_via_newtonschulz

__all__ = [
    "DDPMeshInfo",
    "FSDPMeshInfo",
    "FSDPParam",
    "FSDPParamGroup",
    "FSDPState",
    "HSDPMeshInfo",
    "_adjust_lr",
    "_zeropower_via_newtonschulz",
]
