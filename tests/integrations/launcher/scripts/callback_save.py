"""A Trainer's callback saves the model on rank 0: `callback_save.py FOLDER`. Each rank prints its weights as JSON."""

import json
import sys

import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments


class Model(nn.Linear):
    def forward(self, inputs):
        return {"loss": (super().forward(inputs) - inputs[:, :1]).square().mean()}


class Save(TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        result["replicas"].append(model.weight[0].tolist())
        if state.global_step == 6 and state.is_world_process_zero:
            result["saved"] = model.state_dict()["weight"][0].tolist()


result = {"replicas": []}
torch.manual_seed(0)
data = torch.utils.data.StackDataset(inputs=torch.randn(64, 8))
settings = {"report_to": "none", "disable_tqdm": True, "dataloader_pin_memory": False, "save_strategy": "no"}
arguments = TrainingArguments(sys.argv[1], max_steps=10, per_device_train_batch_size=2, learning_rate=0.05, **settings)
Trainer(Model(8, 1), arguments, train_dataset=data, callbacks=[Save()]).train()
print(json.dumps(result))
