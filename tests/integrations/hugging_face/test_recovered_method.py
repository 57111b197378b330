"""A Trainer that has lost its shards, and with them the optimizer's state, continues with the saved method."""

from __future__ import annotations

from contextlib import chdir

import pytest
import torch.distributed as dist

from decent_opt.checkpoint.manifest import read_manifest
from tests.released.runs import Answers, Pairs

pytest.importorskip("transformers")
pytest.importorskip("deepspeed")


def recovered_method(rank, folder, algorithm):
    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments
    from tests.integrations.hugging_face.sharded_trainer import as_on_gpus

    disk = folder / str(rank)
    disk.mkdir()

    def train(steps, resumes, **options):
        zero = {"train_micro_batch_size_per_gpu": "auto", "zero_optimization": {"stage": 2, "reduce_bucket_size": 999}}
        options |= {"recovery": True, "shard_group_size": 1 if algorithm == "onebit" else None}
        with as_on_gpus("zero2", hosts="ab"), chdir(disk):
            arguments = DecentTrainingArguments(
                "out", max_steps=steps, save_steps=2, deepspeed=zero, report_to=[], dataloader_pin_memory=False
            )
            trainer = DecentTrainer(model=Answers(), args=arguments, train_dataset=Pairs(), decent_opt=options)
            trainer.train(resume_from_checkpoint=resumes)
        return trainer.deepspeed.decent.config.algorithm

    train(2, False, algorithm=algorithm)
    saved = disk / "out" / "checkpoint-2"
    for file in saved.rglob("*optim_states.pt"):
        file.unlink()
    read_manifest(saved).model_copy(update={"options": {}}).write(saved)  # as 0.6.0 wrote it for both methods
    dist.barrier()
    return train(3, True)


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["onebit", "allreduce"])
def test_a_manifest_without_options(ranks, tmp_path, algorithm):
    assert ranks.run(recovered_method, 2, (tmp_path, algorithm)) == [algorithm] * 2
