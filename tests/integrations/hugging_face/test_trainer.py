"""The real Trainer on gloo ranks: equal to the loopback run, consensus for evaluation and saving, exact resume."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

from decent_opt import ConfigError, Decentralized
from decent_opt.checkpoint.files import Part, filled
from decent_opt.testing import RankPool, run_ranks, seeded
from tests.helpers.combinations import quick
from tests.helpers.training import flat, wait_for
from tests.integrations.hugging_face.environment import diff_of, launched, side, table
from tests.integrations.hugging_face.small_trainer import NEW, PERIOD, SGDM, STEPS, Texts, arguments, gpt2, trainer_of


def stay_apart(trainer: Any) -> None:
    """Stop where the last local step has left each worker."""
    trainer.decent.agree = trainer.decent.end = lambda: None


# -- the same as without a framework -----------------------------------------------------------------------------


def trained(rank: int, folder: str, options: dict[str, Any]) -> tuple[Tensor, list[dict[str, Tensor]]]:
    """Parameters afterwards, and every batch that this rank has seen."""
    from decent_opt.integrations.transformers import DecentTrainerMixin

    batches: list[dict[str, Tensor]] = []

    class Recording(DecentTrainerMixin, Trainer):
        def training_step(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Tensor:
            batches.append({name: value.clone() for name, value in inputs.items()})
            return super().training_step(model, inputs, *args, **kwargs)

    with launched():
        trainer = trainer_of(folder, kind=Recording, optimizer_cls_and_kwargs=SGDM, **options)
        stay_apart(trainer)
        trainer.train()
        return flat(trainer.model), batches


def by_hand(rank: int, batches: list[list[dict[str, Tensor]]], accumulate: int) -> Tensor:
    """The same on threads, without any framework: linear decay, clipped to norm 1, a step's tokens averaged."""
    model = gpt2()
    optimizer = Decentralized(SGDM[0](model.parameters(), **SGDM[1]), model=model, algorithm="pd", period=PERIOD)
    for step in range(STEPS):
        for group in optimizer.param_groups:
            group["lr"] = SGDM[1]["lr"] * (STEPS - step) / STEPS
        own = batches[rank][step * accumulate : (step + 1) * accumulate]
        # The Trainer counts the first position, too, in a model whose class is not called ...ForCausalLM.
        of_all = [batch for seen in batches for batch in seen[step * accumulate : (step + 1) * accumulate]]
        tokens = sum(int((batch["labels"] != -100).sum()) for batch in of_all) / len(batches)
        for batch in own:
            logits = model(input_ids=batch["input_ids"]).logits[:, :-1]
            losses = nn.functional.cross_entropy(
                logits.flatten(0, 1), batch["labels"][:, 1:].flatten(), ignore_index=-100, reduction="sum"
            )
            (losses / tokens).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return flat(model)


# The flag that transformers 4.57 calls gradient_checkpointing.
CHECKPOINTING = "activation_checkpointing"
if not hasattr(TrainingArguments, CHECKPOINTING):
    CHECKPOINTING = "gradient_checkpointing"
CELLS: dict[str, dict[str, Any]] = {
    "plain": {},
    "accumulation": {"gradient_accumulation_steps": 2},
    "activation checkpointing": {CHECKPOINTING: True},
    "compiled": {"torch_compile": True, "torch_compile_backend": "aot_eager"},
    "no unused parameters": {"ddp_find_unused_parameters": False},
}


@pytest.mark.parametrize(
    ("name", "n"),
    quick(
        [("activation checkpointing", 2)],
        [("plain", 4), ("accumulation", 4), *((name, 2) for name in CELLS)],
    ),
)
def test_the_trainer_equals_the_loopback_run(ranks: RankPool, tmp_path: Path, name: str, n: int) -> None:
    options = CELLS[name]
    results = ranks.run(trained, n, (str(tmp_path), options))
    batches = [seen for _, seen in results]
    assert not torch.equal(batches[0][0]["input_ids"], batches[1][0]["input_ids"])
    there = run_ranks(by_hand, n, "loopback", (batches, options.get("gradient_accumulation_steps", 1)))
    for rank in range(n):
        torch.testing.assert_close(results[rank][0], there[rank], rtol=0, atol=1e-5)
    assert not torch.equal(results[0][0], results[1][0])  # the last round was two steps ago


def clipped_norm(rank: int, folder: str) -> float:
    """Return the norm of the last gradient that SGD steps with, after the Trainer has clipped pure noise to 1."""
    norms = []

    class Measuring(TrainerCallback):
        def on_pre_optimizer_step(self, *args: Any, model: nn.Module, **kwargs: Any) -> None:
            norms.append(float(torch.cat([p.grad.flatten() for p in model.parameters()]).norm()))

    noise = torch.Generator().manual_seed(rank)
    with launched():
        options = {"decent_opt": {"algorithm": "onebit"}, "optim": "sgd", "callbacks": [Measuring()]}
        trainer = trainer_of(folder, **options)
        for parameter in trainer.model.parameters():
            parameter.register_hook(lambda gradient: torch.randn(gradient.shape, generator=noise))
        trainer.train()
    return norms[-1]


def test_sgd_is_clipped_by_the_norm_of_the_mean(ranks: RankPool, tmp_path: Path) -> None:
    assert ranks.run(clipped_norm, 2, (str(tmp_path),)) == pytest.approx([2**0.5] * 2, rel=0.05)


# -- evaluation and saving ---------------------------------------------------------------------------------------


def evaluated(rank: int, folder: str) -> dict[str, Any]:
    """A run that evaluates and saves on the way, next to one that does not."""
    from transformers import AutoModelForCausalLM

    options: dict[str, Any] = {"optim": "adamw_torch", "learning_rate": 0.03, "max_steps": 12}
    watched = {
        "eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4, "logging_steps": 2,
        "load_best_model_at_end": True, "save_total_limit": 2, "per_device_eval_batch_size": 3,
        "decent_opt": {"exact_checkpoints": False},  # otherwise a save replaces each replica with the average
    }  # fmt: skip
    with launched():
        plain = trainer_of(folder, **options)
        stay_apart(plain)
        plain.train()
    with launched():
        trainer = trainer_of(folder, **options, **watched)
        apart: list[Tensor] = []
        agree = trainer.decent.agree
        trainer.decent.agree = lambda: (apart.append(flat(trainer.model)), agree())
        trainer.train()
        logs = trainer.state.log_history
        best = trainer.evaluate()["eval_loss"]
        losses = {entry["step"]: entry["eval_loss"] for entry in logs if "eval_loss" in entry}
        loaded = {}
        for path in sorted(Path(folder).glob("checkpoint-*")):
            fresh = trainer_of(folder, model=AutoModelForCausalLM.from_pretrained(path), per_device_eval_batch_size=3)
            loaded[int(path.name.partition("-")[2])] = fresh.evaluate()["eval_loss"]
    return {
        "unchanged": torch.equal(flat(plain.model), apart[0]),
        "apart": apart[0],
        "final": flat(trainer.model),
        "logs": [entry for entry in logs if "loss" in entry],
        "eval": losses,
        "loaded": loaded,
        "best": (best, trainer.state.best_metric, trainer.state.best_global_step),
    }


@pytest.mark.long
def test_evaluation_and_saving_see_the_average_and_leave_no_trace(ranks: RankPool, tmp_path: Path) -> None:
    results = ranks.run(evaluated, 4, (str(tmp_path),))
    for result in results:
        assert result["unchanged"]
        assert result["eval"] == results[0]["eval"]
        assert torch.equal(result["final"], results[0]["final"])
        assert result["eval"].keys() == {4, 8, 12}
        assert len(result["loaded"]) == 2  # save_total_limit
        for step, loss in result["loaded"].items():
            assert loss == pytest.approx(result["eval"][step], abs=1e-5)
        loss, metric, step = result["best"]
        assert metric == min(result["eval"].values())
        assert loss == pytest.approx(metric, abs=1e-5)
        assert step in result["loaded"]
    assert not torch.equal(results[0]["apart"], results[1]["apart"])
    # The numbers of the rounds are logged.
    logs = results[0]["logs"]
    model_bytes = sum(p.nbytes for p in gpt2().parameters())
    assert [entry["step"] for entry in logs] == [2, 4, 6, 8, 10, 12]
    # A round sends the model to two neighbors. An average sends 1.5 models, and one precedes and follows each save.
    models_sent = [entry["decent/bytes_sent"] / model_bytes for entry in logs]
    assert models_sent == pytest.approx([0, 2 + 1.5, 4 + 3, 4 + 4.5, 6 + 6, 8 + 7.5], rel=0.02)
    assert "decent/consensus_distance" not in logs[0]  # no round yet
    assert logs[-1]["decent/consensus_distance"] > 0
    # Of four workers a ring all-reduce sends 1.5 models a step.
    assert logs[-1]["decent/compression_ratio"] == pytest.approx(1.5 * 12 / models_sent[-1], rel=0.02)


def shown(rank: int, folder: str) -> str:
    import contextlib
    import io

    with launched(), contextlib.redirect_stdout(io.StringIO()) as output:
        trainer_of(folder, max_steps=4, logging_steps=4, disable_tqdm=False).train()
    return output.getvalue()


def test_progress_bar_shows_metrics(ranks: RankPool, tmp_path: Path) -> None:
    assert "'decent/bytes_sent': " in ranks.run(shown, 2, (str(tmp_path),))[0]


# -- interrupted and resumed -------------------------------------------------------------------------------------


def whole_and_resumed(rank: int, folder: str, options: dict[str, Any], lora: bool) -> dict[str, bool]:
    """Compare a run of 12 steps with a run that resumes from its checkpoint at step 7."""
    import random

    import numpy as np

    def model() -> nn.Module:
        return adapted(dropout=0.2) if lora else gpt2(dropout=0.2)

    def run(resume: str | None, skip: int) -> dict[str, Any]:
        with launched():
            trainer = trainer_of(
                folder, model=model(), max_steps=12, learning_rate=0.02, lr_scheduler_type="cosine", **options,
                save_strategy="steps", save_steps=7, eval_strategy="steps", eval_steps=5,
            )  # fmt: skip
            agree, last = trainer.decent.agree, dict[str, Any]()

            def look() -> None:
                inner = trainer.optimizer.optimizer
                inner.state_dict()  # brings a round in flight into the state
                last.update(
                    model=flat(trainer.model),
                    optimizer=torch.cat(
                        [torch.as_tensor(v).reshape(-1).double() for e in inner.state.values() for v in e.values()]
                    ),
                    groups=[{k: v for k, v in g.items() if k != "params"} for g in inner.param_groups],
                    generators=(torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()),
                    schedule=trainer.lr_scheduler.state_dict(),
                    bytes=trainer.decent.metrics.bytes_sent,
                    logged=[e["decent/bytes_sent"] for e in trainer.state.log_history if "decent/bytes_sent" in e],
                )
                agree()

            trainer.decent.agree = look
            torch.rand(skip + rank)  # the ranks' generators differ, and the resumed ones from the first ones
            trainer.train(resume_from_checkpoint=resume)
            return last | {"final": flat(trainer.model)}

    whole, resumed = run(None, 100), run(str(Path(folder) / "checkpoint-7"), 200)
    tensors = ("model", "optimizer", "final")
    same = {name: torch.equal(whole[name], resumed[name]) for name in tensors}
    return same | {name: whole[name] == resumed[name] for name in whole if name not in tensors}


RESUMED: dict[str, tuple[int, dict[str, Any], bool]] = {
    "AdamW": (2, {"optim": "adamw_torch"}, False),
    "accumulation, overlap": (2, {"gradient_accumulation_steps": 2, "decent_opt": {"overlap_steps": 2}}, False),
    "compressed": (4, {"optim": "adafactor", "decent_opt": {"algorithm": "cpd-paper", "compressor": "sign"}}, False),
    "outer momentum, bfloat16": (2, {"bf16": True, "decent_opt": {"outer_momentum": 0.5}}, False),
    "LoRA": (2, {"decent_opt": {"algorithm": "cpd-paper", "compressor": "topk:share=0.3"}}, True),
}


@pytest.mark.parametrize("name", quick(["accumulation, overlap", "LoRA"], RESUMED))
def test_resume_bit_exact(ranks: RankPool, tmp_path: Path, name: str) -> None:
    n, options, lora = RESUMED[name]
    for same in ranks.run(whole_and_resumed, n, (str(tmp_path), options, lora)):
        assert all(same.values()), same


def after_a_loss(rank: int, base: str, exact: bool) -> tuple[list[str], str, Tensor]:
    """Two machines without a shared folder, of which the first one is lost; what is left, what is said, and the end."""
    folder = Path(base, f"machine-{rank}")

    def run(steps: int, resume: str | None = None) -> Tensor:
        with launched():
            trainer = trainer_of(
                folder, max_steps=steps, save_strategy="steps", save_steps=3, save_on_each_node=True,
                decent_opt={"exact_checkpoints": exact},
            )  # fmt: skip
            trainer.args.distributed_state.local_process_index = 0  # each is the first one of its machine
            trainer.train(resume_from_checkpoint=resume)
            return flat(trainer.model)

    run(3)
    saved, said = folder / "checkpoint-3", ""
    left = sorted(path.name for path in saved.glob("*.safetensors"))
    if rank == 0:
        shutil.rmtree(folder)
    if exact:
        with pytest.raises(ConfigError) as error:
            run(6, str(saved))
        said = str(error.value)
        shutil.rmtree(saved / "decent_opt")
    return left, said, run(6, str(saved))


@pytest.mark.parametrize("exact", [True, pytest.param(False, marks=pytest.mark.long)])
def test_each_machine_keeps_the_model_if_asked(ranks: RankPool, tmp_path: Path, exact: bool) -> None:
    results = ranks.run(after_a_loss, 2, (str(tmp_path), exact))
    for rank, (left, said, _) in enumerate(results):
        assert left == ["model.safetensors"]
        if exact:
            assert "ranks [0] of 2 are missing" in said
            assert f"remove '{tmp_path}/machine-{rank}/checkpoint-3/decent_opt' on all machines" in said
    assert torch.equal(results[0][2], results[1][2])


def saved_again(rank: int, base: str) -> bool:
    """Two machines without a shared folder go back to their first checkpoint, and come by the second again."""
    folder, ends = Path(base, f"machine-{rank}"), []
    for resume in (None, str(folder / "checkpoint-3")):
        with launched():
            trainer = trainer_of(folder, max_steps=6, save_strategy="steps", save_steps=3)
            trainer.train(resume_from_checkpoint=resume)
            ends.append(flat(trainer.model))
    return torch.equal(*ends)


def test_each_machine_writes_over_its_parts(ranks: RankPool, tmp_path: Path) -> None:
    assert all(ranks.run(saved_again, 2, (str(tmp_path),)))


def kept(rank: int, base: str) -> list[str]:
    folder = Path(base, f"machine-{rank}")
    with launched():
        trainer_of(folder, max_steps=6, save_strategy="steps", save_steps=2, save_total_limit=2).train()
    return sorted(path.name for path in folder.glob("checkpoint-*"))


def test_each_machine_keeps_as_many_checkpoints_as_asked(ranks: RankPool, tmp_path: Path) -> None:
    assert ranks.run(kept, 2, (str(tmp_path),)) == [["checkpoint-4", "checkpoint-6"]] * 2


# -- adapters ----------------------------------------------------------------------------------------------------


def adapted(dropout: float = 0.0) -> nn.Module:
    from peft import LoraConfig, get_peft_model

    model = gpt2(dropout)
    with seeded(1):
        return get_peft_model(model, LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True))


def lora(rank: int, folder: str) -> dict[str, Any]:
    from peft import PeftModel

    with launched():
        model = adapted()
        before = {name: p.detach().clone() for name, p in model.named_parameters() if not p.requires_grad}
        trainer = trainer_of(
            folder, model=model, max_steps=6, learning_rate=0.05, save_strategy="steps", save_steps=5,
            eval_strategy="steps", eval_steps=5, per_device_eval_batch_size=3,
        )  # fmt: skip
        trainer.train()
        frozen = all(torch.equal(p, before[name]) for name, p in model.named_parameters() if name in before)
        records = [record for record in trainer.optimizer.optimizer.monitor.records if record.kind == "gossip"]
        logged = next(e["eval_loss"] for e in trainer.state.log_history if "eval_loss" in e)
        saved = PeftModel.from_pretrained(gpt2(), Path(folder) / "checkpoint-5")
        loaded = trainer_of(folder, model=saved, per_device_eval_batch_size=3).evaluate()["eval_loss"]
        part = Part(Path(folder) / "checkpoint-5" / "decent_opt", rank, 2)
        state = filled(part.rest, part.read(part.names))
    return {
        "frozen": frozen,
        "sent": [sum(record.bytes_sent.values()) for record in records],
        "adapters": sum(p.nbytes for p in model.parameters() if p.requires_grad),
        "base": sum(p.nbytes for p in before.values()),
        "losses": (logged, loaded),
        "part": sum(value.nbytes for name, value in state["model"].items() if name in dict(model.named_parameters())),
    }


def test_only_adapters_are_sent_and_base_is_unchanged(ranks: RankPool, tmp_path: Path) -> None:
    for result in ranks.run(lora, 2, (str(tmp_path),)):
        assert result["frozen"]
        assert len(result["sent"]) == 2
        for sent in result["sent"]:
            assert result["adapters"] < sent <= result["adapters"] + 64  # one message to the one neighbour: a header
        assert result["base"] > 10 * result["adapters"]
        assert result["part"] == result["adapters"]
        assert result["losses"][0] == pytest.approx(result["losses"][1], abs=1e-5)


# -- silence, flags, other ways in -------------------------------------------------------------------------------


def alone(rank: int, folder: str) -> float:
    """Rank 1 begins after rank 0 has done what comes before the round: a hidden wait would be a deadlock."""
    done = Path(folder) / "done"

    class Later(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if rank == 1 and state.global_step == 0:
                wait_for(done)
            if rank == 0 and state.global_step == 3:
                done.touch()

    with launched():
        model = gpt2()
        model.register_parameter("unused", nn.Parameter(torch.ones(3)))
        trainer = trainer_of(
            folder, model=model, callbacks=[Later()], max_steps=4, gradient_accumulation_steps=2, logging_steps=4,
            ddp_find_unused_parameters=True, decent_opt={"period": 4, "timeout": 60},
            average_tokens_across_devices=False,
        )  # fmt: skip
        trainer.train()
        assert trainer.model_wrapped.find_unused_parameters
        return float(flat(trainer.model).sum())


def test_between_rounds_nothing_is_sent(ranks: RankPool, tmp_path: Path) -> None:
    sums = ranks.run(alone, 2, (str(tmp_path),), timeout=60)
    assert sums[0] == sums[1]


def program(rank: int, folder: str) -> tuple[float, float, int, int]:
    """The program of the docs, before and after its diff, on the same data."""
    losses = []
    for sign in "-+":
        flags = (
            f"--output_dir {folder} --use_cpu --max_steps 6 --learning_rate 1e-3 --report_to none --save_strategy no"
        )
        flags += " --disable_tqdm true --per_device_train_batch_size 4"
        given = [
            *flags.split(),
            *(["--decent_opt", json.dumps({"algorithm": "pd", "period": PERIOD})] if sign == "+" else []),
        ]
        names: dict[str, Any] = {"flags": given, "model": gpt2(), "texts": Texts(64)}
        with launched():
            exec(compile(side(diff_of("python-api.md", "Trainer"), sign), "docs/python-api.md", "exec"), names)
        losses.append(names["loss"])
    inner = names["trainer"].optimizer.optimizer
    return *losses, inner.param_groups[0]["period"], inner.decent_round


def test_the_trainer_example_changes_by_at_most_three_lines_and_trains(ranks: RankPool, tmp_path: Path) -> None:
    diff = diff_of("python-api.md", "Trainer")
    assert max(sum(line.startswith(sign) for line in diff) for sign in "+-") <= 3
    results = ranks.run(program, 2, (str(tmp_path),))
    for before, after, period, rounds in results:
        assert (period, rounds) == (PERIOD, 2)
        assert after == pytest.approx(before, rel=0.02)  # six small steps from the same start
    assert results[0] == results[1]


def sequences(rank: int, folder: str) -> tuple[dict[str, Any], bool, int]:
    from transformers import (
        BartConfig,
        BartForConditionalGeneration,
        HfArgumentParser,
        Seq2SeqTrainer,
        Seq2SeqTrainingArguments,
    )

    from decent_opt.integrations.transformers import DecentArguments, DecentTrainerMixin

    @dataclass
    class Arguments(DecentArguments, Seq2SeqTrainingArguments):
        pass

    class Mine(DecentTrainerMixin, Seq2SeqTrainer):
        pass

    file = Path(folder) / f"{rank}.json"
    file.write_text(json.dumps({"algorithm": "pd", "period": 2, "warmup_steps": 1}))
    with launched(), seeded(0):
        flags = f"--output_dir {folder} --use_cpu --max_steps 4 --report_to none --disable_tqdm true --save_strategy no"
        flags += f" --predict_with_generate --generation_max_length 6 --eval_strategy steps --decent_opt {file}"
        (args,) = HfArgumentParser(Arguments).parse_args_into_dataclasses(flags.split())
        args.eval_steps = 3
        config = BartConfig(
            vocab_size=41, d_model=8, encoder_layers=1, decoder_layers=1, encoder_attention_heads=2,
            decoder_attention_heads=2, encoder_ffn_dim=8, decoder_ffn_dim=8, max_position_embeddings=16,
            bos_token_id=0, eos_token_id=2, pad_token_id=1, decoder_start_token_id=2, forced_eos_token_id=2,
        )  # fmt: skip
        data = Texts(32)
        trainer = Mine(
            BartForConditionalGeneration(config), args, train_dataset=data, eval_dataset=data,
            compute_metrics=lambda found: {"length": float(found.predictions.shape[1])},
        )  # fmt: skip
        trainer.train()
    logged = [entry for entry in trainer.state.log_history if "eval_loss" in entry]
    metrics = {name: logged[0][name] for name in ("eval_loss", "eval_length")}
    inner = trainer.optimizer.optimizer
    return metrics, inner.param_groups[0]["warmup_steps"] == 1, inner.decent_round


def test_the_mixin_works_over_a_sequence_to_sequence_trainer(ranks: RankPool, tmp_path: Path) -> None:
    results = ranks.run(sequences, 2, (str(tmp_path),))
    assert results[0] == results[1]
    metrics, warmed, rounds = results[0]
    assert warmed
    assert rounds == 2  # at steps 2 and 4
    assert metrics["eval_length"] > 0


def other_ways(rank: int, folder: str) -> dict[str, Any]:
    """An optimizer of ours; training on after training; a checkpoint of a plain Trainer."""
    from decent_opt import PDSGDM

    found: dict[str, Any] = {}
    plain = {"max_steps": 4, "save_strategy": "steps", "save_steps": 2}
    with launched():
        from decent_opt.integrations.transformers import DecentTrainer

        trainer = DecentTrainer(
            gpt2(), arguments(folder, **plain), train_dataset=Texts(64),
            optimizer_cls_and_kwargs=(PDSGDM, {"lr": 0.1, "period": 2}),
        )  # fmt: skip
        trainer.train()
        first = flat(trainer.model)
        trainer.train()
        inner = trainer.optimizer.optimizer
        found["ours"] = (type(inner).__name__, inner.param_groups[0]["period"], inner.decent_round)
        found["goes on"] = not torch.equal(first, flat(trainer.model))
        found["bytes"] = trainer.decent.metrics.bytes_sent == inner.monitor.bytes_sent > 0
    parts: dict[str, Any] = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "dataloader_pin_memory": False}
    with launched():
        args = TrainingArguments(output_dir=f"{folder}/plain", **plain, **parts)
        Trainer(gpt2(), args, train_dataset=Texts(64)).train()
        dist.barrier()
    with launched():
        trainer = trainer_of(f"{folder}/plain", max_steps=8)
        trainer.train(resume_from_checkpoint=True)
        found["from plain"] = (trainer.state.global_step, trainer.optimizer.optimizer.decent_step)
    return found


def test_own_optimizers_a_second_train_and_checkpoints_of_a_plain_trainer(ranks: RankPool, tmp_path: Path) -> None:
    for found in ranks.run(other_ways, 2, (str(tmp_path),)):
        assert found == {"ours": ("PDSGDM", 2, 4), "goes on": True, "bytes": True, "from plain": (8, 4)}


def by_itself(rank: int, folder: str) -> bool:
    results = []
    for kind in (Trainer, None):
        with launched():
            trainer = trainer_of(folder, kind=kind, model=gpt2(dropout=0.2), max_steps=6, eval_strategy="steps")
            trainer.train()
            results.append(flat(trainer.model))
    return torch.equal(*results)


def test_one_process_matches_plain_training(ranks: RankPool, tmp_path: Path) -> None:
    assert ranks.run(by_itself, 1, (str(tmp_path),)) == [True]


def half(rank: int, folder: str) -> tuple[Tensor, int]:
    with launched():
        # The second run asks for another period.
        own = {"period": dist.get_world_size()}
        trainer = trainer_of(folder, max_steps=8, save_strategy="steps", save_steps=4, decent_opt=own)
        kept = []
        stay_apart(trainer)
        begin = trainer.decent.begin
        trainer.decent.begin = lambda: (begin(), kept.append(flat(trainer.model)))
        trainer.train(resume_from_checkpoint=True if dist.get_world_size() == 2 else None)
        return kept[0], trainer.optimizer.param_groups[0]["period"]


def test_fewer_workers_resume_from_mean_with_new_options(ranks: RankPool, tmp_path: Path) -> None:
    from safetensors.torch import load_file

    ranks.run(half, 4, (str(tmp_path),))
    starts = ranks.run(half, 2, (str(tmp_path),))
    model = gpt2()
    model.load_state_dict(load_file(tmp_path / "checkpoint-8" / "model.safetensors"), strict=False)
    # The checkpoint's model is the mean of four in a ring's order, this one in the order of the files.
    for start, period in starts:
        assert period == 2
        torch.testing.assert_close(start, flat(model), rtol=0, atol=1e-6)


# -- what is refused ---------------------------------------------------------------------------------------------


class Stream(IterableDataset[dict[str, Tensor]]):
    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        return (Texts(8)[index] for index in range(8))


def refusals(folder: str) -> dict[str, Callable[[], object]]:
    """Row of the table in the docs -> what runs into it."""
    from decent_opt import PDSGDM
    from decent_opt.integrations._internal.hugging_face.checks import check_trainer
    from decent_opt.integrations.transformers import DecentTrainer, DecentTrainerMixin

    def on(change: Callable[[Any], object]) -> None:
        """A trainer of a kind that cannot be had on these ranks."""
        trainer = trainer_of(folder)
        change(trainer)
        check_trainer(trainer)

    class Own(DecentTrainerMixin, Trainer):
        def create_optimizer(self, *args: Any, **kwargs: Any) -> torch.optim.Optimizer:
            self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
            return self.optimizer

    return {
        "a model sharded by `distributed_config` or `tp_plan`": lambda: on(
            lambda t: setattr(t, "is_distributed_loading_by_transformers", True)
        ),
        "several GPUs in one process": lambda: on(lambda t: setattr(t.args, "_n_gpu", 2)),
        '`optim="lomo"`, `"adalomo"` or `"..._layerwise"`': lambda: trainer_of(folder, optim="lomo"),
        'local steps: `optim="schedule_free_..."`': lambda: trainer_of(folder, optim="schedule_free_adamw"),
        "local steps: GaLore or APOLLO with checkpoints": lambda: trainer_of(
            folder, optim="galore_adamw", save_strategy="steps"
        ),
        "local steps: `auto_find_batch_size`": lambda: trainer_of(folder, auto_find_batch_size=True),
        **(
            {"local steps: `enable_jit_checkpoint`": lambda: trainer_of(folder, enable_jit_checkpoint=True)}
            if NEW
            else {}
        ),
        "local steps: `include_num_input_tokens_seen`": lambda: trainer_of(folder, include_num_input_tokens_seen="all"),
        "local steps: `dispatch_batches=True`, the default for an `IterableDataset`": lambda: DecentTrainer(
            gpt2(), arguments(folder), train_dataset=Stream(), decent_opt="onebit"
        ),
        "local steps: `create_optimizer` returning another optimizer": lambda: trainer_of(folder, kind=Own).train(),
        "both `decent_opt` and a decent-opt optimizer": lambda: trainer_of(
            folder, optimizer_cls_and_kwargs=(PDSGDM, {"lr": 0.1})
        ).train(),
    }


def refused(rank: int, folder: str) -> dict[str, str]:
    messages = {}
    for name, runs_into in refusals(folder).items():
        with launched():
            try:
                runs_into()
            except ConfigError as error:
                messages[name] = str(error)
    return messages


def test_unsupported_setup_raises_with_advice(ranks: RankPool, tmp_path: Path) -> None:
    messages, others = ranks.run(refused, 2, (str(tmp_path),))
    assert messages == others
    advice = table("../integrations/README.md", "Trainer settings")
    if not NEW:
        del advice["local steps: `enable_jit_checkpoint`"]
    assert list(messages) == list(advice)
    for name, message in messages.items():
        assert all(part in message for part in advice[name]), (name, message)
        if name.startswith("local steps:"):
            assert 'algorithm="allreduce"' in message, (name, message)
