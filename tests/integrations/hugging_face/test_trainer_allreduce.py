"""The Trainer with the quantized all-reduce behaves like the plain one, and resumes with the saved method."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainerCallback

from decent_opt import ConfigError, Decentralized, Disagreement, QuantizedState, quantized_hook
from decent_opt.integrations.accelerate import decentralized
from decent_opt.integrations.transformers import DecentTrainer
from decent_opt.testing import RankPool
from tests.helpers.torch_features import muon_or_sgd
from tests.helpers.training import flat
from tests.integrations.hugging_face.environment import launched, on_hosts
from tests.integrations.hugging_face.small_trainer import NEW, Texts, arguments, gpt2

STEPS = 6
BITS_4 = {"bits": 4}
SAVING = {"save_strategy": "steps", "save_steps": 3}


class Stream(IterableDataset[dict[str, Tensor]]):
    def __iter__(self) -> Iterator[dict[str, Tensor]]:
        texts = Texts(64)
        return (texts[index] for index in range(len(texts)))


def trainer_of(folder: Path | str, config: Any, kind: Any = DecentTrainer, own: Any = None, **options: Any) -> Any:
    """Return a trainer with these decent-opt options, constructor arguments (`own`) and training arguments."""
    options = {"max_steps": STEPS, "logging_steps": 3, "learning_rate": 0.01} | options
    given = {"model": gpt2(dropout=0.1, width=32), "train_dataset": Texts(64), "eval_dataset": Texts(6)} | (own or {})
    if config is not None:
        given["decent_opt"] = config
    return kind(args=arguments(folder, **options), **given)


def logged(trainer: Any, name: str) -> list[float]:
    return [entry[name] for entry in trainer.state.log_history if name in entry]


def is_identical_on_all_ranks(model: torch.nn.Module) -> bool:
    everyone = [flat(model) for _ in range(dist.get_world_size())]
    dist.all_gather(everyone, flat(model))
    return all(torch.equal(one, everyone[0]) for one in everyone)


class CompareReplicas(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **kwargs: Any) -> None:
        assert is_identical_on_all_ranks(model)


def hooked_by_hand(folder: Path | str, own: Any = None, **options: Any) -> Any:
    """Return a plain Trainer that registers `quantized_hook` on its DDP model."""
    trainer = trainer_of(folder, None, Trainer, own, **options)

    class Register(TrainerCallback):
        def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
            trainer.model_wrapped.register_comm_hook(QuantizedState(bits=4), quantized_hook)

    trainer.add_callback(Register())
    return trainer


# -- like the plain Trainer --------------------------------------------------------------------------------------


def like_plain(rank: int, folder: str, streamed: bool, options: dict[str, Any]) -> None:
    own = {"train_dataset": Stream()} if streamed else {}
    with launched():
        plain = hooked_by_hand(folder, own, **options)
        plain.train()
    with launched():
        trainer = trainer_of(folder, BITS_4, own=own | {"callbacks": [CompareReplicas()]}, **options)
        trainer.train()
        assert torch.equal(flat(trainer.model), flat(plain.model))
        assert logged(trainer, "grad_norm") == logged(plain, "grad_norm")
        assert trainer.state.num_input_tokens_seen == plain.state.num_input_tokens_seen
        assert trainer.args.average_tokens_across_devices
        assert type(trainer.optimizer.optimizer) is type(plain.optimizer.optimizer)

        wrapper = decentralized(trainer.optimizer)
        total = wrapper.monitor.totals["gradient"]
        assert total.exchanges == wrapper.decent_step == STEPS
        assert logged(trainer, "decent/bytes_sent") == [total.bytes_sent / 2, total.bytes_sent]
        # Each of two workers would send its float32 gradients once per step.
        ratio = STEPS * flat(trainer.model).nbytes / total.bytes_sent
        assert logged(trainer, "decent/compression_ratio") == pytest.approx([ratio, ratio])
        assert ratio > 4
        assert logged(trainer, "decent/consensus_distance") == []
        if rank == 0:  # None of these is collective.
            with trainer.consensus_model(), wrapper.averaged():
                wrapper.consensus_()
                trainer.save_model()
        assert torch.equal(flat(trainer.model), flat(plain.model))
        wrapper.close()


def test_matches_plain_trainer_with_hook(ranks: RankPool, tmp_path: Path) -> None:
    options = {"gradient_accumulation_steps": 2, "eval_strategy": "steps", "eval_steps": 3}
    ranks.run(like_plain, 2, (str(tmp_path), False, options))


def test_supports_settings_that_local_steps_reject(ranks: RankPool, tmp_path: Path) -> None:
    options = {"include_num_input_tokens_seen": "all", "auto_find_batch_size": True}
    ranks.run(like_plain, 2, (str(tmp_path), True, options))


def with_scaler(rank: int, folder: str) -> None:
    class Overflowing(DecentTrainer):
        def compute_loss(self, *args: Any, **kwargs: Any) -> Any:
            loss = super().compute_loss(*args, **kwargs)
            return loss * 1e38 if rank == 1 and self.state.global_step == 2 else loss

    with launched():
        trainer = trainer_of(folder, BITS_4, Overflowing, {"callbacks": [CompareReplicas()]}, optim="adamw_torch")
        accelerator = trainer.accelerator
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)  # Accelerate makes one on GPUs only.
        accelerator.unscale_gradients = lambda: accelerator.scaler.unscale_(trainer.optimizer.optimizer)
        trainer.train()
        assert accelerator.scaler.get_scale() == 512
        assert trainer.lr_scheduler.last_epoch == STEPS - 1
        assert flat(trainer.model).isfinite().all()
        decentralized(trainer.optimizer).close()


def test_an_overflow_on_one_rank_skips_the_step_on_all(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(with_scaler, 2, (str(tmp_path),))


def with_own_optimizers(rank: int, folder: str) -> None:
    class TwoOptimizers(DecentTrainer):
        def create_optimizer(self, *args: Any, **kwargs: Any) -> Any:
            if self.optimizer is None:
                parameters = list(self.model.parameters())
                self.optimizer = torch.optim.AdamW([p for p in parameters if p.ndim != 2])
                muon = muon_or_sgd([p for p in parameters if p.ndim == 2])
                self.optimizer.register_step_post_hook(lambda *_: muon.step())
            return self.optimizer

    with launched():
        trainer = trainer_of(folder, None, TwoOptimizers, {"callbacks": [CompareReplicas()]}, max_steps=3)
        trainer.train()
        trainer.train()
        assert len(decentralized(trainer.optimizer).monitor.records) == 6
        decentralized(trainer.optimizer).close()
    model = trainer.model
    with launched():  # A second trainer for the same model, with a wrapper of the user's.
        wrapper = Decentralized(torch.optim.SGD(model.parameters(), lr=0.1), algorithm="allreduce", bits=2)
        own = {"model": model, "optimizers": (wrapper, None), "callbacks": [CompareReplicas()]}
        trainer = trainer_of(folder, None, own=own, max_steps=3)
        trainer.train()
        assert len(wrapper.monitor.records) == wrapper.decent_step == 3
        assert logged(trainer, "decent/bytes_sent") == [wrapper.monitor.bytes_sent]
        wrapper.close()


def test_own_optimizers_and_training_again(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(with_own_optimizers, 2, (str(tmp_path),))


def out_of_memory(rank: int, folder: str) -> None:
    class Small(DecentTrainer):
        def compute_loss(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            if len(inputs["input_ids"]) > 3:
                raise RuntimeError("CUDA out of memory.")
            return super().compute_loss(model, inputs, *args, **kwargs)

    with launched():
        options = {"auto_find_batch_size": True, "per_device_train_batch_size": 4, "max_steps": 3}
        trainer = trainer_of(folder, BITS_4, Small, {"callbacks": [CompareReplicas()]}, **options)
        trainer.train()
        assert len(decentralized(trainer.optimizer).monitor.records) == 3
        decentralized(trainer.optimizer).close()


def test_the_hook_follows_a_restart_with_a_smaller_batch(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(out_of_memory, 2, (str(tmp_path),))


def best_model(rank: int, folder: str, hosts: str) -> tuple[float, Any]:
    options = {"eval_strategy": "steps", "eval_steps": 3, "load_best_model_at_end": True, "learning_rate": 0.001}
    options |= {"metric_for_best_model": "loss", "greater_is_better": True, **SAVING}
    with launched(), on_hosts(hosts):
        trainer = trainer_of(Path(folder, hosts[rank]), BITS_4, own={"eval_dataset": Texts(64)}, **options)
        trainer.train()
        assert is_identical_on_all_ranks(trainer.model)
        decentralized(trainer.optimizer).close()
        return trainer.evaluate()["eval_loss"], trainer.state


@pytest.mark.parametrize("hosts", ["ab", pytest.param("aabb", marks=pytest.mark.long)])
def test_all_hosts_end_with_the_best_model(ranks: RankPool, tmp_path: Path, hosts: str) -> None:
    for loss, state in ranks.run(best_model, len(hosts), (str(tmp_path), hosts)):
        assert state.best_global_step == 3
        assert loss == state.best_metric


def just_in_time(rank: int, folder: str) -> None:
    with launched(), mock.patch("signal.signal"):
        trainer = trainer_of(folder, BITS_4, enable_jit_checkpoint=True, max_steps=3)

        class SaveAlone(TrainerCallback):
            def on_step_end(self, args: Any, state: Any, *_: Any, **kwargs: Any) -> None:
                if rank == 0 and state.global_step == 2:
                    with mock.patch.object(trainer, "store_flos"):  # The plain Trainer's only collective in a save.
                        trainer._save_checkpoint(trainer.model, None)

        trainer.add_callback(SaveAlone())
        trainer.train()
        decentralized(trainer.optimizer).close()


@pytest.mark.skipif(not NEW, reason="just-in-time checkpoints need transformers 5")
def test_saving_adds_no_collective(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(just_in_time, 2, (str(tmp_path),))
    assert (tmp_path / "checkpoint-2" / "trainer_state.json").is_file()


# -- checkpoints -------------------------------------------------------------------------------------------------


def run(folder: Path, config: Any, kind: Any = DecentTrainer, resume: Path | None = None, **more: Any) -> Any:
    options = SAVING | more
    with launched():
        trainer = hooked_by_hand(folder, **options) if kind is Trainer else trainer_of(folder, config, kind, **options)
        trainer.train(resume_from_checkpoint=resume)
        dist.barrier()
        if kind is not Trainer:
            decentralized(trainer.optimizer).close()
        return trainer


def warnings_of_method() -> Any:
    return mock.patch.object(logging.getLogger("decent_opt.integrations._internal.hugging_face.method"), "warning")


def exchanged_with_plain(rank: int, folder: str) -> None:
    root = Path(folder)
    ours = run(root / "ours", BITS_4)
    plain = run(root / "plain", None, Trainer)
    files = [{path.name for path in (root / name / "checkpoint-3").iterdir()} for name in ("ours", "plain")]
    assert files[0] == files[1] | {"decent_opt.json", "decent_save.json"}
    saved = [torch.load(root / name / "checkpoint-3" / "optimizer.pt") for name in ("ours", "plain")]
    assert saved[0]["param_groups"] == saved[1]["param_groups"]
    torch.testing.assert_close(saved[0]["state"], saved[1]["state"], rtol=0, atol=0)

    assert torch.equal(flat(run(root / "a", None, Trainer, root / "ours" / "checkpoint-3").model), flat(plain.model))
    resumed = run(root / "b", BITS_4, resume=root / "plain" / "checkpoint-3")
    assert torch.equal(flat(resumed.model), flat(ours.model))
    assert logged(resumed, "decent/compression_ratio") == pytest.approx(logged(ours, "decent/compression_ratio")[1:])


@pytest.mark.skipif(not NEW, reason="the plain Trainer of transformers 4 cannot resume on CPUs")
def test_checkpoints_are_exchanged_with_a_plain_trainer(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(exchanged_with_plain, 2, (str(tmp_path),))


def resumed_allreduce(rank: int, folder: str) -> None:
    root = Path(folder)
    checkpoint = root / "first" / "checkpoint-3"
    first = run(root / "first", {"bits": 2})
    resumed = run(root / "resumed", None, resume=checkpoint)
    assert torch.equal(flat(resumed.model), flat(first.model))
    assert decentralized(resumed.optimizer).decent_step == STEPS
    for name in ("decent/bytes_sent", "decent/compression_ratio"):
        assert logged(resumed, name) == logged(first, name)
    with warnings_of_method() as warning:
        other = run(root / "other", {"algorithm": "pd", "period": 3}, resume=checkpoint)
    assert warning.call_count == (rank == 0)
    assert decentralized(other.optimizer).decent_round == 1


@pytest.mark.parametrize("size", [2, pytest.param(3, marks=pytest.mark.long)])
def test_resumes_bit_exactly_without_repeating_options(ranks: RankPool, tmp_path: Path, size: int) -> None:
    ranks.run(resumed_allreduce, size, (str(tmp_path),))


def overwritten_on_other_host(rank: int, folder: str) -> None:
    own, other = (Path(folder, host) for host in ("ab"[rank], "ba"[rank]))
    run(own, BITS_4, learning_rate=0.1, seed=1)
    stale = (Path(folder, "a") / "checkpoint-3" / "optimizer.pt").read_bytes()
    later = run(other, BITS_4)
    # In this order, each rank's disk has a random state of the earlier save, and that of rank 0 all its files.
    assert torch.equal(flat(run(own, None, resume=own / "checkpoint-3").model), flat(later.model))

    if rank == 1:  # No ID shows this, as in a checkpoint of an earlier release.
        (own / "checkpoint-3" / "optimizer.pt").write_bytes(stale)
        (own / "checkpoint-3" / ".decent_copies").unlink()
    with pytest.raises(Disagreement, match="must resume with the same state, got different values of the optimizer's"):
        run(own, None, resume=own / "checkpoint-3")


def test_a_resume_never_mixes_two_saves(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(overwritten_on_other_host, 2, (str(tmp_path),))


def resumed_onebit(rank: int, folder: str) -> None:
    root = Path(folder)
    checkpoint = root / "first" / "checkpoint-3"
    first = run(root / "first", "onebit", average_tokens_across_devices=False)  # As in earlier releases.
    if rank == 0:
        (checkpoint / "decent_opt.json").unlink()  # Earlier releases did not write it.
    dist.barrier()
    resumed = run(root / "resumed", None, DecentTrainer, checkpoint)
    assert torch.equal(flat(resumed.model), flat(first.model))
    assert decentralized(resumed.optimizer).rounds.config.algorithm == "onebit"
    with pytest.raises(ConfigError, match=r'algorithm must not be "allreduce" to resume from .*checkpoint-3'):
        run(root / "refused", "allreduce", resume=checkpoint)

    run(root / "first", None, DecentTrainer)  # A new run overwrites the old one's checkpoints.
    assert not (checkpoint / "decent_opt").exists()
    assert json.loads((checkpoint / "decent_opt.json").read_text())["options"] == [{"algorithm": "allreduce"}]


def test_a_run_of_the_1_bit_sync_resumes_with_it_whatever_the_default(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(resumed_onebit, 2, (str(tmp_path),))


def disagreeing(rank: int, folder: str) -> None:
    with pytest.raises(Disagreement, match=r"algorithm must be the same on all ranks, .* 'allreduce'"):
        run(Path(folder), "allreduce" if rank else "onebit")


def test_ranks_that_choose_different_methods_raise(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(disagreeing, 2, (str(tmp_path),))


def alone(rank: int, folder: str) -> None:
    with launched():
        plain = trainer_of(folder, None, Trainer)
        plain.train()
    trainer = run(Path(folder), BITS_4)
    assert torch.equal(flat(trainer.model), flat(plain.model))
    assert logged(trainer, "decent/bytes_sent") == []


def test_one_process_is_plain_training(ranks: RankPool, tmp_path: Path) -> None:
    ranks.run(alone, 1, (str(tmp_path),))
