"""Call what is in Accelerate's `nlp_example.py`, whose `main` sets its seed, and a rate for a pretrained model.

    python nlp_example_with.py NLP_EXAMPLE '{"lr": 0.002, "num_epochs": 4, "batch_size": 16}' SEED

It ends the process group while DDP still has it. With gloo that may hang (github.com/pytorch/pytorch/issues/56297), so
the group ends here, a moment later.
"""

import json
import runpy
import sys
from argparse import Namespace
from unittest import mock

import torch.distributed as dist

# All but the first two are for `complete_nlp_example.py`, which saves its state after each epoch.
FLAGS = Namespace(
    cpu=True, mixed_precision=None, use_stateful_dataloader=False, with_tracking=False, checkpointing_steps="epoch",
    resume_from_checkpoint=None, output_dir="out",
)  # fmt: skip

if __name__ == "__main__":
    _, script, config, seed = sys.argv
    train = runpy.run_path(script)["training_function"]
    with mock.patch.object(dist, "destroy_process_group"):
        train(json.loads(config) | {"seed": int(seed)}, FLAGS)
    dist.destroy_process_group()
