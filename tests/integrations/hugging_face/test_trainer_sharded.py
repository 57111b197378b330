"""The Trainer with ZeRO or FSDP2 on two hosts of two ranks, mostly with one replica per host."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import Tensor
from transformers import Trainer, TrainerCallback

from decent_opt import ConfigError
from decent_opt.integrations.transformers import DecentTrainer
from decent_opt.testing import RankPool
from tests.helpers.combinations import quick
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.sharded_trainer import (
    BY_HOST,
    ONE_BIT,
    Setup,
    WeightsAtStart,
    are_equal,
    as_on_gpus,
    logged,
    save_base,
    saved_loss,
    shards_of,
    trainer_of,
    whole_weights,
)
from tests.integrations.hugging_face.small_trainer import NEW

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = [pytest.mark.timeout(200), pytest.mark.skipif(not NEW, reason="ZeRO and FSDP2 need transformers 5")]
METHODS = {"allreduce": BY_HOST, "1-bit": ONE_BIT}
KINDS = ("zero2", "zero3", "fsdp")
BF16 = {"bf16": True, "gradient_accumulation_steps": 2}
DEEPSPEEDS_ADAM = {"type": "AdamW", "params": {"lr": "auto", "weight_decay": "auto", "torch_adam": True}}
DEEPSPEEDS_SCHEDULER = {"type": "WarmupLR", "params": {"warmup_min_lr": 0.005, "warmup_max_lr": "auto"}}
WRAPPERS = r"base_model\.model\.|\.base_layer|\._checkpoint_wrapped_module"  # In the names of parameters.
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}
OWN_OFFLOADED_OPTIMIZER = {"zero_force_ds_cpu_optimizer": False}


@contextmanager
def broadcasts_between_hosts(hosts: str) -> Iterator[list[int]]:
    """Record the number of floating-point values in every broadcast whose group spans hosts."""
    sizes: list[int] = []
    broadcast = dist.ProcessGroup.broadcast

    def record(group: dist.ProcessGroup, tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if len({hosts[rank] for rank in dist.get_process_group_ranks(group)}) > 1:
            sizes.extend(t.numel() for t in tensors if t.is_floating_point())
        return broadcast(group, tensors, *args, **kwargs)

    with mock.patch.object(dist.ProcessGroup, "broadcast", record):
        yield sizes


# -- Training, saving and resuming ---------------------------------------------------------------------------------


def train_and_resume(rank: int, root: Path, setup: Setup) -> dict[str, Any]:
    start = WeightsAtStart()
    with broadcasts_between_hosts(setup.hosts) as broadcasts:
        with as_on_gpus(setup.kind, setup.hosts):
            trainer = trainer_of(root, setup)
            trainer.add_callback(start)
            trainer.train()
            found = {"start": start.weights, "end": whole_weights(trainer.model), "shards": shards_of(trainer)}
            found["log"] = trainer.state.log_history
            trainer.save_model(str(setup.folder(root) / "final"))
        with as_on_gpus(setup.kind, setup.hosts):
            trainer = trainer_of(root, replace(setup, arguments=setup.arguments | {"save_strategy": "no"}))
            trainer.train(str(setup.folder(root) / "checkpoint-2"))
            found |= {"resumed": whole_weights(trainer.model), "resumed log": trainer.state.log_history}
    return found | {"broadcast": sum(broadcasts)}


def check(pool: RankPool, root: Path, setup: Setup, shards: int = 2, is_saved: bool = True) -> None:
    save_base(root, setup.tied)
    found = pool.run(train_and_resume, len(setup.hosts), (root, setup))
    base = load_file(root / "base" / "model.safetensors")
    for own in found:
        assert own["shards"] == shards
        start = {re.sub(WRAPPERS, "", name): weight for name, weight in own["start"].items()}
        assert all(torch.equal(start[name], weight.to(start[name].dtype)) for name, weight in base.items())
        assert are_equal(own["end"], found[0]["end"])
        assert are_equal(own["resumed"], own["end"])
        if shards in (setup.hosts.count("a"), len(setup.hosts)):
            assert own["broadcast"] < 100  # No weights, also not to resume: the smallest matrix has 128 values.
    log = found[0]["log"]
    losses = logged(log, "eval_loss")
    assert losses[1] < losses[0] < saved_loss(root, root / "base")
    if is_saved:
        tolerance = 0.02 if setup.arguments.get("bf16") else 1e-5  # The saved model is evaluated in float32.
        assert saved_loss(root, root / "a" / "checkpoint-2") == pytest.approx(losses[0], abs=tolerance)
        assert saved_loss(root, root / "a" / "final") == pytest.approx(losses[1], abs=tolerance)
    ratio = logged(log, "decent/compression_ratio")[-1]
    if setup.options == ONE_BIT:
        # Two of the four steps end with a checkpoint, for which the replicas are averaged in float32.
        share_of_averages = 1 if setup.arguments.get("bf16") else 1 / 2
        assert 0 < 1 / ratio - share_of_averages < 1 / 6
    else:
        assert ratio > 1.5
    # Across hosts, a resumed run sends more, because it refills the weight cache.
    traffic = ("decent/bytes_sent", "decent/compression_ratio") if setup.options else ()
    for name in ("loss", "learning_rate", *traffic):
        assert logged(found[0]["resumed log"], name) == logged(log, name)
    assert not list(root.glob("b/**/*model.safetensors"))  # Resuming has not sent the weights to the second host.


@pytest.mark.parametrize("method", quick(["1-bit"], METHODS))
@pytest.mark.parametrize("kind", quick(["zero3", "fsdp"], KINDS))
def test_trains_saves_and_resumes_without_shared_folder(
    deepspeed_ranks: RankPool, tmp_path: Path, kind: str, method: str
) -> None:
    check(deepspeed_ranks, tmp_path, Setup(kind, METHODS[method]))


@pytest.mark.parametrize("kind", quick(["zero3"], KINDS))
def test_the_default_keeps_the_sharding(deepspeed_ranks: RankPool, tmp_path: Path, kind: str) -> None:
    check(deepspeed_ranks, tmp_path, Setup(kind, {}), shards=4)


VARIANTS: dict[str, dict[str, Any]] = {
    "zero1, shared folder": {"kind": "zero1", "shared_folder": True},
    "zero2, LoRA, bf16": {"kind": "zero2", "lora": True, "arguments": BF16},
    "zero2, offloading": {"kind": "zero2", "zero": OFFLOAD, "settings": OWN_OFFLOADED_OPTIMIZER},
    "zero3, LoRA, bf16, shared folder": {"kind": "zero3", "lora": True, "arguments": BF16, "shared_folder": True},
    "zero3, DeepSpeed's optimizer": {"kind": "zero3", "settings": {"optimizer": DEEPSPEEDS_ADAM}, "tied": True},
    "zero3, DeepSpeed's scheduler, offloading": {
        "kind": "zero3",
        "settings": {"optimizer": DEEPSPEEDS_ADAM, "scheduler": DEEPSPEEDS_SCHEDULER} | OWN_OFFLOADED_OPTIMIZER,
        "zero": OFFLOAD | {"offload_param": {"device": "cpu"}},
    },
    "fsdp, LoRA, bf16, shared folder": {"kind": "fsdp", "lora": True, "arguments": BF16, "shared_folder": True},
    "fsdp, loading on one rank": {"kind": "fsdp", "settings": {"cpu_ram_efficient_loading": True}, "tied": True},
    "fsdp, interleaved ranks": {"kind": "fsdp", "hosts": "abab", "settings": {"activation_checkpointing": True}},
}


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("variant", VARIANTS)
def test_variants(deepspeed_ranks: RankPool, tmp_path: Path, variant: str, method: str) -> None:
    check(deepspeed_ranks, tmp_path, Setup(options=METHODS[method], **VARIANTS[variant]))


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    "variant",
    [
        {"kind": "fsdp", "settings": {"state_dict_type": "SHARDED_STATE_DICT"}},
        {"kind": "fsdp", "settings": {"state_dict_type": "SHARDED_STATE_DICT"}, "shared_folder": True},
        {"kind": "zero3", "zero": {"stage3_gather_16bit_weights_on_model_save": False}},
    ],
    ids=["fsdp", "fsdp, shared folder", "zero3"],
)
def test_checkpoints_of_shards_only(
    deepspeed_ranks: RankPool, tmp_path: Path, variant: dict[str, Any], method: str
) -> None:
    check(deepspeed_ranks, tmp_path, Setup(options=METHODS[method], **variant), is_saved=False)


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("kind", ["zero3", "fsdp"])
def test_a_shard_group_may_span_hosts(deepspeed_ranks: RankPool, tmp_path: Path, kind: str, method: str) -> None:
    setup = Setup(kind, METHODS[method] | {"shard_group_size": 2}, hosts="acde", shared_folder=True)
    check(deepspeed_ranks, tmp_path, setup)


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("kind", ["zero3", "fsdp"])
def test_hosts_with_one_rank_each(deepspeed_ranks: RankPool, tmp_path: Path, kind: str, method: str) -> None:
    check(deepspeed_ranks, tmp_path, Setup(kind, METHODS[method], hosts="ab"), shards=1)


# -- The best model, rotation and save_on_each_node ------------------------------------------------------------------


def with_the_best(rank: int, root: Path, setup: Setup) -> tuple[float, float]:
    with as_on_gpus(setup.kind):
        trainer = trainer_of(root, setup)
        trainer.train()
        assert trainer.state.best_global_step == 1
        trainer.save_model(str(setup.folder(root) / "final"))
        return trainer.evaluate()["eval_loss"], trainer.state.best_metric


@pytest.mark.long
@pytest.mark.parametrize("each_node", [False, True])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("kind", KINDS)
def test_all_hosts_end_with_the_best_model(
    deepspeed_ranks: RankPool, tmp_path: Path, kind: str, method: str, each_node: bool
) -> None:
    save_base(tmp_path)
    arguments = {"load_best_model_at_end": True, "greater_is_better": True, "metric_for_best_model": "loss"}
    arguments |= {"save_steps": 1, "eval_steps": 1, "max_steps": 3, "save_total_limit": 2}
    setup = Setup(kind, METHODS[method], arguments=arguments | {"save_on_each_node": each_node})
    for loss, best in deepspeed_ranks.run(with_the_best, 4, (tmp_path, setup)):
        assert loss == pytest.approx(best, abs=1e-5)
    for host in "ab":
        assert sorted(path.name for path in (tmp_path / host).glob("checkpoint-*")) == ["checkpoint-1", "checkpoint-3"]
        if host == "a" or each_node:
            assert saved_loss(tmp_path, tmp_path / host / "final") == pytest.approx(best, abs=1e-5)


# -- The meaning of the user's settings ----------------------------------------------------------------------------


def trained(rank: int, root: Path, setup: Setup, kind: Any = DecentTrainer) -> dict[str, Tensor]:
    with launched() if setup.kind == "ddp" else as_on_gpus(setup.kind, setup.hosts):
        trainer = trainer_of(root, setup, kind)
        trainer.train()
        return whole_weights(trainer.model)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_batch_size_and_learning_rate_keep_their_meaning(deepspeed_ranks: RankPool, tmp_path: Path, kind: str) -> None:
    save_base(tmp_path)
    sgd = {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0.0, "gradient_accumulation_steps": 2}
    setup = Setup(kind, BY_HOST, arguments=sgd | {"save_strategy": "no", "eval_strategy": "no"})
    ddp = replace(setup, kind="ddp", arguments=setup.arguments | {"use_cpu": True})
    exact = deepspeed_ranks.run(trained, 4, (tmp_path, ddp, Trainer))[0]
    ours = deepspeed_ranks.run(trained, 4, (tmp_path, setup))[0]
    for name, start in load_file(tmp_path / "base" / "model.safetensors").items():
        step = (ours[name] - start).flatten()
        exact_step = (exact[name] - start).flatten()
        # Quantization adds noise, but hardly any along the exact step.
        assert float(step.dot(exact_step) / exact_step.dot(exact_step)) == pytest.approx(1, abs=0.05)
        assert (step - exact_step).norm() < 0.25 * exact_step.norm()


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_one_host_matches_plain_training(tmp_path: Path, kind: str) -> None:
    save_base(tmp_path)
    setup = Setup(kind, ONE_BIT, hosts="aa", arguments={"include_num_input_tokens_seen": "all"})
    with RankPool(timeout=150) as pool:  # New processes, in which nothing is patched yet.
        with_plain_arguments = pool.run(trained_plainly, 2, (tmp_path, setup))
        ours = pool.run(trained, 2, (tmp_path, setup))
    assert are_equal(ours[0], with_plain_arguments[0])


def trained_plainly(rank: int, root: Path, setup: Setup) -> dict[str, Tensor]:
    with mock.patch("decent_opt.integrations.transformers.prepare_for_sharding"):
        return trained(rank, root, setup, Trainer)


def state_at_step_2(rank: int, root: Path, kind: Any, resume: bool) -> dict[str, Tensor]:
    """Return the weights and Adam's first moments when they are saved, or after they have been loaded."""
    found: dict[str, Tensor] = {}

    class Record(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, model: Any, optimizer: Any, **kwargs: Any) -> None:
            if state.global_step == 2:
                found.update(whole_weights(model))
                for name, parameter in model.named_parameters():
                    found[f"moment of {name}"] = optimizer.state[parameter]["exp_avg"].full_tensor()

    with as_on_gpus("fsdp"):
        trainer = trainer_of(root, Setup("fsdp", BY_HOST, shared_folder=True, arguments={"max_steps": 3}), kind)
        trainer.add_callback(Record())
        trainer.train(str(root / "a" / "checkpoint-2") if resume else None)
    return found


@pytest.mark.long
def test_fsdp_checkpoints_are_exchanged_with_a_plain_trainer(tmp_path: Path) -> None:
    save_base(tmp_path)
    with RankPool(timeout=150) as pool:
        for first, second in [(Trainer, DecentTrainer), (DecentTrainer, Trainer)]:
            saved = pool.run(state_at_step_2, 4, (tmp_path, first, False))[0]
            assert saved
            assert all(are_equal(loaded, saved) for loaded in pool.run(state_at_step_2, 4, (tmp_path, second, True)))


# -- Less common calls ---------------------------------------------------------------------------------------------


def evaluate_and_train_twice(rank: int, root: Path, setup: Setup) -> list[float]:
    class OnMainProcess(TrainerCallback):
        def on_epoch_end(self, *args: Any, **kwargs: Any) -> None:
            pass

    with as_on_gpus(setup.kind):
        trainer = trainer_of(root, setup)
        if rank == 0:
            trainer.add_callback(OnMainProcess())
        # Plain transformers cannot evaluate with ZeRO and train afterward.
        losses = [trainer.evaluate()["eval_loss"]] if setup.kind == "fsdp" else []
        for _ in range(2 if setup.kind == "fsdp" else 1):
            trainer.train()
            losses.append(trainer.evaluate()["eval_loss"])
        return losses


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("kind", ["zero3", "fsdp"])
def test_evaluating_first_and_training_again(deepspeed_ranks: RankPool, tmp_path: Path, kind: str, method: str) -> None:
    save_base(tmp_path)
    setup = Setup(kind, METHODS[method] | {"exact_checkpoints": False})
    found = deepspeed_ranks.run(evaluate_and_train_twice, 4, (tmp_path, setup))
    assert all(losses == found[0] == sorted(set(losses), reverse=True) for losses in found)
    assert saved_loss(tmp_path, tmp_path / "a" / "checkpoint-4") == pytest.approx(found[0][-1], abs=1e-5)


def problems(rank: int, root: Path) -> None:
    class TooLarge(DecentTrainer):
        def training_step(self, *args: Any, **kwargs: Any) -> Tensor:
            raise torch.OutOfMemoryError("CUDA out of memory.")

    setup = Setup("fsdp", BY_HOST)
    with as_on_gpus("fsdp"), pytest.raises(torch.OutOfMemoryError, match=r"set shard_group_size .* such as 4"):
        trainer_of(root, setup, TooLarge).train()
    with as_on_gpus("fsdp", "aaab"), pytest.raises(ConfigError, match=r"got \[3, 1\]. Set shard_group_size"):
        trainer_of(root, setup)
    with as_on_gpus("fsdp"), pytest.raises(ConfigError, match="shard_group_size must be a divisor of the 4 ranks"):
        trainer_of(root, replace(setup, options={"shard_group_size": 3}))


def test_errors_name_shard_group_size(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    save_base(tmp_path)
    deepspeed_ranks.run(problems, 4, (tmp_path,))


def resumed_weights(rank: int, root: Path, setup: Setup) -> list[list[float]]:
    with as_on_gpus(setup.kind):
        trainer = trainer_of(root, setup)
        trainer.train(resume_from_checkpoint=f"{trainer.args.output_dir}/checkpoint-2")
        return [parameter.flatten().tolist() for parameter in trainer.model.parameters()]


@pytest.mark.long
def test_a_new_host_fetches_its_zero_replica(deepspeed_ranks: RankPool, tmp_path: Path) -> None:
    save_base(tmp_path)
    setup = Setup("zero2", BY_HOST)
    deepspeed_ranks.run(trained, 4, (tmp_path, setup))
    expected = deepspeed_ranks.run(resumed_weights, 4, (tmp_path, setup))
    shutil.rmtree(tmp_path / "b")
    assert deepspeed_ranks.run(resumed_weights, 4, (tmp_path, setup)) == expected
