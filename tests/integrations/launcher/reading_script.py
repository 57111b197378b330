"""A script that evaluates and saves its model in many ways, and checks of what it gets."""

import copy
import io
import pickle

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector

BOUND = 0.08


class Script:
    """A DDP script whose model is large enough for compressed averages."""

    def __init__(self, device="cpu"):
        torch.manual_seed(0)
        self.module = nn.Sequential(nn.Linear(64, 160), nn.Tanh(), nn.Linear(160, 64)).to(device)
        self.model = nn.parallel.DistributedDataParallel(self.module)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 2e-3)
        self.data = torch.Generator().manual_seed(dist.get_rank())
        self.clamps = False
        self.steps = 0
        self.history = {}  # this rank's weights at the end of each step

    def train(self, steps):
        for _ in range(steps):
            batch = torch.randn(8, 64, generator=self.data).to(self.module[0].weight.device)
            (self.model(batch) - batch).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            for parameter in self.module.parameters() if self.clamps else ():
                parameter.data.clamp_(-BOUND, BOUND)
            self.steps += 1
            self.history[self.steps] = self.weights()

    def weights(self):
        return parameters_to_vector(self.module.parameters()).detach()

    def assign(self, weights):
        parameters = list(self.module.parameters())
        for parameter, part in zip(parameters, weights.split([p.numel() for p in parameters]), strict=True):
            parameter.data.copy_(part.view_as(parameter))

    def read(self, how):
        """Return the weights that the script evaluates or saves."""
        file = io.BytesIO()
        if how == "eval":
            self.model.eval()
            seen = self.weights()
            self.model.train()
            return seen
        if how == "part":
            self.module[0].state_dict()
            return self.weights()
        if how == "state_dict":
            return parameters_to_vector(self.module.state_dict().values())
        if how == "safetensors":
            saved = safetensors.torch.load(safetensors.torch.save(dict(self.module.named_parameters())))
            return parameters_to_vector(saved[name] for name, _ in self.module.named_parameters())
        if how == "torch.save":
            torch.save({"weights": list(self.module.parameters())}, file)
            return parameters_to_vector(torch.load(io.BytesIO(file.getvalue()))["weights"]).detach()
        saved = copy.deepcopy(self.module) if how == "deepcopy" else pickle.loads(pickle.dumps(self.module))
        return parameters_to_vector(saved.parameters()).detach()


def assert_is_average(seen, replicas):
    """The codec's error is about a fifth of the replicas' distance from their mean."""
    replicas = torch.stack(replicas)
    mean = replicas.mean(0)
    assert (seen - mean).norm() <= 0.4 * (replicas - mean).norm(dim=1).max() + 1e-6 * mean.norm()


def assert_is_some_average(seen, step, histories):
    """The other host may be up to two steps ahead of the reader's."""
    first, second = histories[0], histories[-1]
    pairs = [(step, step + lead) for lead in range(3)]
    candidates = [[first[a], second[b]] for pair in pairs for a, b in (pair, pair[::-1]) if a in first and b in second]
    assert_is_average(seen, min(candidates, key=lambda pair: (seen - sum(pair) / 2).norm()))
