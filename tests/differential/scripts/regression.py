"""One regression problem with plain SGD in every framework, so that all of them can be compared with one reference."""

from functools import partial

import harness  # isort: skip
import torch
import torch.distributed as dist
from harness import SAVED_STEP, STEPS, weights_of
from torch import nn

LR = 0.1


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 8))
        self.inputs = []

    def forward(self, x):
        self.inputs.append(x)
        return {"loss": (self.layers(x) - x).square().mean()}

    def results(self):
        return {"weights": weights_of(self), "inputs": self.inputs, "steps": len(self.inputs)}


def rows(seed, count=4):
    return torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))


def batches(resumes):
    return [(step + 1, rows(100 * step + dist.get_rank())) for step in range(SAVED_STEP if resumes else 0, STEPS)]


def ddp(folder, resumes):
    model = nn.parallel.DistributedDataParallel(Regression())
    optimizer = torch.optim.SGD(model.parameters(), LR)
    for _, x in batches(resumes):
        model(x)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.module.results()


def zero0(folder, resumes):
    model = Regression()
    optimizer = torch.optim.SGD(model.parameters(), LR)
    config = {"train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0.0}
    engine, *_ = harness.import_deepspeed().initialize(model=model, optimizer=optimizer, config=config)
    if resumes:
        engine.load_checkpoint(str(folder))
    for step, x in batches(resumes):
        engine.backward(engine(x)["loss"])
        engine.step()
        if step == SAVED_STEP:
            engine.save_checkpoint(str(folder))
    return model.results()


def accelerate(folder, resumes):
    harness.pretend_gpus()
    from accelerate import Accelerator

    accelerator = Accelerator()
    module = Regression()
    model, optimizer = accelerator.prepare(module, torch.optim.SGD(module.parameters(), LR))
    if resumes:
        accelerator.load_state(str(folder))
    for step, x in batches(resumes):
        accelerator.backward(model(x)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if step == SAVED_STEP:
            accelerator.save_state(str(folder))
    return module.results()


def trainer(settings, folder, resumes):
    harness.pretend_gpus()
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        str(folder),
        max_steps=STEPS,
        save_steps=SAVED_STEP,
        per_device_train_batch_size=4,
        optim="sgd",
        learning_rate=LR,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=False,
        **settings,
    )
    model = Regression()
    job = Trainer(model=model, args=arguments, train_dataset=[{"x": x} for x in rows(0, 256)])
    job.train(str(folder / f"checkpoint-{SAVED_STEP}") if resumes else None)
    return model.results()


SCENARIOS = {
    "ddp": ddp,
    "zero0": zero0,
    "accelerate": accelerate,
    "trainer": partial(trainer, {}),
    "trainer-fsdp2": partial(trainer, {"fsdp": "full_shard", "fsdp_config": {"version": 2}}),
}

if __name__ == "__main__":
    harness.main(SCENARIOS)
