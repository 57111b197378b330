"""The Trainer with `sparse` keeps its sharding, and its checkpoints resume with and without decent-opt."""

import os
from contextlib import nullcontext

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

from decent_opt._patching import revert_patches
from decent_opt.exchange.attachment import attachment_of
from decent_opt.testing import RankPool, seeded
from tests.helpers.combinations import quick
from tests.helpers.own_layout import launcher
from tests.helpers.slow_link import link
from tests.integrations.hugging_face import sharded_trainer as small
from tests.integrations.hugging_face.small_trainer import NEW

pytestmark = [pytest.mark.timeout(400), pytest.mark.skipif(not NEW, reason="ZeRO and FSDP2 need transformers 5")]
ARGUMENTS = {"max_steps": 12, "save_steps": 8, "eval_strategy": "no", "learning_rate": 2e-3}
PRESET = "sparse:tau=0.5,bits=2,weight_share=0.1"


def outcome_of(trainer):
    attachment = attachment_of(trainer.model_wrapped)
    assert attachment is None or attachment.state.sparse.has_optimizer
    assert not (trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled) or small.shards_of(trainer) == 2
    weights = torch.cat([weight.flatten() for weight in small.whole_weights(trainer.model).values()])
    return attachment and attachment.state.method, trainer.evaluate()["eval_loss"], weights


def trained(rank, root, kind, options, checkpoint=None):
    setup = small.Setup(kind, {}, hosts="ab", shared_folder=True, arguments=ARGUMENTS)
    with small.as_on_gpus(kind, "ab"), nullcontext() if options is None else launcher(host_size=1, **options):
        os.environ["ACCELERATE_BYPASS_DEVICE_MAP"] = "true"  # or DDP would get a GPU's index
        args = TrainingArguments(**small.arguments_of(root, setup))
        model = AutoModelForCausalLM.from_pretrained(root / "base")
        with seeded(1):
            model = get_peft_model(model, LoraConfig(r=32, lora_alpha=64, target_modules="all-linear"))
        args.label_names = ["labels"]
        trainer = Trainer(model, args, train_dataset=small.ROWS, eval_dataset=small.ROWS[: small.EVALUATED])
        trainer.train(checkpoint)
        return outcome_of(trainer)


@pytest.mark.parametrize("kind", quick(["zero3"], ["ddp", "fsdp", "zero2", "zero3"]))
def test_lora_trains_and_resumes_in_new_processes_with_and_without_decent_opt(deepspeed_ranks, tmp_path, kind):
    small.save_base(tmp_path)
    (method, loss, weights), (*_, other) = deepspeed_ranks.run(
        trained, 2, (tmp_path, kind, {"algorithm": "sparse", "tau": 0.5})
    )
    gain = small.saved_loss(tmp_path, tmp_path / "base") - loss
    assert method == PRESET and gain > 0.1 and torch.equal(weights, other)
    with RankPool(timeout=200) as pool:
        for options, expected in ((None, None), ({}, PRESET)):
            method, resumed, _ = pool.run(trained, 2, (tmp_path, kind, options, str(tmp_path / "a/checkpoint-8")))[0]
            assert method == expected
            assert resumed == pytest.approx(loss, abs=0.3 * gain)  # The lost look-ahead is 5 of so few steps.


def with_flag(rank, root, kind):
    try:
        with small.as_on_gpus(kind, "ab"):
            trainer = small.trainer_of(root, small.Setup(kind, {"algorithm": "sparse", "tau": 0.5}, hosts="ab"))
            trainer.train()
            return outcome_of(trainer)[0]
    finally:
        revert_patches()


@pytest.mark.parametrize("kind", ["fsdp", "zero3"])
def test_the_trainers_flag_keeps_the_model_sharded_across_hosts(deepspeed_ranks, tmp_path, kind):
    small.save_base(tmp_path)
    assert deepspeed_ranks.run(with_flag, 2, (tmp_path, kind)) == [PRESET] * 2


class Delays(TrainerCallback):
    """Notes after each step whether this rank still holds any gradient."""

    def __init__(self, trainer):
        self.trainer = trainer
        self.steps = []

    def on_step_end(self, *_, **__):
        self.sparse = attachment_of(self.trainer.model_wrapped).state.sparse
        of_replicas = any(delayed._delayed for delayed in self.sparse._replicas.values())
        self.steps.append(of_replicas or any(sums.filled for sums in self.sparse.carry._sums.values()))


def with_the_preset(rank, root, kind):
    arguments = {"max_steps": 16, "save_strategy": "no", "eval_strategy": "no", "learning_rate": 1e-5}
    setup = small.Setup(kind, {}, hosts="ab", shared_folder=True, arguments=arguments)
    with small.as_on_gpus(kind, "ab"), link(transfer=9.0), launcher(host_size=1, algorithm="sparse"):
        os.environ["ACCELERATE_BYPASS_DEVICE_MAP"] = "true"
        args = TrainingArguments(**small.arguments_of(root, setup))
        trainer = Trainer(AutoModelForCausalLM.from_pretrained(root / "base"), args, train_dataset=small.ROWS)
        trainer.add_callback(delays := Delays(trainer))
        trainer.train()
        assert delays.steps == [False] * 2 + [True] * 13 + [False]
        assert delays.sparse.auto.steps_left is None
        assert delays.sparse.period == 2  # the most for 16 steps
        return torch.cat([weight.flatten() for weight in small.whole_weights(trainer.model).values()])


@pytest.mark.parametrize("kind", quick(["ddp", "fsdp"], ["ddp", "fsdp", "zero2", "zero3"]))
def test_a_run_starts_with_its_final_share_and_ends_with_nothing_delayed(deepspeed_ranks, tmp_path, kind):
    small.save_base(tmp_path)
    assert torch.equal(*deepspeed_ranks.run(with_the_preset, 2, (tmp_path, kind)))
