"""Scripts that rely on identical replicas: `decisions.py KIND [FOLDER]`. Every rank prints what it observes as JSON."""

import json
import math
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

BAD_STEP = 40
POINTS = torch.randn(64, 32, generator=torch.Generator().manual_seed(99))


class Training:
    def __init__(self, accelerator=None):
        self.rank = dist.get_rank()
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 32))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.data = torch.Generator().manual_seed(self.rank)
        if accelerator is None:
            self.wrapped = DistributedDataParallel(self.model)
            self.clip = nn.utils.clip_grad_norm_
            self.loader = DataLoader(POINTS, 8, sampler=DistributedSampler(POINTS))
        else:
            self.wrapped, self.optimizer, self.loader = accelerator.prepare(
                self.model, self.optimizer, DataLoader(POINTS, 8)
            )
            self.clip = accelerator.clip_grad_norm_

    def loss(self):
        self.optimizer.zero_grad()
        batch = torch.randn(8, 32, generator=self.data)
        return (self.wrapped(batch) - batch).square().mean()

    def steps(self, count):
        for _ in range(count):
            self.loss().backward()
            self.optimizer.step()

    @torch.no_grad()
    def evaluate(self):
        return (self.model(POINTS) - POINTS).square().mean().item()


def skip_by_norm(training, max_norm=1.0, factor=1000.0):
    result = {"norms": [], "skipped": []}
    for step in range(BAD_STEP + 4):
        (training.loss() * (factor if (step, training.rank) == (BAD_STEP, 1) else 1)).backward()
        if step == BAD_STEP:
            mean = torch.cat([p.grad.flatten() for p in training.model.parameters()])
            dist.all_reduce(mean)
            result["ddp"] = mean.norm().item() / dist.get_world_size()
        norm = training.clip(training.model.parameters(), max_norm)
        result["norms"].append(f"{norm:.9f}")
        assert torch.tensor([norm]).item() == norm.item() or norm.isnan()
        if norm < 10:
            training.optimizer.step()
        else:
            result["skipped"].append(step)
    return result


def skip_by_query(training):
    return skip_by_norm(training, max_norm=math.inf)


def skip_nonfinite(training):
    return skip_by_norm(training, factor=math.nan)


def log_on_rank_0(training):
    logged = []
    for _ in range(3):
        training.loss().backward()
        if training.rank == 0:
            logged.append(training.clip(training.model.parameters(), math.inf).item())
        norm = training.clip(training.model.parameters(), 1.0)
        if training.rank == 0:
            logged.append(norm.item())
        training.optimizer.step()
    return logged


def unread_norm(training):
    """Rank 1 clips only after rank 0 has, so a clip that waits for the all-reduce would be a deadlock."""
    training.steps(2)
    training.loss().backward()
    if training.rank == 1:
        dist.recv(torch.zeros(1), 0)
    norm = training.clip(training.model.parameters(), 1.0)
    if training.rank == 0:
        dist.send(torch.zeros(1), 1)
    return norm.item()


def overflow(training):
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for step in range(6):
        scaler.scale(training.loss() * (math.inf if (step, training.rank) == (3, 1) else 1)).backward()
        scaler.step(training.optimizer)
        scaler.update()
    return scaler.get_scale()


def plateau(training):
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(training.optimizer, patience=0)
    for metric in [(3.0, 3.0), (3.5, 1.5), (2.0, 4.0)]:
        training.steps(2)
        scheduler.step(metric[training.rank])
    return [scheduler.best, training.optimizer.param_groups[0]["lr"]]


def evaluate(training):
    """Return the loss of this rank's replica, and those after rare and then frequent calls of `eval()`."""
    training.steps(20)
    losses = [training.evaluate()]
    for steps in (10, 2, 2, 0):
        training.wrapped.eval()
        losses.append(training.evaluate())
        training.wrapped.train()
        training.steps(steps)
    return losses


def swapped_weights(training):
    training.steps(20)
    if training.rank == 0:
        for parameter in training.model.parameters():
            parameter.data.neg_()
        before = training.evaluate()
        training.model.eval()
        return training.evaluate() == before
    return True


def save_on_rank_0(training):
    training.steps(20)
    saved = training.model.state_dict()["0.bias"].tolist() if training.rank == 0 else None
    dist.barrier()
    return saved or training.model[0].bias.tolist()


def save_before_backward(training):
    training.steps(20)
    loss = training.loss()
    saved = training.model.state_dict()["0.bias"].tolist()
    loss.backward()
    training.optimizer.step()
    return saved


def save_while_others_use_a_new_group(training):
    training.steps(20)
    group = dist.new_group()
    if training.rank == 0:
        training.model.state_dict()
    total = torch.ones(1)
    dist.all_reduce(total, group=group)
    return total.item()


def evaluate_on_rank_0(training):
    """Rank 0 evaluates while rank 1 goes on training, and then while rank 1 waits for the result. Then both do."""
    losses = []
    for others in ("train", "wait", "evaluate"):
        training.steps(3)
        if training.rank == 0 or others == "evaluate":
            assert len(list(training.loader)) == 4
        if others == "wait":
            dist.broadcast(torch.zeros(1), 0)
        losses.append(training.evaluate())
    return losses


def skip_by_own_gradient(training):
    for step in range(6):
        (training.loss() * (math.nan if (step, training.rank) == (3, 1) else 1)).backward()
        if training.model[0].bias.grad.isfinite().all():
            training.clip(training.model.parameters(), 1.0)
            training.optimizer.step()
    dist.barrier()
    return training.evaluate()


def skip_alone(training):
    training.steps(6 - training.rank)


def skip_alone_and_reduce(training):
    training.steps(8 - 3 * training.rank)  # One more step would not wait, because its message overlaps.
    dist.all_reduce(torch.zeros(1))


def skip_alone_and_reduce_functionally(training):
    training.steps(8 - 3 * training.rank)
    _functional_collectives.all_reduce(torch.zeros(1), "sum", dist.group.WORLD).item()


def save_state_on_rank_0(training, accelerator, folder):
    training.steps(3)
    bias = training.model[0].bias
    mean = accelerator.reduce(bias.detach(), "mean")
    if training.rank == 0:
        accelerator.save_state(folder)
    dist.all_reduce(torch.zeros(1))
    training.steps(4)
    accelerator.load_state(folder)
    loaded = bias.tolist()
    training.steps(2)
    return {"mean": mean.tolist(), "loaded": loaded, "steps": int(training.optimizer.state[bias]["step"])}


def main(kind, folder=None):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    accelerator = None
    if folder is not None:
        from accelerate import Accelerator

        accelerator = Accelerator()
    training = Training(accelerator)
    if kind == "save_state_on_rank_0":
        result = save_state_on_rank_0(training, accelerator, folder)
    else:
        result = globals()[kind](training)
    dist.barrier()
    print(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
