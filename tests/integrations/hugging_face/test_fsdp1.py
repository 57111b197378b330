"""The Trainer and Accelerate with FSDP1 on two hosts, compared with the same script without decent-opt."""

import json
import os
from contextlib import contextmanager, nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from decent_opt._patching import revert_patches
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations.accelerate import prepare
from decent_opt.integrations.transformers import DecentTrainer
from decent_opt.launcher.install import apply_patches
from tests.integrations.hugging_face import sharded_trainer as small
from tests.integrations.hugging_face.environment import full_disk
from tests.integrations.hugging_face.small_trainer import NEW

pytestmark = [pytest.mark.long, pytest.mark.skipif(not NEW, reason="sharding on CPUs needs transformers 5")]


@contextmanager
def started(way, **options):
    with (
        small.as_on_gpus("fsdp", "ab"),
        mock.patch.dict(os.environ, DECENT_OPT_CONFIG=json.dumps(options)),
        # On CPUs, FSDP1 would free the weights that it offloads for a full state dict.
        mock.patch("torch.distributed.fsdp._flat_param.FlatParamHandle.to_cpu", return_value=nullcontext()),
        # It also relies on this method to copy, and would otherwise save Adam's second moment as the first too.
        mock.patch.object(torch.Tensor, "cpu", torch.Tensor.clone),
    ):
        if way == "launcher":
            apply_patches()
        try:
            yield
        finally:
            revert_patches()


def weights_of(model):
    with FSDP.summon_full_params(model):
        return {name: parameter.detach().clone() for name, parameter in model.named_parameters()}


def trained(root, way, checkpoint=None, files="FULL_STATE_DICT", **options):
    with started(way, **options):
        arguments = {"gradient_accumulation_steps": 2, "eval_on_start": True}
        settings = {"version": 1, "sync_module_states": False, "state_dict_type": files}
        setup = small.Setup("fsdp", {}, "ab", shared_folder=True, arguments=arguments, settings=settings)
        args = TrainingArguments(**small.arguments_of(root / way, setup))
        model = AutoModelForCausalLM.from_pretrained(root / "base")
        kind = DecentTrainer if way == "integration" else Trainer
        trainer = kind(model=model, args=args, train_dataset=small.ROWS, eval_dataset=small.ROWS[: small.EVALUATED])
        trainer.ref_model = FSDP(torch.nn.Linear(4, 4), device_id=torch.device("cpu"))
        trainer.train(checkpoint and str(root / checkpoint / "a/checkpoint-2"))
        if way != "plain":
            assert attachment_of(trainer.ref_model).has_collectives
            assert len(attachment_of(trainer.model).allreduce.monitor.records) == (2 if checkpoint else small.STEPS)
        return weights_of(trainer.model), small.logged(trainer.state.log_history, "eval_loss")[-1]


def fail_saves(rank, root):
    for name in ("pytorch_model_fsdp.bin", "optimizer.bin"):  # Rank 0 writes each between two gathers.
        with full_disk(lambda path: path.name == name), pytest.raises(OSError, match=r"No space .* \(rank 0\)"):  # noqa: B023
            trained(root, "integration")


def test_a_full_disk_raises_on_all_ranks(ranks, tmp_path):
    small.save_base(tmp_path)
    ranks.run(fail_saves, 2, (tmp_path,))


def compare_trainers(rank, root):
    plain, plain_loss = trained(root, "plain")
    # A sum of two gradients has only one order.
    assert small.are_equal(trained(root, "launcher", lossless=True)[0], plain)
    assert small.are_equal(trained(root, "plain", "launcher")[0], plain)
    assert small.are_equal(trained(root, "launcher", "plain", lossless=True)[0], plain)
    quantized, loss = trained(root, "integration")
    assert not small.are_equal(quantized, plain)
    assert small.are_equal(trained(root, "launcher", "integration")[0], quantized)
    assert loss == pytest.approx(plain_loss, rel=0.02)


def compare_sharded_files(rank, root):
    run = partial(trained, root, files="SHARDED_STATE_DICT", lossless=True)
    assert small.are_equal(run("launcher")[0], run("plain")[0])
    # Accelerate loads only the state that the new optimizer has, so neither of these equals the uninterrupted run.
    assert small.are_equal(run("launcher", "plain")[0], run("plain", "launcher")[0])


@pytest.mark.parametrize("compare", [compare_trainers, compare_sharded_files])
def test_the_trainer_matches_the_plain_one_and_shares_its_checkpoints(deepspeed_ranks, tmp_path, compare):
    small.save_base(tmp_path)
    deepspeed_ranks.run(compare, 2, (tmp_path,))


def loop(rank, root, way, use_orig_params):
    with started(way, lossless=True):
        plugin = FullyShardedDataParallelPlugin(
            fsdp_version=1, auto_wrap_policy="transformer_based_wrap", use_orig_params=use_orig_params
        )
        accelerator = Accelerator(fsdp_plugin=plugin, gradient_accumulation_steps=2)
        model = AutoModelForCausalLM.from_pretrained(root / "base")
        if not use_orig_params:  # The optimizer then needs the flat parameters.
            model = accelerator.prepare(model)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        if way == "integration" or use_orig_params:
            prepare_both = partial(prepare, accelerator) if way == "integration" else accelerator.prepare
            model, optimizer = prepare_both(model, optimizer)
        else:
            optimizer = accelerator.prepare(optimizer)
        for micro in range(6):
            with accelerator.accumulate(model):
                texts = small.TEXTS[4 * micro + 2 * rank :][:2]
                accelerator.backward(model(input_ids=texts, labels=texts).loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
            if micro == 1:
                accelerator.save_state(root / way)
            if micro == 3:
                accelerator.load_state(root / way)
        with FSDP.summon_full_params(model, recurse=False):  # as in TRL
            tokens = model.generate(texts, min_new_tokens=3, max_new_tokens=3)
        assert way == "plain" or len(attachment_of(model).allreduce.monitor.records) == 3
        return weights_of(model) | {"tokens": tokens}


def compare_loops(rank, root, use_orig_params):
    plain = loop(rank, root, "plain", use_orig_params)
    for way in ("launcher", "integration"):
        assert small.are_equal(loop(rank, root, way, use_orig_params), plain)


@pytest.mark.parametrize("use_orig_params", [True, False])
def test_accelerate_matches_the_plain_loop(deepspeed_ranks, tmp_path, use_orig_params):
    small.save_base(tmp_path)
    deepspeed_ranks.run(compare_loops, 2, (tmp_path, use_orig_params))
