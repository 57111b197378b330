"""Full disks, slow hosts, timeouts and second engines with ZeRO or FSDP2 on two hosts of two ranks."""

import errno
import time
from pathlib import Path
from unittest import mock

import pytest
import torch
from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin

from decent_opt.communication import time_limit
from decent_opt.integrations.accelerate import prepare
from tests.integrations.hugging_face.environment import full_disk
from tests.integrations.hugging_face.sharded_trainer import BY_HOST, ONE_BIT, Setup, as_on_gpus, save_base, trainer_of
from tests.integrations.hugging_face.small_trainer import NEW

pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = [pytest.mark.timeout(200), pytest.mark.skipif(not NEW, reason="ZeRO and FSDP2 need transformers 5")]
KEEP_ONE = {"eval_strategy": "no", "logging_strategy": "no", "save_total_limit": 1, "max_steps": 2, "save_steps": 1}


def train_until_the_second_host_is_full(rank, root, kind, options):
    save = torch.save

    def save_or_fail(state, path, *args, **kwargs):
        if rank >= 2 and "checkpoint-2" in str(path) and "optim" in Path(path).name:
            time.sleep(0.5)  # The first host is done long before.
            raise OSError(errno.ENOSPC, "No space left on device")
        return save(state, path, *args, **kwargs)

    with as_on_gpus(kind), mock.patch("torch.save", save_or_fail):
        trainer = trainer_of(root, Setup(kind, options, arguments=KEEP_ONE))
        with pytest.raises(OSError, match=r"No space left on device \(rank 2\)"):
            trainer.train()
        if kind == "fsdp":
            shard_group = trainer.accelerator.torch_device_mesh.get_group("dp_shard")
        else:
            shard_group = trainer.deepspeed.mpu.intra_node
        assert time_limit(shard_group) == time_limit()
    return trainer.state.global_step


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("zero2", BY_HOST),
        pytest.param("fsdp", BY_HOST, marks=pytest.mark.long),
        pytest.param("zero3", ONE_BIT, marks=pytest.mark.long),
    ],
)
def test_a_full_disk_on_one_host_raises_and_keeps_the_earlier_checkpoint_on_all(
    deepspeed_ranks, tmp_path, kind, options
):
    save_base(tmp_path)
    assert deepspeed_ranks.run(train_until_the_second_host_is_full, 4, (tmp_path, kind, options)) == [2] * 4
    kept = sorted(str(folder.relative_to(tmp_path)) for folder in tmp_path.glob("*/checkpoint-*"))
    assert kept == ["a/checkpoint-1", "b/checkpoint-1"]


def fail_save_state(rank, root, kind):
    """Fail in the shards, and in the small files that Accelerate writes after them."""
    with as_on_gpus(kind, "ab"):
        if kind == "fsdp":
            accelerator = Accelerator(fsdp_plugin=FullyShardedDataParallelPlugin(2, state_dict_type="FULL_STATE_DICT"))
        else:
            settings = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": {"stage": 2}}
            accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=settings))
        model = torch.nn.Linear(32, 32)
        prepare(accelerator, model, torch.optim.AdamW(model.parameters(), 0.01), config="allreduce")
        for failing, name in [(0, "model"), (0, "optim"), (0, "random_states"), (1, "random_states")]:
            full = full_disk(lambda path: rank == failing and name in path.name)  # noqa: B023
            with full, pytest.raises(OSError, match=rf"No space left on device \(rank {failing}\)"):
                accelerator.save_state(root / "lost")
        accelerator.save_state(root / "kept")
        accelerator.load_state(root / "kept")


@pytest.mark.parametrize("kind", ["zero2", "fsdp"])
def test_save_state_raises_on_all_ranks(deepspeed_ranks, tmp_path, kind):
    deepspeed_ranks.run(fail_save_state, 2, (tmp_path, kind))


def train_two_engines(rank):
    settings = {"train_micro_batch_size_per_gpu": 2, "gradient_accumulation_steps": 1}
    with as_on_gpus("zero2"):
        plugin = DeepSpeedPlugin(hf_ds_config={**settings, "zero_optimization": {"stage": 2}})
        accelerator = Accelerator(deepspeed_plugin=plugin)
        weights = []
        for seed in range(2):
            torch.manual_seed(seed)
            model = torch.nn.Linear(32, 32)
            engine, _ = prepare(accelerator, model, torch.optim.AdamW(model.parameters(), 0.01), config="allreduce")
            torch.manual_seed(10 + rank)
            engine.backward(engine(torch.randn(2, 32)).square().mean())
            engine.step()
            weights.append(model.weight.detach().clone())
    return torch.stack(weights)


def test_a_second_engine_of_an_accelerator_is_averaged_too(deepspeed_ranks):
    first, *others = deepspeed_ranks.run(train_two_engines, 4)
    assert all(torch.equal(first, other) for other in others)
