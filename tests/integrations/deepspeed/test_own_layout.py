"""Unmodified DeepSpeed scripts with model parallelism or offloading, with and without the launcher."""

from importlib.metadata import version
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

from decent_opt.algorithms.sharded import fast_path
from tests.helpers.own_layout import assert_same_on_all_ranks, compare_updates
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.sharded_engines import deepspeed
from tests.integrations.deepspeed.training import Model, train
from tests.integrations.deepspeed.uncompiled import HostAdam, without_compiled_operators

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(version("deepspeed").startswith("0.18."), reason="needs a newer DeepSpeed"),
]
long = pytest.mark.long
ADAM = {"lr": 0.2, "eps": 1.0, "weight_decay": 0.0}  # With this eps, updates are proportional to the gradients.


def engine_of(model, stage, zero=None, optimizer=None, arguments=None, **settings):
    zero = {"stage": stage, "reduce_bucket_size": 5000, "stage3_param_persistence_threshold": 0, **(zero or {})}
    settings |= {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2, "zero_optimization": zero}
    settings |= {"zero_allow_untested_optimizer": True, "zero_force_ds_cpu_optimizer": False, "gradient_clipping": 0.0}
    optimizer = optimizer or torch.optim.AdamW(trained(model), **ADAM)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=settings, **(arguments or {}))[0]


def trained(model):
    return [p for p in model.parameters() if p.requires_grad]


def weights(engine):
    with deepspeed.zero.GatheredParameters(trained(engine)):
        return torch.cat([p.detach().float().flatten() for p in trained(engine)])


def update_of(engine, step, folder=None):
    """Take two steps. With a folder, the second is repeated from a checkpoint."""
    start = weights(engine)
    step(0)
    if folder is not None:
        engine.save_checkpoint(str(folder))
    step(1)
    end = weights(engine)
    if folder is not None:
        engine.load_checkpoint(str(folder))
        step(1)
        torch.testing.assert_close(weights(engine), end, rtol=0, atol=0)
    return end - start


def steps_of(engine, data_rank):
    return lambda step: train(engine, data_rank, range(step, step + 1))


def custom_mpu(rank, stage, folder):
    """The two ranks of a host hold different parts, which must not be averaged."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "model"))
    mpu = SimpleNamespace()
    for name in mesh.mesh_dim_names:
        setattr(mpu, f"get_{name}_parallel_group", mesh[name].get_group)
        setattr(mpu, f"get_{name}_parallel_rank", mesh[name].get_local_rank)
        setattr(mpu, f"get_{name}_parallel_world_size", mesh[name].size)
    engine = engine_of(Model(seed=rank % 2), stage, arguments={"mpu": mpu})
    return update_of(engine, steps_of(engine, rank // 2), folder)


def sequence_mesh(rank, stage, folder):
    engine = engine_of(Model(), stage, sequence_parallel_size=2, data_parallel_size=2)
    return update_of(engine, steps_of(engine, rank), folder)


def pipeline(rank, stage, folder):
    """Each host has both stages, which share a weight."""
    from deepspeed.pipe import LayerSpec, PipelineModule, TiedLayerSpec
    from deepspeed.runtime.pipe.topology import ProcessTopology

    torch.manual_seed(0)
    tied = TiedLayerSpec("ends", nn.Linear, 32, 32, bias=False)
    layers = [tied, LayerSpec(nn.Linear, 32, 32), LayerSpec(nn.Linear, 32, 9), LayerSpec(nn.Linear, 9, 32), tied]
    topology = ProcessTopology(["data", "pipe"], [2, 2])
    model = PipelineModule(layers, topology=topology, loss_fn=nn.MSELoss(), partition_method="uniform")
    engine = engine_of(model, stage)

    def step(number):
        batches = torch.randn(2, 2, 8, 32, generator=torch.Generator().manual_seed(10 * number + rank // 2))
        engine.train_batch(map(tuple, batches))

    update = update_of(engine, step, folder)
    assert_same_on_all_ranks(model.tied_modules["ends"].weight)
    return update


def experts(rank, stage, folder):
    from deepspeed.moe.layer import MoE
    from deepspeed.moe.utils import split_params_into_different_moe_groups_for_optimizer as split

    model = Model(seed=rank)
    model.optional = MoE(75, nn.Linear(75, 75), num_experts=2, ep_size=2, use_rts=False, capacity_factor=2.0)
    model.optional.register_forward_hook(lambda module, inputs, outputs: outputs[0])
    optimizer = torch.optim.AdamW(split({"params": trained(model), "name": "all"}), **ADAM)
    engine = engine_of(model, stage, optimizer=optimizer)
    with torch.compiler.set_stance("force_eager"):
        return update_of(engine, steps_of(engine, rank), folder)


def fp16(rank, stage, folder):
    with mock.patch.object(deepspeed.get_accelerator(), "is_fp16_supported", return_value=True):
        engine = engine_of(Model(), stage, fp16={"enabled": True, "initial_scale_power": 2})
        return update_of(engine, steps_of(engine, rank), folder)


def nvme(rank, stage, folder):
    disk = {"device": "nvme", "nvme_path": str(folder)}
    zero = {"offload_optimizer": disk, "sub_group_size": 1000, "stage3_max_reuse_distance": 0}
    zero["offload_param"] = disk | {"max_in_cpu": 0, "buffer_size": 8192, "buffer_count": 20}
    model = Model().requires_grad_()
    with (
        without_compiled_operators(),
        mock.patch("deepspeed.runtime.swap_tensor.partitioned_param_swapper.MIN_AIO_BYTES", 1024),
        mock.patch("deepspeed.runtime.swap_tensor.optimizer_utils.MIN_AIO_BYTES", 1024),
        mock.patch.object(fast_path, "STRICT_STEPS", 1),
    ):
        engine = engine_of(model, stage, zero, aio={"block_size": 1024})
        assert model.hidden.weight.ds_tensor.final_location == "nvme"
        return update_of(engine, steps_of(engine, rank))


def partial_offloading(rank, stage, folder):
    model = Model()
    zero = {"offload_optimizer": {"device": "cpu", "ratio": 0.5}, "sub_group_size": 1000}
    with without_compiled_operators():
        engine = engine_of(model, stage, zero, HostAdam(trained(model), **ADAM))
    return update_of(engine, steps_of(engine, rank))


def universal(rank, stage, folder):
    from deepspeed.checkpoint import ds_to_universal

    engine = engine_of(Model(), stage)
    start = weights(engine)
    train(engine, rank, range(1))
    engine.save_checkpoint(str(folder), "own")
    train(engine, rank, range(1, 2))
    end = weights(engine)
    if rank == 0:
        flags = [f"--input_folder={folder}/own", f"--output_folder={folder}/universal", "--inject_missing_state"]
        with mock.patch("sys.argv", ["", *flags, "--num_extract_workers=1", "--num_merge_workers=1"]):
            ds_to_universal.main(ds_to_universal.parse_arguments())
    dist.barrier()
    resumed = engine_of(Model(), stage, checkpoint={"load_universal": True})
    with torch.no_grad():
        resumed(rank, 0)  # fills the cache with the weights that the checkpoint replaces
    resumed.load_checkpoint(str(folder))
    train(resumed, rank, range(1, 2))
    assert torch.equal(weights(resumed), end)
    return end - start


def compare(rank, script, stage, root):
    folders = (root / name for name in "abc")

    def run():
        small.ready()
        deepspeed.init_distributed("gloo")
        return script(rank, stage, next(folders))

    compare_updates(run, rounding=0.03 if script is fp16 else 1e-4)


STAGES = {
    custom_mpu: (0, 2, 3),
    sequence_mesh: (0, 2, 3),
    pipeline: (0, 1),
    experts: (0, 2),
    fp16: (0,),
    nvme: (3,),
    partial_offloading: (3,),
    universal: (2, 3),
}


@pytest.mark.parametrize(
    ("script", "stage"),
    [pytest.param(script, s, marks=() if script is pipeline else long) for script in STAGES for s in STAGES[script]],
)
def test_the_update_matches_plain_deepspeed(deepspeed_ranks, tmp_path, script, stage):
    deepspeed_ranks.run(compare, 4, (script, stage, tmp_path))
