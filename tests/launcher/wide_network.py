"""A network that is wide enough for its messages to dominate what a rank sends."""

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 256


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.Tanh(), nn.Linear(WIDTH, WIDTH, bias=False))


def loss_of(model, step):
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    return model(torch.randn(4, WIDTH, generator=generator)).square().mean()
