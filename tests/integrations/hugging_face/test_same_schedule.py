"""Trainers that would disagree on their collectives get one error on all ranks, and other differences are allowed."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from torch.utils.data import IterableDataset

from decent_opt.errors import Disagreement
from decent_opt.integrations.transformers import DecentTrainer
from decent_opt.testing import RankPool
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.small_trainer import Texts, arguments, gpt2

pytestmark = pytest.mark.timeout(200)

BATCH = "per_device_train_batch_size"
ACCUMULATION = "gradient_accumulation_steps"
EPOCHS = {"max_steps": -1, "num_train_epochs": 1}
EVALUATES = {"eval_strategy": "steps", "eval_steps": 2}
# The arguments of both ranks, and the one that differs with its values.
REFUSED = [
    (EPOCHS, BATCH, 2, 4),
    (EPOCHS, ACCUMULATION, 1, 2),
    (EPOCHS, "num_train_epochs", 1, 2),
    (EPOCHS, "len(train_dataset)", 32, 64),
    ({}, "max_steps", 4, 5),
    ({"max_steps": 12, "logging_strategy": "epoch"}, BATCH, 2, 4),
    ({"streams": True}, ACCUMULATION, 1, 2),  # Rank 0 broadcasts each micro-batch.
    ({}, "logging_steps", 1, 2),
    ({}, "save_strategy", "no", "epoch"),
    (EVALUATES, "eval_steps", 2, 3),
    (EVALUATES, "per_device_eval_batch_size", 2, 3),
    (EVALUATES | {"per_device_eval_batch_size": 2}, "len(eval_dataset)", 4, 8),
]
ALLOWED = [
    ({}, BATCH, 2, 4),
    ({}, ACCUMULATION, 1, 2),
    ({"streams": True, "accelerator_config": {"dispatch_batches": False}}, BATCH, 2, 4),
    ({}, "logging_steps", 10, 20),
    ({}, "save_steps", 1, 2),
    ({}, "per_device_eval_batch_size", 2, 3),
]


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return iter(Texts(64))

    def __len__(self) -> int:
        raise AttributeError("Ray's datasets say in this way that they have no length.")


def outcomes(rank: int, folder: Path, method: str, cases: list[Any]) -> list[Any]:
    results: list[Any] = []
    for shared, name, *values in cases:
        options = {"max_steps": 4, "decent_opt": json.dumps({"algorithm": method})} | shared | {name: values[rank]}
        train_set = Stream() if options.pop("streams", False) else Texts(options.pop("len(train_dataset)", 32))
        eval_set = Texts(options.pop("len(eval_dataset)", 6))
        with launched():
            args = arguments(folder / str(rank), **options)
            trainer = DecentTrainer(gpt2(), args, train_dataset=train_set, eval_dataset=eval_set)
            try:
                results.append((trainer.train().global_step, flat(trainer.model).tolist()))
            except Disagreement as error:
                results.append(str(error))
    return results


@pytest.mark.parametrize("method", ["allreduce", "cpd"])
def test_error_names_the_argument_and_its_values(ranks: RankPool, tmp_path: Path, method: str) -> None:
    cases = [case for case in REFUSED if method == "allreduce" or "streams" not in case[0]]
    first, second = ranks.run(outcomes, 2, (tmp_path, method, cases))
    assert first == second
    for (_, name, own, other), message in zip(cases, first, strict=True):
        assert message.endswith(f", got {name}={own!r} on rank 0 but {other!r} on rank 1.")


@pytest.mark.parametrize("method", ["allreduce", "cpd"])
def test_harmless_differences_train_one_model(ranks: RankPool, tmp_path: Path, method: str) -> None:
    first, second = ranks.run(outcomes, 2, (tmp_path, method, ALLOWED))
    assert first == second
    assert [result[0] for result in first] == [4] * len(ALLOWED)
