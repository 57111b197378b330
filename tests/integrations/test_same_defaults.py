"""`initialize` and `prepare` have the launcher's default method and layout: two hosts of two ranks."""

import copy
from contextlib import nullcontext
from unittest import mock

import pytest
import torch

from decent_opt._patching import revert_patches
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.deepspeed import global_settings
from tests.helpers.combinations import quick
from tests.helpers.own_layout import launcher
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.hugging_face.environment import launched
from tests.integrations.hugging_face.sharded_trainer import as_on_gpus, whole_weights

deepspeed = pytest.importorskip("deepspeed", reason="deepspeed is not installed")
pytestmark = pytest.mark.timeout(300)


def zero_settings(kind):
    sharding = {"stage": int(kind[-1]), "reduce_bucket_size": 10**4, "stage3_param_persistence_threshold": 0}
    return {"gradient_clipping": 0.01, "zero_optimization": sharding}


def with_initialize(rank, kind, uses_api):
    from decent_opt.integrations.deepspeed import initialize

    model = small.net()
    config = zero_settings(kind) | {"train_batch_size": 20, "decent_opt": {}}
    build = initialize if uses_api else deepspeed.initialize
    engine = build(model=model, optimizer=torch.optim.AdamW(model.parameters(), 0.01), config=config)[0]
    assert (engine.dp_world_size, engine.train_micro_batch_size_per_gpu()) == (4, 5)
    for step in range(3):
        engine.backward(small.loss(engine, rank, step))
        engine.step()
    return engine


def with_prepare(rank, kind, uses_api):
    from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin

    from decent_opt.integrations.accelerate import prepare

    plugin = {}
    if kind == "fsdp":
        plugin["fsdp_plugin"] = FullyShardedDataParallelPlugin(fsdp_version=2)
    else:
        settings = zero_settings(kind) | {"train_micro_batch_size_per_gpu": 5}
        plugin["deepspeed_plugin"] = DeepSpeedPlugin(hf_ds_config=settings)
    accelerator = Accelerator(**plugin)
    model = small.net()
    objects = (model, torch.optim.AdamW(model.parameters(), 0.01))
    model, optimizer = prepare(accelerator, *objects) if uses_api else accelerator.prepare(*objects)
    for step in range(3):
        accelerator.backward(small.loss(model, rank, step))
        accelerator.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
        optimizer.zero_grad()
    return model


def compare(rank, script, kind):
    weights = []
    for uses_api in (True, False):
        revert_patches()
        with as_on_gpus(kind), nullcontext() if uses_api else launcher():
            model = script(rank, kind, uses_api)
            assert bool(attachment_of(model).sharded.active) == (kind != "zero0")
            weights.append(whole_weights(model))
    torch.testing.assert_close(*weights, rtol=0, atol=0)


CASES = [
    (with_initialize, "zero3"),
    (with_prepare, "fsdp"),
    (with_initialize, "zero0"),
    (with_initialize, "zero2"),
    (with_prepare, "zero3"),
]


@pytest.mark.parametrize(("script", "kind"), quick(CASES[:2], CASES))
def test_the_api_trains_bit_exactly_as_the_launcher(deepspeed_ranks, script, kind):
    deepspeed_ranks.run(compare, 4, (script, kind))


def resume_from_state_dicts(rank):
    from accelerate import Accelerator

    from decent_opt.integrations.accelerate import prepare

    def prepared(config):
        model = small.net()
        return prepare(Accelerator(), model, torch.optim.AdamW(model.parameters(), 0.01), config=config)

    def train(model, optimizer, steps):
        for step in steps:
            small.loss(model, rank, step).backward()
            optimizer.step()
            optimizer.zero_grad()
        return whole_weights(model)

    with launched():
        model, optimizer = prepared({"algorithm": "pd", "period": 4})
        train(model, optimizer, range(6))
        weights, state = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        expected = train(model, optimizer, range(6, 10))
    with launched():
        model, optimizer = prepared(None)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
        torch.testing.assert_close(train(model, optimizer, range(6, 10)), expected, rtol=0, atol=0)
        return whole_weights(model)["module.0.weight"]


def test_prepare_resumes_local_steps_from_each_ranks_state_dicts(ranks):
    assert not torch.equal(*ranks.run(resume_from_state_dicts, 2))


def resume_without_groups(rank, algorithm, folder):
    from decent_opt.integrations.deepspeed import initialize, shard_groups

    def build(mpu):
        model = small.net()
        config = zero_settings("zero2") | {"train_batch_size": 20, "decent_opt": algorithm}
        return initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config, mpu=mpu)[0]

    with as_on_gpus("zero2"), mock.patch.object(global_settings.logger, "warning") as warning:
        engine = build(shard_groups())
        assert engine.train_micro_batch_size_per_gpu() == 10
        engine.backward(small.loss(engine, rank, 0))
        engine.step()
        engine.save_checkpoint(folder)
        engine.load_checkpoint(folder)
        warning.assert_not_called()
        small.ready()
        engine = build(None)
        assert engine.train_micro_batch_size_per_gpu() == 5
        engine.load_checkpoint(folder)
    return [call.args[1:] for call in warning.call_args_list]


@pytest.mark.parametrize("algorithm", ["allreduce", "pd"])
def test_train_batch_size_counts_all_ranks_unless_the_script_passes_groups(deepspeed_ranks, tmp_path, algorithm):
    warnings = deepspeed_ranks.run(resume_without_groups, 4, (algorithm, str(tmp_path)))
    assert warnings == [[(10, 5, 40)], [], [], []]
