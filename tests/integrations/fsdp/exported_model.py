"""A small model under FSDP2 or FSDP1, and the comparison of its export with its state dict."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh

from decent_opt.integrations.fsdp import export_weights

KEPT = ["body.0.weight", "head.*"]  # The first spans several of FSDP1's shards, and the second is tied.


class Model(nn.Module):
    """It has odd sizes, a tied weight, a checkpointed block and both kinds of buffers."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(11, 127)
        self.body = checkpoint_wrapper(nn.Sequential(nn.Linear(127, 255), nn.Tanh(), nn.Linear(255, 127)))
        self.head = nn.Linear(127, 11, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("bias", torch.randn(11))
        self.register_buffer("scratch", torch.zeros(1), persistent=False)

    def forward(self, tokens):
        return self.head(self.body(self.embedding(tokens))) + self.bias


def build(engine, device="cpu"):
    model = Model().to(device)
    if engine == "fsdp2":
        mesh = init_device_mesh(device, (dist.get_world_size(),))
        for module in (model.body, model):
            fsdp.fully_shard(module, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16))
        return model
    return fsdp.FullyShardedDataParallel(
        model,
        auto_wrap_policy=fsdp.wrap.CustomPolicy(lambda module: module is model.body),
        mixed_precision=fsdp.MixedPrecision(torch.bfloat16),
        sharding_strategy=fsdp.ShardingStrategy["NO_SHARD" if "unsharded" in engine else "FULL_SHARD"],
        device_id=model.bias.device,
        use_orig_params="flat" not in engine,
    )


def train(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    model(torch.arange(11, device=next(model.parameters()).device).roll(dist.get_rank())).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def check_export(model, kept=()):
    weights = list(export_weights(model, kept))
    masters = {name: getattr(value, "full_tensor", value.clone)() for name, value in model.state_dict().items()}
    assert sorted(name for name, _ in weights) == sorted(masters)
    unrounded = {"bias", "body.0.weight", "embedding.weight", "head.weight"} if kept else {"bias"}
    for name, weight in weights:
        expected = masters[name] if name in unrounded else masters[name].bfloat16()
        torch.testing.assert_close(weight, expected, rtol=0, atol=0, msg=name)
