"""Stand-ins that let verl's FSDP worker run on CPUs without vLLM. verl loads them through VERL_USE_EXTERNAL_MODULES."""

import os
import sys
from types import SimpleNamespace

import torch
from torch.distributed.fsdp import _init_utils
from verl.plugin.platform import set_platform
from verl.plugin.platform.platform_cuda import PlatformCUDA


class DeviceModule(SimpleNamespace):
    """`torch.cuda` for a device whose memory is always empty."""

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return lambda *args, **kwargs: 0


class DeviceId(str):
    """verl passes the ID to `Tensor.to`, and also formats it as an index."""

    def __format__(self, _):
        return "0"


class PlatformCPU(PlatformCUDA):
    device_name = "cpu"
    device_module = DeviceModule(mem_get_info=lambda *_: (0, 0), get_device_name=lambda *_: "CPU")

    def current_device(self):
        return DeviceId("cpu")

    def set_allocator_settings(self, settings):
        pass


class Rollout:
    """Casts the exported weights as an inference engine does, and keeps the last norm in float32."""

    def __init__(self, config, **_):
        self.dtype = getattr(torch, config.dtype)
        self.weights = {}

    async def resume(self, tags):
        pass

    async def update_weights(self, weights, **_):
        self.weights = {
            name: weight.detach().to(torch.float32 if name == "model.norm.weight" else self.dtype, copy=True)
            for name, weight in weights
        }


set_platform(PlatformCPU())
os.environ["VERL_ENGINE_DEVICE"] = "cuda"  # The engines are registered only for accelerators.
_init_utils._check_module_states_for_sync_module_states = lambda states: None  # FSDP1 refuses to broadcast on CPUs.
torch.Tensor.pin_memory = lambda tensor: tensor.clone()  # for the offloaded reference model
sys.modules["megatron"] = None  # After its import, torch 2.16 cannot unpickle the tensors that Ray sends.
sys.modules["trl"] = None  # verl needs TRL 0.27 if any TRL is installed.
