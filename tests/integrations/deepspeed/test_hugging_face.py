"""DeepSpeed inside Accelerate and the Trainer: nothing but the block in its settings is needed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from transformers import TrainerCallback

from decent_opt.communication import time_limit
from decent_opt.testing import RankPool
from tests.helpers.training import flat
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.small_deepspeed import Cell, launched_for_deepspeed
from tests.integrations.hugging_face.small_trainer import NEW, Texts, gpt2

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(200)
CELL = Cell(accumulation=2)
needs_new = pytest.mark.skipif(not NEW, reason="a Trainer with DeepSpeed needs a newer transformers")


# -- Accelerate ----------------------------------------------------------------------------------------------------


def with_accelerate(rank: int, how: str, folder: str) -> tuple[Tensor, int, bool]:
    """Return the weights and round count after seven steps, and whether a checkpoint restores the weights exactly."""
    from accelerate import Accelerator
    from accelerate.utils import DeepSpeedPlugin

    from decent_opt.integrations.accelerate import prepare

    with launched_for_deepspeed():
        settings = small.settings(CELL, small.block_of(CELL) if how == "block" else None)
        accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=settings))
        assert accelerator.num_processes == 2
        plain = small.net()
        config = small.block_of(CELL) if how == "config" else None
        model, optimizer = prepare(accelerator, plain, small.sgd(plain), config=config)
        for micro in range(14):
            with accelerator.accumulate(model):
                accelerator.backward(small.loss(model, rank, micro))
                optimizer.step()
                optimizer.zero_grad()
        weights, rounds = small.weights(model), model.decent.rounds.group["decent_round"]
        accelerator.save_state(folder)
        model.consensus_()
        accelerator.load_state(folder)
        back = torch.equal(small.weights(model), weights)
        model.decent.close()
    return weights, rounds, back


def without_accelerate(rank: int) -> Tensor:
    engine = small.engine_of(CELL, small.settings(CELL, small.block_of(CELL)))
    for _ in small.train(engine, CELL, rank, range(7)):
        pass
    weights = small.weights(engine)
    engine.decent.close()
    return weights


@pytest.mark.parametrize("how", [pytest.param("block", marks=pytest.mark.long), "config"])
def test_accelerate_needs_nothing_but_the_block(deepspeed_ranks: RankPool, tmp_path: Path, how: str) -> None:
    found = deepspeed_ranks.run(with_accelerate, 2, (how, str(tmp_path)))
    expected = deepspeed_ranks.run(without_accelerate, 2)
    for (weights, rounds, back), weights_without in zip(found, expected, strict=True):
        assert torch.equal(weights, weights_without)
        assert rounds == 3
        assert back
    assert not torch.equal(found[0][0], found[1][0])


# -- the Trainer ---------------------------------------------------------------------------------------------------


def with_trainer(rank: int, how: str, folder: str, resume: bool) -> dict[str, Any]:
    """Eight steps, saved and evaluated at the fourth and at the last; weights before and after the final average."""
    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments

    settings: dict[str, Any] = {"zero_optimization": {"stage": 0}, "zero_allow_untested_optimizer": True}
    settings |= {"train_micro_batch_size_per_gpu": "auto", "gradient_accumulation_steps": "auto"}
    block = {"algorithm": "pd", "period": 3, "timeout": 60}
    if how == "block":
        settings["decent_opt"] = block
    with launched_for_deepspeed():
        arguments = DecentTrainingArguments(
            output_dir=folder, max_steps=8, per_device_train_batch_size=2, report_to=[], disable_tqdm=True, seed=3,
            save_steps=4, eval_strategy="steps", eval_steps=4, logging_steps=4, deepspeed=settings, optim="sgd",
            learning_rate=0.1, dataloader_pin_memory=False, accelerator_config={"use_configured_state": True},
        )  # fmt: skip
        trainer = DecentTrainer(
            model=gpt2(),
            args=arguments,
            train_dataset=Texts(64),
            eval_dataset=Texts(8),
            decent_opt=block if how == "argument" else None,
        )
        agree, apart = trainer.decent.agree, []
        trainer.decent.agree = lambda: (apart.append(small.weights(trainer.deepspeed)), agree())  # type: ignore[method-assign]
        trainer.train(resume_from_checkpoint=f"{folder}/checkpoint-4" if resume else None)
        engine = trainer.deepspeed
        found = {"apart": apart[0], "equal": small.weights(engine), "log": trainer.state.log_history}
        found["rounds"] = engine.decent.rounds.group["decent_round"]
        engine.decent.close()
    return found


@needs_new
@pytest.mark.parametrize("how", ["block", pytest.param("argument", marks=pytest.mark.long)])
def test_the_trainer_mixes_evaluates_the_average_and_resumes(
    deepspeed_ranks: RankPool, tmp_path: Path, how: str
) -> None:
    first, second = deepspeed_ranks.run(with_trainer, 2, (how, str(tmp_path), False))
    assert first["rounds"] == second["rounds"] == 2
    assert not torch.equal(first["apart"], second["apart"])
    assert torch.equal(first["equal"], second["equal"])
    assert float((first["equal"] - (first["apart"] + second["apart"]) / 2).abs().max()) < 1e-6
    losses = [[entry["eval_loss"] for entry in found["log"] if "eval_loss" in entry] for found in (first, second)]
    assert losses[0] == losses[1]
    assert len(losses[0]) == 2
    assert any("decent/bytes_sent" in entry for entry in first["log"])
    resumed = deepspeed_ranks.run(with_trainer, 2, (how, str(tmp_path), True))
    for found, uninterrupted in zip(resumed, (first, second), strict=True):
        assert torch.equal(found["apart"], uninterrupted["apart"])
        assert found["rounds"] == 2
    # Only the uninterrupted run has averaged the replicas again after writing the checkpoint.
    before, after = logged(first["log"], "decent/bytes_sent")
    expected = [before, pytest.approx(after - first["equal"].nbytes, rel=0.01)]
    assert logged(resumed[0]["log"], "decent/bytes_sent") == expected


def logged(history: list[dict[str, float]], name: str) -> list[float]:
    return [entry[name] for entry in history if name in entry]


def with_deepspeeds_optimizer(rank: int, folder: str, block: dict[str, Any] | None, resume: bool) -> dict[str, Any]:
    """Four steps with an optimizer but no scheduler in the JSON, so the scheduler is created inside the engine."""
    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments

    settings: dict[str, Any] = {"zero_optimization": {"stage": 0}, **({"decent_opt": block} if block else {})}
    settings |= {"train_micro_batch_size_per_gpu": "auto", "gradient_accumulation_steps": "auto"}
    settings["optimizer"] = {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}
    with launched_for_deepspeed():
        arguments = DecentTrainingArguments(
            output_dir=folder, max_steps=4, per_device_train_batch_size=2, report_to=[], disable_tqdm=True, seed=3,
            save_steps=2, logging_steps=2, deepspeed=settings, learning_rate=0.01, gradient_accumulation_steps=2,
            dataloader_pin_memory=False, accelerator_config={"use_configured_state": True},
        )  # fmt: skip
        trainer = DecentTrainer(model=gpt2(width=32), args=arguments, train_dataset=Texts(64))
        trainer.train(resume_from_checkpoint=f"{folder}/checkpoint-2" if resume else None)
        decent = trainer.deepspeed.decent
        found = {"weights": flat(trainer.model), "log": trainer.state.log_history, "totals": decent.monitor.totals}
        decent.close()
    return found


@needs_new
def test_the_json_may_name_an_optimizer_without_a_scheduler(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    first, _ = deepspeed_ranks.run(
        with_deepspeeds_optimizer, 2, (str(tmp_path), {"algorithm": "pd", "period": 2}, False)
    )
    assert first["totals"]["gossip"].exchanges == 2
    assert logged(first["log"], "learning_rate") == pytest.approx([0.005, 0])  # DeepSpeed has stepped the scheduler


@needs_new
def test_the_trainer_resumes_the_quantized_allreduce_without_options(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    first, second = deepspeed_ranks.run(with_deepspeeds_optimizer, 2, (str(tmp_path), {"bits": 3}, False))
    assert torch.equal(first["weights"], second["weights"])
    total = first["totals"]["gradient"]
    assert total.exchanges == 4
    assert logged(first["log"], "decent/bytes_sent") == [total.bytes_sent / 2, total.bytes_sent]
    ratio = total.allreduce_bytes / total.bytes_sent
    assert logged(first["log"], "decent/compression_ratio") == pytest.approx([ratio, ratio])
    assert not list(tmp_path.glob("**/decent_rank_*"))
    resumed, _ = deepspeed_ranks.run(with_deepspeeds_optimizer, 2, (str(tmp_path), None, True))
    assert torch.equal(resumed["weights"], first["weights"])
    for name in ("decent/bytes_sent", "decent/compression_ratio"):
        assert logged(resumed["log"], name) == logged(first["log"], name)


def accelerate_with_allreduce(rank: int, folder: str) -> tuple[Tensor, Tensor, int]:
    """Return the weights after four steps, the same after a resume from the second, and the number of exchanges."""
    from accelerate import Accelerator
    from accelerate.utils import DeepSpeedPlugin

    from decent_opt.integrations.accelerate import prepare

    with launched_for_deepspeed():
        accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=small.settings(CELL, None)))
        plain = small.net()
        model, _ = prepare(accelerator, plain, small.sgd(plain), config={"bits": 4})

        def train(micro_batches: range) -> Tensor:
            for micro in micro_batches:
                with accelerator.accumulate(model):
                    accelerator.backward(small.loss(model, rank, micro))
            return flat(plain)

        train(range(4))
        accelerator.save_state(folder)
        weights = train(range(4, 8))
        exchanges = len(model.decent.monitor.records)
        accelerator.load_state(folder)
        resumed = train(range(4, 8))
        model.decent.close()
    return weights, resumed, exchanges


def test_accelerate_runs_the_quantized_allreduce(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    found = deepspeed_ranks.run(accelerate_with_allreduce, 2, (str(tmp_path),))
    for weights, resumed, exchanges in found:
        assert torch.equal(weights, found[0][0])
        assert torch.equal(resumed, weights)
        assert exchanges == 4


def with_the_best(rank: int, folder: str) -> dict[str, Any]:
    """Steps so long that the loss rises, in 16 bits; the best model is loaded at the end."""
    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainingArguments

    settings: dict[str, Any] = {"zero_optimization": {"stage": 0}, "zero_allow_untested_optimizer": True}
    settings |= {"train_micro_batch_size_per_gpu": "auto", "gradient_accumulation_steps": "auto"}
    settings |= {"bf16": {"enabled": True}, "decent_opt": {"algorithm": "pd", "period": 4}}
    seen: dict[str, Any] = {"saved": []}

    class Watching(TrainerCallback):
        def on_save(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
            seen["saved"].append(flat(model))

    with launched_for_deepspeed():
        arguments = DecentTrainingArguments(
            output_dir=folder, max_steps=6, per_device_train_batch_size=2, report_to=[], disable_tqdm=True, seed=3,
            save_steps=2, eval_strategy="steps", eval_steps=2, deepspeed=settings, optim="sgd", learning_rate=30.0,
            dataloader_pin_memory=False, accelerator_config={"use_configured_state": True}, bf16=True, use_cpu=True,
            load_best_model_at_end=True, lr_scheduler_type="constant", max_grad_norm=0,
        )  # fmt: skip
        trainer = DecentTrainer(
            model=gpt2(), args=arguments, train_dataset=Texts(64), eval_dataset=Texts(8), callbacks=[Watching()]
        )
        trainer.train()
        seen |= {"model": flat(trainer.model), "loss": trainer.evaluate()["eval_loss"], "state": trainer.state}
        seen["timeout"] = trainer.deepspeed.decent.rounds.transport.timeout == time_limit()
        trainer.deepspeed.decent.close()
    return seen


@needs_new
def test_the_best_model_is_the_same_on_all_workers(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    first, second = deepspeed_ranks.run(with_the_best, 2, (str(tmp_path),))
    assert torch.equal(first["model"], second["model"])
    assert first["state"].best_global_step < 6  # else nothing was loaded that differs from the end
    assert first["loss"] == second["loss"] == pytest.approx(first["state"].best_metric, rel=0.01)  # 8 bits a number
    for saved, other in zip(first["saved"], second["saved"], strict=True):
        assert torch.equal(saved, other)
    assert first["timeout"]
