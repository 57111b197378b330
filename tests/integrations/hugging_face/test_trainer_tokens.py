"""`average_tokens_across_devices` in a Trainer with local steps."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from decent_opt.integrations._internal.hugging_face import token_average
from decent_opt.integrations.accelerate import decentralized
from decent_opt.integrations.transformers import DecentTrainer
from decent_opt.testing import RankPool
from tests.helpers.training import flat
from tests.integrations.hugging_face import sharded_trainer as small
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.small_trainer import NEW, Texts, arguments, gpt2


def train(folder: Path, resume: Path | None = None, **options: Any) -> dict[str, Any]:
    """Train 4 steps. Return the model, the warnings, and per step this rank's tokens and the divisor of its loss."""
    with launched(), mock.patch.object(token_average.logger, "warning") as warning:
        options.setdefault("decent_opt", None if resume else "onebit")
        args = arguments(folder, max_steps=4, save_strategy="steps", save_steps=2, **options)
        trainer = DecentTrainer(model=gpt2(), args=args, train_dataset=Texts(64))
        with mock.patch.object(trainer, "training_step", wraps=trainer.training_step) as steps:
            trainer.train(resume_from_checkpoint=resume and str(resume))
        dist.barrier()
        decentralized(trainer.optimizer).close()
    calls = [call.args for call in steps.call_args_list]
    return {
        "model": flat(trainer.model),
        "warnings": [call.args[1] for call in warning.call_args_list],
        "own": [int(batch["labels"].ne(-100).sum()) for _, batch, _ in calls],
        "divisors": [int(tokens) for *_, tokens in calls],
    }


def train_and_resume(rank: int, folder: Path, averages: bool) -> tuple[dict[str, Any], dict[str, Any]]:
    first = train(folder / "first", average_tokens_across_devices=averages)
    return first, train(folder / "resumed", folder / "first" / "checkpoint-2")


@pytest.mark.parametrize("averages", [True, pytest.param(False, marks=pytest.mark.long)])
def test_onebit_honors_token_averaging_and_resumes(ranks: RankPool, tmp_path: Path, averages: bool) -> None:
    (first, resumed), (other, _) = ranks.run(train_and_resume, 2, (tmp_path, averages))
    of_both = [one + two for one, two in zip(first["own"], other["own"], strict=True)]
    assert first["divisors"] == (of_both if averages else first["own"])
    assert first["warnings"] == []
    assert torch.equal(resumed["model"], first["model"])
    assert ["was trained without it" in text for text in resumed["warnings"]] == ([] if averages else [True])


def train_with(rank: int, folder: Path, options: dict[str, Any], accumulation: int) -> dict[str, Any]:
    return train(folder, decent_opt=json.dumps(options), gradient_accumulation_steps=accumulation)


@pytest.mark.parametrize(
    ("options", "accumulation"),
    [({"algorithm": "cpd"}, 1), ({"algorithm": "pd", "period": 2}, 1), ({"algorithm": "cpd", "period": 4}, 2)],
    ids=str,
)
def test_all_tokens_of_a_step_weigh_the_same_with_any_period(
    ranks: RankPool, tmp_path: Path, options: dict[str, Any], accumulation: int
) -> None:
    first, second = ranks.run(train_with, 2, (tmp_path, options, accumulation))
    of_steps = torch.tensor([first["own"], second["own"]]).view(2, -1, accumulation).sum((0, 2))
    assert first["divisors"] == second["divisors"] == of_steps.repeat_interleave(accumulation).tolist()
    assert first["warnings"] == []


def mean_after_one_step(rank: int, root: Path, kind: str, options: dict[str, Any]) -> dict[str, torch.Tensor]:
    """Return the weights after one step of SGD on rows with 1 to 7 labels."""
    settings = {"max_steps": 1, "per_device_train_batch_size": 1, "optim": "sgd", "learning_rate": 1.0}
    settings |= {"max_grad_norm": 0, "save_strategy": "no", "eval_strategy": "no"}
    with small.as_on_gpus(kind):
        setup = small.Setup(kind, options, arguments=settings, settings={})
        trainer = small.trainer_of(root, setup)
        trainer.train_dataset = [
            {"input_ids": text, "labels": text.where(torch.arange(8) > 2 * index, -100)}
            for index, text in enumerate(small.TEXTS[:4])
        ]
        trainer.train()
        return small.whole_weights(trainer.model)


@pytest.mark.timeout(200)
@pytest.mark.skipif(not NEW, reason="sharding on CPUs needs transformers 5")
def test_sharded_workers_take_the_step_of_the_all_reduce_on_average(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    small.save_base(tmp_path)
    exact = {"algorithm": "pd", "period": 8, "warmup_steps": 2}
    expected = deepspeed_ranks.run(mean_after_one_step, 4, (tmp_path, "fsdp", exact | {"period": 1}))[0]
    found = deepspeed_ranks.run(mean_after_one_step, 4, (tmp_path, "fsdp", exact | {"warmup_steps": 0}))[0]
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)  # Sums have another order.
