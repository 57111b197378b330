"""torch's Muon with FSDP2 under the Trainer and Accelerate, which replace the parameters of a script's optimizer."""

from unittest import mock

import pytest
import torch
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from decent_opt.integrations._internal.fsdp import muon
from tests.helpers.own_layout import assert_same_on_all_ranks, launcher
from tests.helpers.torch_features import needs_muon
from tests.integrations.hugging_face import sharded_trainer as small
from tests.integrations.hugging_face.sharded_accelerators import accelerator_of
from tests.integrations.hugging_face.small_trainer import NEW

pytestmark = [pytest.mark.long, needs_muon, pytest.mark.skipif(not NEW, reason="FSDP2 needs transformers 5")]


def muon_of(model):
    return torch.optim.Muon([p for p in model.model.layers.parameters() if p.ndim == 2])


class MuonTrainer(Trainer):
    def create_optimizer(self, *_):
        self.optimizer = self.optimizer or muon_of(self.model)
        return self.optimizer


def with_trainer(root):
    setup = small.Setup("fsdp", {}, arguments={"max_steps": 2, "eval_strategy": "no", "save_strategy": "no"})
    args = TrainingArguments(**small.arguments_of(root, setup))
    trainer = MuonTrainer(AutoModelForCausalLM.from_pretrained(root / "base"), args, train_dataset=small.ROWS)
    trainer.train()
    return trainer.model


def with_accelerate(root):
    accelerator = accelerator_of("fsdp")
    model = AutoModelForCausalLM.from_pretrained(root / "base")
    model, *optimizers = accelerator.prepare(model, muon_of(model), torch.optim.AdamW(model.lm_head.parameters()))
    for texts in small.TEXTS[4 * accelerator.process_index :][:4].split(2):
        accelerator.backward(model(input_ids=texts, labels=texts).loss)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return model


def gathered_matrices(rank, root, script, options):
    spy = mock.patch.object(muon, "map_whole_matrices", side_effect=muon.map_whole_matrices)
    with small.as_on_gpus("fsdp"), launcher(**options), spy as gather:
        for weight in small.whole_weights(script(root)).values():
            assert_same_on_all_ranks(weight)
    return [len(call.args[1]) for call in gather.call_args_list]


@pytest.mark.parametrize("options", [{}, {"shard_group_size": "host"}], ids=str)
@pytest.mark.parametrize("script", [with_trainer, with_accelerate])
def test_each_matrix_is_gathered_once_per_step(deepspeed_ranks, tmp_path, script, options):
    small.save_base(tmp_path)
    assert deepspeed_ranks.run(gathered_matrices, 4, (tmp_path, script, options)) == [[7, 7]] * 4
