"""A Lightning script that knows nothing of decent-opt. Its arguments are the strategy and the number of steps."""

import os
import sys

import lightning
import torch
from lightning.pytorch.strategies import DeepSpeedStrategy, ModelParallelStrategy
from step_records import record_step
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

WIDTH = 256


class Autoencoder(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        blocks = [nn.Sequential(nn.Linear(WIDTH, 512), nn.GELU(), nn.Linear(512, WIDTH)) for _ in range(2)]
        self.blocks = nn.Sequential(*blocks)

    def training_step(self, batch):
        return nn.functional.mse_loss(self.blocks(batch).float(), batch.float())

    def on_train_batch_end(self, outputs, batch, index):
        record_step(self, outputs["loss"])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-4)


class ParallelAutoencoder(Autoencoder):
    """Uses the strategy's default mesh: tensor parallelism within a host, and FSDP2 across hosts."""

    def configure_model(self):
        sharding = {"mesh": self.device_mesh["data_parallel"], "mp_policy": MixedPrecisionPolicy(torch.bfloat16)}
        for block in self.blocks:
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(block, self.device_mesh["tensor_parallel"], plan)
            fully_shard(block, **sharding)
        fully_shard(self.blocks, **sharding)


def fit(model, steps, checkpoint=None, **options):
    points = torch.randn(4096, WIDTH, generator=torch.Generator().manual_seed(0)) + 1
    trainer = lightning.Trainer(
        accelerator="cuda",
        num_nodes=int(os.environ["NNODES"]),
        devices=int(os.environ["NPROC_PER_NODE"]),
        max_steps=steps,
        logger=False,
        enable_progress_bar=False,
        **options,
    )
    trainer.fit(model, DataLoader(points, batch_size=16), ckpt_path=checkpoint)


def write_full_weights():
    """Save a model whose first loss is about 5 instead of 2, which shows whether a rank has received it."""
    model = Autoencoder()
    nn.init.constant_(model.blocks[-1][-1].bias, -1.0)
    path = f"full{os.getpid()}.ckpt"
    rest = {"pytorch-lightning_version": lightning.__version__, "optimizer_states": [], "lr_schedulers": []}
    torch.save({"state_dict": model.state_dict(), **rest}, path)
    return path


def main(strategy, steps):
    lightning.seed_everything(0)
    if strategy == "model_parallel":
        fit(ParallelAutoencoder(), steps, strategy=ModelParallelStrategy())
    else:
        zero3 = DeepSpeedStrategy(stage=3, load_full_weights=True)
        fit(Autoencoder(), steps, write_full_weights(), strategy=zero3, precision="bf16-mixed")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
