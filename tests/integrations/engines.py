"""One driver per engine: an ordinary training script, cut into the calls that the contract needs.

To put an engine under `test_engine_contract.py`, subclass `Driver` and add an instance to `DRIVERS`.
"""

import io
import json
import os
from abc import ABC, abstractmethod
from contextlib import contextmanager, nullcontext, redirect_stderr
from copy import copy
from functools import cache, partial
from typing import ClassVar
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

from decent_opt._patching import revert_patches
from decent_opt.config.merge import merge
from decent_opt.exchange.allreduce import QuantizedAllReduce
from decent_opt.exchange.attachment import attach
from decent_opt.integrations._internal.ddp.script_hooks import install_hook
from decent_opt.integrations._internal.deepspeed.sharded.adapter import ZeROAdapter
from decent_opt.integrations._internal.fsdp.allreduce import quantize_all_reduce
from decent_opt.integrations._internal.fsdp1.adapter import FSDP1Adapter
from decent_opt.integrations.ddp_quantized import QuantizedState
from decent_opt.launcher.install import apply_patches, is_installed
from decent_opt.launcher.messages import announce
from tests.helpers.megatron_import import import_megatron
from tests.helpers.reports import fresh_reports
from tests.integrations.deepspeed import small_deepspeed
from tests.integrations.toy_adapter import ToyAdapter
from tests.integrations.toy_engine import ToyEngine

LR = 0.1


@contextmanager
def launcher(**options):
    """Run the block as under `decent-opt run`, by default with two ranks per host, and yield what it prints."""
    with mock.patch.dict(os.environ, DECENT_OPT_CONFIG=json.dumps({"host_size": 2, **options}), DECENT_OPT_REPORT="1"):
        apply_patches()
        try:
            with fresh_reports(), redirect_stderr(io.StringIO()) as output:
                yield output
        finally:
            revert_patches()


class Model(nn.Module):
    """A model with frozen and optional parameters, and a head whose shards need padding."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(48, 96), nn.Tanh(), nn.Linear(96, 72))
        self.frozen = nn.Linear(72, 72).requires_grad_(False)
        self.optional = nn.Linear(72, 72)
        self.extra = nn.Parameter(torch.zeros(72))  # Optional too, but in a unit that is always used.
        self.head = nn.Linear(72, 5)

    def forward(self, x, optional=True, edit=False):
        hidden = self.body(x.to(self.head.weight.dtype))
        if edit:
            self.frozen.weight.data.mul_(1.01)
        hidden = self.frozen(hidden)
        return self.head(self.optional(hidden) + self.extra if optional else hidden)


def flat(tensors):
    """Return a copy of this rank's part of all tensors that are not None, as one float32 vector on the CPU."""
    parts = [getattr(tensor, "_local_tensor", tensor).detach().flatten() for tensor in tensors if tensor is not None]
    return torch.cat(parts).float().cpu() if parts else torch.zeros(0)


@cache
def mesh_of(world, shape, device="cpu"):
    return init_device_mesh(device, shape, mesh_dim_names=("outer", "inner")[-len(shape) :])


class Driver(ABC):
    """Trains `Model` with SGD. The defaults suit an engine with torch's own training loop.

    Args:
        attributes: They replace those of the class.

    Attributes:
        name: The engine's name in the report.
        host_size, micro_batches: The launcher's options.
        permanent: The attributes of the engine's objects in which decent-opt remains after `close`.
        model: After `start`, the object that has the attachment.
    """

    name: str
    host_size = 2
    momentum = 0.0
    micro_batches = None
    permanent = ()
    device = "cpu"

    def __init__(self, **attributes):
        vars(self).update(attributes)
        self._attributes = attributes

    def __repr__(self):
        return "-".join([type(self).__name__, *(f"{name}:{value}" for name, value in self._attributes.items())])

    def but(self, **attributes):
        return type(self)(**self._attributes | attributes)

    def start(self):
        """Return a copy of the driver that has a new model. Collective."""
        run = copy(self)
        run.model, run.optimizer = run.build(Model().to(self.device))
        if self.momentum:
            for group in run.optimizer.param_groups:
                group["momentum"] = self.momentum
        return run

    @abstractmethod
    def build(self, model):
        """Return the wrapped model and its optimizer."""

    @abstractmethod
    def attach(self, config):
        """Attach decent-opt without the launcher."""

    @abstractmethod
    def weights(self):
        """Return all weights of this rank's replica. Collective."""

    def loss(self, batch, optional=True):
        x = torch.randn(16, 48, generator=torch.Generator().manual_seed(100 * batch + dist.get_rank()))
        x = x.to(self.device)
        return (self.model(x, optional).float() - x[:, :5]).square().mean()

    def backward(self, batch, is_last, optional=True):
        """Run the forward and backward pass of a micro-batch, telling the engine whether it ends the step."""
        with nullcontext() if is_last else self.model.no_sync():
            self.loss(batch, optional).backward()

    def gradients(self):
        """Return the gradients as a script can read them now. Collective."""
        return flat(parameter.grad for parameter in self.model.parameters())

    def discard(self):
        self.optimizer.zero_grad()

    def step(self):
        """Update the weights and clear the gradients. Return whatever else the engine has computed from them."""
        self.optimizer.step()
        self.optimizer.zero_grad()
        return flat([])

    def step_or_skip(self, skips):
        """Run `step`, in which a loss scaler may keep this rank's torch optimizer from stepping."""
        base = getattr(self.optimizer, "optimizer", self.optimizer)
        with mock.patch.object(base, "step") if skips else nullcontext():
            self.step()

    def set_lr(self, lr):
        for group in self.optimizer.param_groups:
            group["lr"] = lr

    def destroy(self):
        """Do what the engine asks of a script that has finished with it."""
        del self.model, self.optimizer


def with_sgd(model):
    return model, torch.optim.SGD([parameter for parameter in model.parameters() if parameter.requires_grad], LR)


class Ddp(Driver):
    name = "DDP"
    permanent = ("_comm_hooks",)  # DDP cannot unregister a hook.
    bucket_mb = 0.02

    def build(self, model):
        return with_sgd(
            nn.parallel.DistributedDataParallel(model, bucket_cap_mb=self.bucket_mb, find_unused_parameters=True)
        )

    def attach(self, config):
        install_hook(self.model, QuantizedState.around(QuantizedAllReduce.from_config(config, None), config))

    def weights(self):
        return flat(self.model.parameters())


class Fsdp2(Driver):
    name = "FSDP2"
    permanent = ("_lazy_init",)  # of the launcher
    shape = (4,)

    def build(self, model):
        mesh = mesh_of(dist.group.WORLD, self.shape, self.device)
        for module in (model.body, model.optional, model):
            fsdp.fully_shard(module, mesh=mesh)
        return with_sgd(model)

    def attach(self, config):
        quantize_all_reduce(self.model, config=config)

    def backward(self, batch, is_last, optional=True):
        self.model.set_requires_all_reduce(is_last)
        self.loss(batch, optional).backward()

    def weights(self):
        return flat(value.full_tensor() for value in self.model.state_dict().values())


class Hsdp(Fsdp2):
    name = "HSDP"
    shape = (2, 2)

    def build(self, model):
        model.extra.requires_grad_(False)  # HSDP needs the same gradients of a unit in all micro-batches.
        return super().build(model)


class Fsdp1(Driver):
    name = "FSDP1"

    def build(self, model):
        # The optional layer stays in the root, because FSDP1 does not reduce a unit that the last micro-batch skips.
        units = fsdp.wrap.CustomPolicy(lambda module: module is model.body)
        device = next(model.parameters()).device
        return with_sgd(
            fsdp.FullyShardedDataParallel(model, auto_wrap_policy=units, device_id=device, use_orig_params=True)
        )

    def attach(self, config):
        attach(FSDP1Adapter(self.model), config)

    def weights(self):
        return flat(self.model.state_dict().values())


class CountingFsdp1(Fsdp1):
    """As in verl, it has flat parameters and never uses `no_sync`."""

    micro_batches = 3

    def build(self, model):
        units = fsdp.wrap.CustomPolicy(lambda module: module in (model.body, model.frozen))
        device = next(model.parameters()).device
        # Even plain FSDP1 never frees a model whose top module has a flattened parameter of its own.
        ignored = [model.extra.requires_grad_(False)]
        return with_sgd(
            fsdp.FullyShardedDataParallel(model, auto_wrap_policy=units, device_id=device, ignored_states=ignored)
        )

    def backward(self, batch, is_last, optional=True):
        self.loss(batch, optional).backward()
        if is_last:
            self.gradients()  # The count cannot tell that a shorter step has ended.


class Zero(Driver):
    """A DeepSpeed engine. As in a large model, it has several buckets, and stage 3 gathers weights in every pass."""

    # `engine.decent` stays, with the methods that it adds and those that keep the options in checkpoints.
    permanent = ("decent", "averaged", "consensus_", "consensus_distance", "destroy")
    permanent += ("save_checkpoint", "load_checkpoint", "_get_all_zero_checkpoint_names")
    stage: int
    zero: ClassVar = {}  # more of "zero_optimization"
    settings: ClassVar = {}  # more of the whole config

    @property
    def name(self):
        return f"ZeRO-{self.stage}"

    def build(self, model):
        import deepspeed

        small_deepspeed.ready()
        sizes = {"reduce_bucket_size": 5000, "stage3_param_persistence_threshold": 400, "stage3_max_reuse_distance": 0}
        config = {
            "train_micro_batch_size_per_gpu": 16,
            "gradient_accumulation_steps": 3,
            "gradient_clipping": 0.3,
            "zero_allow_untested_optimizer": True,
            "zero_force_ds_cpu_optimizer": False,
            "zero_optimization": {"stage": self.stage, **sizes, **self.zero},
            **self.settings,
        }
        groups = [{"params": [p for p in model.parameters() if p.requires_grad and p.dim() == dim]} for dim in (1, 2)]
        self._is_at_boundary = False
        return deepspeed.initialize(model=model, optimizer=torch.optim.SGD(groups, LR, self.momentum), config=config)[
            :2
        ]

    def attach(self, config):
        attach(ZeROAdapter(self.model, config), config)

    def backward(self, batch, is_last, optional=True):
        self._is_at_boundary = is_last
        self.model.set_gradient_accumulation_boundary(is_last)
        self.model.backward(self.loss(batch, optional))

    def gradients(self):
        from deepspeed.utils import safe_get_full_grad

        has_sums = self.stage in (0, 3) or (self.stage == 2 and "data_types" in self.settings)
        has_sums = self._is_at_boundary or (has_sums and not self.model.zero_cpu_offload())
        if not has_sums or self.model.zero_round_robin_gradients():  # DeepSpeed's accessor would fail.
            return flat([])
        return flat(safe_get_full_grad(parameter) for parameter in self._trained())

    def step(self):
        self.model.step()
        return torch.tensor([float(self.model.get_global_grad_norm() or 0)])

    def weights(self):
        from deepspeed.utils import safe_get_full_fp32_param

        # Gathered copies would show diverging replicas, but in 16 bits they round the updates away.
        has_copies = self.stage < 3 and not self.model.bfloat16_enabled()
        return flat(self._trained() if has_copies else map(safe_get_full_fp32_param, self._trained()))

    def destroy(self):
        self.model.destroy()
        super().destroy()

    def _trained(self):
        return [parameter for parameter in self.model.module.parameters() if parameter.requires_grad]


class Megatron(Driver):
    """Megatron-Core's DDP. Its own distributed optimizer needs Adam, so SGD steps this rank's part of its buffers."""

    name = "Megatron"
    settings: ClassVar = {"use_distributed_optimizer": True}

    def wrap(self, model):
        import_megatron()
        from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
        from megatron.core.process_groups_config import ProcessGroupCollection
        from megatron.core.transformer import TransformerConfig

        mesh = mesh_of(dist.group.WORLD, (dist.get_world_size(), 1), self.device)
        groups = dict.fromkeys(["dp", "expt_dp"], mesh.get_group(0))
        groups |= dict.fromkeys(["tp", "pp", "ep"], mesh.get_group(1))
        config = TransformerConfig(num_layers=1, num_attention_heads=1)
        settings = DistributedDataParallelConfig(**self.settings)
        with nullcontext() if self.device == "cuda" else mock.patch("torch.cuda.current_device", return_value="cpu"):
            return DistributedDataParallel(config, settings, model, pg_collection=ProcessGroupCollection(**groups))

    def build(self, model):
        ddp = self.wrap(model)
        self._parts = {parameter: parameter.main_grad for parameter in ddp.params_with_grad}
        if ddp.ddp_config.use_distributed_optimizer:
            own = partial(own_part, rank=dist.get_rank(), ranks=dist.get_world_size())
            self._parts = {own(bucket.param_data): own(bucket.grad_data) for bucket in ddp.buffers[0].buckets}
        return ddp, torch.optim.SGD(list(self._parts), LR)

    def attach(self, config):
        from decent_opt.integrations._internal.megatron.adapter import MegatronAdapter

        attach(MegatronAdapter(self.model, config), config)

    def backward(self, batch, is_last, optional=True):
        super().backward(batch, is_last, optional)
        if is_last:
            self.model.finish_grad_sync()

    def gradients(self):
        return flat(self._parts.values())

    def discard(self):
        self.model.zero_grad_buffer()

    def step(self):
        for weights, gradients in self._parts.items():
            weights.grad = gradients
        super().step()
        if self.settings["use_distributed_optimizer"] and not self.settings.get("overlap_param_gather"):
            self.model.start_param_sync()
        self.discard()
        return flat([])

    def weights(self):
        if self.settings.get("overlap_param_gather"):
            self.model.start_param_sync(force_sync=True)
        return flat(self.model.parameters())

    def destroy(self):
        del self._parts
        super().destroy()


def own_part(buffer, rank, ranks):
    return buffer.view(ranks, -1)[rank]


class Toy(Driver):
    name = "Toy"

    def build(self, model):
        engine = ToyEngine(model, LR)
        if is_installed():  # For a real engine, its row in the launcher's table does this.
            announce(attach(ToyAdapter(engine), merge()), "Model")
        return engine, engine.optimizer

    def attach(self, config):
        attach(ToyAdapter(self.model), config)

    def backward(self, batch, is_last, optional=True):
        self.model.is_last_micro_batch = is_last
        self.model.backward(self.loss(batch, optional))

    def gradients(self):
        return flat(self.model.gradients())

    def discard(self):
        self.model.clear_gradients()

    def step(self):
        self.model.step()
        return flat([])

    def weights(self):
        for bucket in self.model.buckets:
            self.model.all_gather(bucket)
        return flat(self.model.parameters())


DRIVERS = [
    Toy(),
    Ddp(),
    Fsdp2(),
    Hsdp(),
    Hsdp(host_size=1),  # Its shard groups span hosts too.
    Fsdp1(),
    CountingFsdp1(),
    *(Zero(stage=stage) for stage in range(4)),
    Megatron(),
    Megatron(settings={"use_distributed_optimizer": False}),
]
