"""TRL's trainers keep their metrics, methods and overrides under the mixin."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from types import FunctionType
from typing import Any
from unittest import mock

import pytest

from decent_opt.exchange.attachment import attachment_of
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.sharded_trainer import (
    BY_HOST,
    ONE_BIT,
    Setup,
    arguments_of,
    as_on_gpus,
    logged,
    save_base,
    shards_of,
)
from tests.integrations.hugging_face.small_trainer import NEW, gpt2

pytest.importorskip("trl", reason="trl is not installed")
pytestmark = pytest.mark.timeout(200)


def tokenizer() -> Any:
    """Words "0" to "39" and an end; nothing is downloaded."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({"</s>": 0, **{str(i): i + 1 for i in range(40)}}, unk_token="</s>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>", pad_token="</s>", unk_token="</s>")


def dataset_of(kind: str) -> Any:
    from datasets import Dataset

    names = [str(i) for i in range(40)]
    if kind == "SFT":
        return Dataset.from_dict({"text": [" ".join(names[i : i + 5]) for i in range(32)]})
    chosen = [f" {name} {name}" for name in names[:32]]
    return Dataset.from_dict({"prompt": names[:32], "chosen": chosen, "rejected": [" 3 4"] * 32})


def trainer_of(kind: str, folder: str) -> Any:
    import trl

    from decent_opt.integrations.transformers import DecentTrainerMixin

    options: dict[str, Any] = {
        "output_dir": folder, "max_steps": 5, "per_device_train_batch_size": 2, "use_cpu": True, "report_to": [],
        "disable_tqdm": True, "dataloader_pin_memory": False, "max_length": 8, "eval_strategy": "steps",
        "eval_steps": 3, "save_steps": 3, "logging_steps": 1, "learning_rate": 0.01, "bf16": False,
        "gradient_checkpointing": False,
    }  # fmt: skip

    class Mine(DecentTrainerMixin, getattr(trl, f"{kind}Trainer")):
        pass

    data = dataset_of(kind)
    reference = {"ref_model": gpt2()} if kind == "DPO" else {}
    return Mine(
        model=gpt2(), args=getattr(trl, f"{kind}Config")(**options), train_dataset=data, processing_class=tokenizer(),
        eval_dataset=data.select(range(4)), decent_opt={"algorithm": "pd", "period": 2}, **reference,
    )  # fmt: skip


def trained(rank: int, kind: str, folder: str) -> dict[str, Any]:
    with launched():
        trainer = trainer_of(kind, folder)
        trainer.train()
        log = trainer.state.log_history
        return {
            "model": flat(trainer.model).tolist(),
            "rounds": trainer.optimizer.optimizer.decent_round,
            "evaluated": [entry["eval_loss"] for entry in log if "eval_loss" in entry],
            "theirs": any("mean_token_accuracy" in entry or "rewards/margins" in entry for entry in log),
            "ours": any("decent/bytes_sent" in entry for entry in log),
        }


@pytest.mark.parametrize("kind", quick(["SFT"], ["SFT", "DPO"]))
def test_trl_trainers_train_evaluate_and_log(ranks: RankPool, tmp_path: Path, kind: str) -> None:
    first, second = ranks.run(trained, 2, (kind, str(tmp_path)))
    assert first == second
    assert first["rounds"] == 2
    assert len(first["evaluated"]) == 1 + NEW  # after 3 steps, and in transformers 5 also at the end
    assert first["theirs"]
    assert first["ours"]
    assert (tmp_path / "checkpoint-3" / "decent_opt").is_dir()


def trained_in_shards(rank: int, kind: str, root: Path, setup: Setup) -> list[dict[str, float]]:
    import trl

    from decent_opt.integrations.transformers import DecentArguments, DecentTrainerMixin

    @dataclass
    class Arguments(DecentArguments, getattr(trl, f"{kind}Config")):
        pass

    class Mine(DecentTrainerMixin, getattr(trl, f"{kind}Trainer")):
        pass

    with as_on_gpus(setup.kind):
        given = arguments_of(root, setup) | {"max_length": 8, "bf16": False, "save_strategy": "no"}
        args = Arguments(decent_opt=json.dumps(setup.options), **given)
        data = dataset_of(kind)
        # TRL loads the model, and for DPO a reference model, in its constructor.
        trainer = Mine(
            str(root / "base"), args=args, train_dataset=data, eval_dataset=data, processing_class=tokenizer()
        )
        trainer.train()
        assert shards_of(trainer) == (2 if setup.options else 4)
        if not setup.options:  # Otherwise each of its forward passes would gather the weights across hosts.
            assert attachment_of(trainer.ref_model).sharded.active
        history: list[dict[str, float]] = trainer.state.log_history
        return history


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "setup"),
    [
        ("SFT", Setup("zero3", ONE_BIT)),
        ("DPO", Setup("zero3", BY_HOST)),
        ("DPO", Setup("zero2", BY_HOST)),
        ("DPO", Setup("fsdp", ONE_BIT)),
        ("DPO", Setup("zero3", {})),
        ("DPO", Setup("fsdp", {})),
    ],
    ids=lambda value: getattr(value, "kind", value),
)
def test_trainers_of_trl_train_in_shards(deepspeed_ranks: RankPool, tmp_path: Path, kind: str, setup: Setup) -> None:
    pytest.importorskip("deepspeed", reason="deepspeed is not installed")
    save_base(tmp_path)
    first, *others = deepspeed_ranks.run(trained_in_shards, 4, (kind, tmp_path, setup))
    losses = logged(first, "eval_loss")
    assert losses[1] < losses[0]
    assert all(logged(other, "eval_loss") == losses for other in others)
    assert logged(first, "decent/compression_ratio")[-1] > 1.5


def gathers_with_other_trl(rank: int, folder: str, change: str) -> tuple[int, list[float]]:
    """Return the all-gathers and the logged entropies, with a loss function as another version of TRL may have it."""
    import trl

    def compute_loss(self: Any, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        loss = model(**inputs).loss
        tokens, entropy, correct, total = (self.accelerator.gather(loss.new_tensor(rank + k)).sum() for k in range(4))
        self._metrics["train"]["entropy"].append((entropy / tokens).item() + (change == "formula" and rank == 1))
        self._metrics["train"]["mean_token_accuracy"].append((correct / tokens).item())
        self._total_train_tokens += total.item()
        self._metrics["train"]["num_tokens"] = [self._total_train_tokens]
        return loss / tokens if change == "loss" else loss

    module = vars(trl.trainer.sft_trainer)
    as_in_trl = FunctionType(compute_loss.__code__, module, closure=compute_loss.__closure__)
    with launched(), mock.patch.object(trl.SFTTrainer, "compute_loss", as_in_trl):
        trainer = trainer_of("SFT", folder)
        trainer.args.eval_strategy = trainer.args.save_strategy = "no"
        trainer.args.average_tokens_across_devices = False  # It gathers once per step.
        with mock.patch.object(trainer.accelerator, "gather", wraps=trainer.accelerator.gather) as gather:
            trainer.train()
    return gather.call_count, [entry["entropy"] for entry in trainer.state.log_history if "entropy" in entry]


@pytest.mark.parametrize(("change", "blocking_steps"), [("none", 1), ("formula", 5), ("loss", 5)])
def test_gathers_stay_blocking_if_trl_uses_them_otherwise(
    ranks: RankPool, tmp_path: Path, change: str, blocking_steps: int
) -> None:
    for rank, (gathers, entropies) in enumerate(ranks.run(gathers_with_other_trl, 2, (str(tmp_path), change))):
        assert gathers == 4 * blocking_steps
        assert entropies == [3.0 + (change == "formula" and rank == 1)] * 5
