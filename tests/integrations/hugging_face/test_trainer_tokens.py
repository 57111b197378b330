"""`average_tokens_across_devices` in a Trainer with local steps."""

from __future__ import annotations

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
from tests.integrations.hugging_face.environment import flat, launched
from tests.integrations.hugging_face.small_trainer import Texts, arguments, gpt2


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


def train_with_a_period(rank: int, folder: Path) -> dict[str, Any]:
    return train(folder, decent_opt='{"algorithm": "pd", "period": 2}')


def test_longer_period_disables_token_averaging_with_warning(ranks: RankPool, tmp_path: Path) -> None:
    first, second = ranks.run(train_with_a_period, 2, (tmp_path,))
    assert first["divisors"] == first["own"]
    assert first["warnings"] == ["workers with period=2 do not wait for each other at every step"]
    assert second["warnings"] == []


def train_with_cpd(rank: int, folder: Path) -> dict[str, Any]:
    return train(folder, decent_opt="cpd")


def test_automatic_period_disables_token_averaging(ranks: RankPool, tmp_path: Path) -> None:
    first, _ = ranks.run(train_with_cpd, 2, (tmp_path,))
    assert first["divisors"] == first["own"]
