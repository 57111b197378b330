"""Checkpoints of the Trainer and Accelerate under the launcher's default, on two hosts with separate disks."""

import shutil
from contextlib import contextmanager

import pytest
import torch
from accelerate.utils import DummyOptim
from torch.distributed.checkpoint import CheckpointException
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from tests.helpers.combinations import quick
from tests.helpers.own_layout import launcher
from tests.integrations.hugging_face import sharded_trainer as small
from tests.integrations.hugging_face.sharded_accelerators import accelerator_of
from tests.integrations.hugging_face.sharded_trainer import are_equal
from tests.integrations.hugging_face.small_trainer import NEW

pytestmark = [pytest.mark.timeout(300), pytest.mark.skipif(not NEW, reason="ZeRO and FSDP2 need transformers 5")]
KINDS = ("zero2", "zero3", "fsdp", "fsdp_shards")


@contextmanager
def under_launcher(kind, **options):
    with small.as_on_gpus(kind), launcher(**options):
        yield


def trainer_of(root, kind, **arguments):
    settings = {"state_dict_type": "SHARDED_STATE_DICT"} if kind == "fsdp_shards" else {}
    arguments = {"max_steps": 2, "save_steps": 1, "eval_strategy": "no", **arguments}
    setup = small.Setup(kind.removesuffix("_shards"), {}, arguments=arguments, settings=settings)
    args = TrainingArguments(**small.arguments_of(root, setup))
    model = AutoModelForCausalLM.from_pretrained(root / "base")
    return Trainer(model=model, args=args, train_dataset=small.ROWS, eval_dataset=small.ROWS[: small.EVALUATED])


def trained(rank, root, kind, options, checkpoint=None, steps=2):
    with under_launcher(kind, **options):
        trainer = trainer_of(root, kind, max_steps=steps, lr_scheduler_type="constant")
        trainer.train(checkpoint and str(root / "aabb"[rank] / checkpoint))
        assert small.shards_of(trainer) == (2 if "shard_group_size" in options else 4)
        return small.whole_weights(trainer.model)


@pytest.mark.parametrize("kind", quick(["fsdp_shards"], KINDS))
def test_the_trainer_resumes_replicas_and_then_its_own_checkpoint(deepspeed_ranks, tmp_path, kind):
    def run(*args):
        return deepspeed_ranks.run(trained, 4, (tmp_path, kind, *args))[-1]

    small.save_base(tmp_path)
    replicas = run({"shard_group_size": "host", "lossless": True}, None, 3)
    sharded = run({}, "checkpoint-1", 3)  # This overwrites the replicas' later checkpoints.
    # Only the order of the sums differs. One step moves a weight by about 1e-2.
    torch.testing.assert_close(sharded, replicas, atol=1e-4, rtol=0)
    assert are_equal(run({}, "checkpoint-2", 3), sharded)
    if kind == "fsdp_shards":
        for host in "ab":
            shutil.copytree(tmp_path / host / "checkpoint-3", tmp_path / "union", dirs_exist_ok=True)
        dcp_to_torch_save(tmp_path / "union/pytorch_model_fsdp_0", tmp_path / "model.pt")
        assert are_equal(torch.load(tmp_path / "model.pt")["model"], sharded)


def with_the_best(rank, root, kind, each_node):
    arguments = {"load_best_model_at_end": True, "greater_is_better": True, "metric_for_best_model": "loss"}
    arguments |= {"eval_strategy": "steps", "eval_steps": 1, "max_steps": 3, "save_total_limit": 2}
    with under_launcher(kind):
        trainer = trainer_of(root, kind, save_on_each_node=each_node, **arguments)
        trainer.train()
        assert small.shards_of(trainer) == 4
        assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric
        trainer.save_model(str(root / "aabb"[rank] / "final"))
        return trainer.state.best_metric


@pytest.mark.parametrize(
    ("kind", "each_node"),
    [
        ("zero3", True),
        pytest.param("zero2", False, marks=pytest.mark.long),
        pytest.param("fsdp", True, marks=pytest.mark.long),
    ],
)
def test_all_hosts_rotate_and_end_with_the_best_model(deepspeed_ranks, tmp_path, kind, each_node):
    small.save_base(tmp_path)
    best = deepspeed_ranks.run(with_the_best, 4, (tmp_path, kind, each_node))[0]
    for host in "ab":
        assert sorted(path.name for path in (tmp_path / host).glob("checkpoint-*")) == ["checkpoint-1", "checkpoint-3"]
        if host == "a" or each_node:
            assert small.saved_loss(tmp_path, tmp_path / host / "final") == pytest.approx(best, abs=1e-5)


def save_and_load_state(rank, root, kind):
    disk = root / "aabb"[rank]
    with under_launcher(kind):
        accelerator = accelerator_of(kind.removesuffix("_shards"))
        if kind == "fsdp_shards":
            plugin = accelerator.state.fsdp_plugin
            plugin.state_dict_config = None
            plugin.optim_state_dict_config = None
            plugin.set_state_dict_type("SHARDED_STATE_DICT")
        model = AutoModelForCausalLM.from_pretrained(root / "base")
        optimizer = (DummyOptim if kind == "zero3" else torch.optim.AdamW)(model.parameters(), lr=0.01)
        model, optimizer = accelerator.prepare(model, optimizer)

        def step():
            texts = small.TEXTS[2 * rank :][:2]
            accelerator.backward(model(input_ids=texts, labels=texts).loss)
            optimizer.step()
            optimizer.zero_grad()
            return small.whole_weights(model)

        step()
        accelerator.save_state(disk)
        expected = step()
        accelerator.load_state(disk)
        assert are_equal(step(), expected)
        if kind == "fsdp_shards":
            if rank == 3:
                (disk / "pytorch_model_fsdp_0/__3_0.distcp").unlink()
            with pytest.raises(CheckpointException, match="__3_0"):
                accelerator.load_state(disk)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS[1:])
def test_accelerate_resumes_bit_exactly(deepspeed_ranks, tmp_path, kind):
    small.save_base(tmp_path)
    deepspeed_ranks.run(save_and_load_state, 4, (tmp_path, kind))
