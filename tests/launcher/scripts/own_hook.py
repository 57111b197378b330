"""A script with a DDP communication hook of its own: `own_hook.py OUTPUT ENTRY HOOK`.

It prints the name of the hook that has run, and whether the weights equal those of plain DDP with the script's hook.
"""

import functools
import json
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from decent_opt._patching import in_integration

STEPS = 4


@functools.wraps(default_hooks.allreduce_hook)
def doubling_hook(group, bucket):
    bucket.buffer().mul_(2)
    return default_hooks.allreduce_hook(group, bucket)


def register(ddp, kind):
    if kind == "builtin":
        ddp._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
        return
    state = None
    hook = doubling_hook if kind == "lookalike" else default_hooks.fp16_compress_hook
    if kind == "subgroup":
        state = dist.new_subgroups(1)[0]
    if kind == "same_ranks":
        state = dist.new_group()
    if "powersgd" in kind:
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
        hook = powerSGD_hook.powerSGD_hook
    if kind.startswith("wrapped"):
        hook = default_hooks.fp16_compress_wrapper(hook if "powersgd" in kind else default_hooks.allreduce_hook)
    ddp.register_comm_hook(state=state, hook=hook)  # Lightning passes keywords.


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(32, 32)

    def forward(self, x):
        return {"loss": (self.layer(x) - x).square().mean()}


def train(ddp, optimizer, before_step=lambda step: None):
    for step in range(STEPS):
        before_step(step)
        ddp(torch.randn(8, 32, generator=torch.Generator().manual_seed(dist.get_rank())))["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
    return ddp


def with_ddp(kind, first_step=0):
    ddp = DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(ddp.parameters(), 0.1)
    return train(ddp, optimizer, lambda step: register(ddp, kind) if step == first_step else None)


def with_accelerate(kind, is_option):
    from accelerate import Accelerator, DDPCommunicationHookType, DistributedDataParallelKwargs

    options = {"comm_hook": DDPCommunicationHookType.FP16}
    if kind == "powersgd":
        options = {"comm_hook": DDPCommunicationHookType.POWER_SGD, "comm_state_option": {"start_powerSGD_iter": 2}}
    accelerator = Accelerator(kwargs_handlers=[DistributedDataParallelKwargs(**options)] if is_option else [])
    model = Net()
    ddp, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    if not is_option:
        register(ddp, kind)
    return train(ddp, optimizer)


def with_trainer(kind, output):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Register(TrainerCallback):
        def on_train_begin(self, *args, **kwargs):
            register(trainer.model_wrapped, kind)

    options = {"max_steps": STEPS, "logging_steps": 1, "save_steps": STEPS, "report_to": "none", "disable_tqdm": True}
    arguments = TrainingArguments(output, use_cpu=True, per_device_train_batch_size=2, **options)
    rows = [{"x": row} for row in torch.randn(16, 32, generator=torch.Generator().manual_seed(0))]
    trainer = Trainer(model=Net(), args=arguments, train_dataset=rows, callbacks=[Register()])
    trainer.train()
    return trainer.model_wrapped


def main(output, entry, kind):
    if entry == "trainer":
        ddp = with_trainer(kind, output)
    elif entry in ("comm_hook", "prepared"):
        ddp = with_accelerate(kind, entry == "comm_hook")
    else:
        ddp = with_ddp(kind, 1 if entry == "late" else 0)
    with in_integration():  # The launcher leaves this model alone.
        plain = with_ddp(kind)
    ((hook, _),) = ddp._comm_hooks
    is_plain = all(map(torch.equal, ddp.parameters(), plain.parameters()))
    total = sum(p.sum() for p in ddp.parameters()).item()
    print(json.dumps({"hook": hook.__name__, "is_plain": is_plain, "total": total}))


if __name__ == "__main__":
    main(*sys.argv[1:])
