"""Unmodified DeepSpeed scripts with model parallelism or offloading, with and without the launcher."""

from importlib.metadata import version
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

from decent_opt.allreduce.sharded import fast_path
from decent_opt.exchange.attachment import attachment_of
from decent_opt.integrations._internal.deepspeed.sharded import adapter
from tests.helpers.own_layout import assert_same_on_all_ranks, compare_updates, launcher
from tests.integrations.deepspeed import small_deepspeed as small
from tests.integrations.deepspeed.sharded_engines import BF16, deepspeed
from tests.integrations.deepspeed.training import Model, train
from tests.integrations.deepspeed.uncompiled import HostAdam, ZenFlowAdam, without_compiled_operators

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


def pipeline(rank, stage, folder, dtype=torch.float32):
    """Each host has both stages, which share a weight."""
    from deepspeed.pipe import LayerSpec, PipelineModule, TiedLayerSpec
    from deepspeed.runtime.pipe.topology import ProcessTopology

    torch.manual_seed(0)
    tied = TiedLayerSpec("ends", nn.Linear, 32, 32, bias=False)
    layers = [tied, LayerSpec(nn.Linear, 32, 32), LayerSpec(nn.Linear, 32, 9), LayerSpec(nn.Linear, 9, 32), tied]
    topology = ProcessTopology(["data", "pipe"], [2, 2])
    model = PipelineModule(layers, topology=topology, loss_fn=nn.MSELoss(), partition_method="uniform")
    engine = engine_of(model, stage, bf16={"enabled": dtype == torch.bfloat16})

    def step(number):
        batches = torch.randn(2, 2, 8, 32, generator=torch.Generator().manual_seed(10 * number + rank // 2))
        engine.train_batch(map(tuple, batches.to(dtype)))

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


def automatic_experts(rank, stage, folder):
    from deepspeed.moe.utils import split_params_into_different_moe_groups_for_optimizer as split
    from transformers import MixtralConfig, MixtralForCausalLM

    def optimizer_for(parameters):  # The engine replaces the experts first.
        return torch.optim.AdamW(split({"params": trained(model), "name": "all"}), **ADAM)

    torch.manual_seed(0)
    sizes = {"vocab_size": 48, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
    model = MixtralForCausalLM(
        MixtralConfig(num_attention_heads=2, num_key_value_heads=2, num_local_experts=4, **sizes)
    )
    parallel = {"enabled": True, "autoep_size": 2, "preset_model": "mixtral", "use_grouped_mm": False}
    engine = engine_of(model, stage, optimizer=optimizer_for, expert_parallel=parallel)

    def step(number):
        for tokens in torch.randint(48, (2, 1, 16), generator=torch.Generator().manual_seed(10 * number + rank)):
            engine.backward(0.1 * engine(input_ids=tokens, labels=tokens).loss)  # Small steps keep the routing.
            engine.step()

    with torch.compiler.set_stance("force_eager"), mock.patch.object(fast_path, "STRICT_STEPS", 1):
        return update_of(engine, step)


def hybrid_engine(rank, stage, folder):
    """Its inference kernels need a GPU. Without them it runs the model's own forward pass."""
    with mock.patch("deepspeed.runtime.hybrid_engine.WorkspaceOp"):
        engine = engine_of(Model(), stage, hybrid_engine={"enabled": True})

    def step(number):
        engine.eval()
        with torch.no_grad(), deepspeed.zero.GatheredParameters(engine.all_layers_params):
            engine.module(rank, number)
        engine.train()
        steps_of(engine, rank)(number)

    return update_of(engine, step)


def fp16(rank, stage, folder):
    """The update is about one unit in the last place of the fp16 weights, so this returns that of their masters."""

    def masters():
        return torch.cat([p.detach().flatten() for p in engine.basic_optimizer.param_groups[0]["params"]])

    with mock.patch.object(deepspeed.get_accelerator(), "is_fp16_supported", return_value=True):
        engine = engine_of(Model(), stage, fp16={"enabled": True, "initial_scale_power": 2})
        start = masters()
        update_of(engine, steps_of(engine, rank), folder)
    return masters() - start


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


def run(script, *args):
    small.ready()
    deepspeed.init_distributed("gloo")
    return script(dist.get_rank(), *args)


def compare(rank, script, stage, root):
    folders = (root / name for name in "abc")
    # fp16 gradients have 11 significant bits, and their sums round differently in another order.
    compare_updates(lambda: run(script, stage, next(folders)), rounding=2e-3 if script is fp16 else 1e-4)


STAGES = {
    custom_mpu: (0, 2, 3),
    sequence_mesh: (0, 2, 3),
    pipeline: (0, 1),
    experts: (0, 2),
    automatic_experts: (0, 2, 3),
    hybrid_engine: (2, 3),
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


def with_unequal_stages(rank, dtype):
    with mock.patch.dict("os.environ", GROUP_RANK=str(rank // 3)), launcher():  # Only the second stage spans hosts.
        run(pipeline, 0, None, dtype)


@pytest.mark.parametrize("dtype", [torch.float32, pytest.param(torch.bfloat16, marks=long)], ids=str)
def test_tied_weights_stay_equal_if_stages_are_spread_differently(deepspeed_ranks, dtype):
    deepspeed_ranks.run(with_unequal_stages, 4, (dtype,))


def with_bf16_optimizer(rank, stage):
    """Return the engine and its update. In stage 0, only a pipeline gets this optimizer."""
    torch.manual_seed(0)
    model = deepspeed.PipelineModule([nn.Linear(127, 255), nn.Linear(255, 127)], num_stages=1, loss_fn=nn.MSELoss())
    engine = engine_of(model, stage, data_types={"grad_accum_dtype": "fp32" if stage else "bf16"}, **BF16)
    (masters,) = engine.optimizer.fp32_groups_flat_partition
    start = masters.detach().clone()
    batches = torch.randn(2, 2, 8, 127, generator=torch.Generator().manual_seed(rank))
    engine.train_batch(map(tuple, batches.bfloat16()))
    return engine, masters.detach() - start


def compare_bf16_optimizers(rank, stage):
    _, expected = run(with_bf16_optimizer, stage)
    with launcher(host_size=2):
        engine, found = run(with_bf16_optimizer, stage)
    assert_same_on_all_ranks(weights(engine))
    weight_bytes = sum(collectives.weights.sent_bytes for collectives in attachment_of(engine).sharded.active)
    # Each rank of a host sends half of the gradient.
    bits = 16 * (engine.decent.monitor.bytes_sent - weight_bytes) / len(weights(engine))
    assert 4 < bits < 5.5, bits
    assert weight_bytes > 0
    assert (found - expected).norm() < 0.12 * expected.norm()  # The codec's error is 0.1.


@pytest.mark.parametrize("stage", [0, 1])
def test_the_flat_gradients_of_bf16_optimizer_cross_hosts_at_four_bits(deepspeed_ranks, stage):
    deepspeed_ranks.run(compare_bf16_optimizers, 4, (stage,))


def zenflow(rank, stage):
    selection = {"topk_ratio": 0.2, "select_strategy": "step", "select_interval": 4, "update_interval": 2}
    zero = {"stage": stage, "offload_optimizer": {"device": "cpu"}, "zenflow": selection, "reduce_bucket_size": 50000}
    zero["stage3_param_persistence_threshold"] = 0
    settings = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero, "zero_allow_untested_optimizer": True}
    settings |= {"optimizer": {"type": "AdamW", "params": {"lr": 0.01}}, "zero_force_ds_cpu_optimizer": False}
    model = Model().requires_grad_(False)
    model.hidden = nn.Linear(49, 64).requires_grad_(False)
    model.optional = nn.Linear(64, 64)  # ZenFlow fails in stage 3 on shards that cut rows.
    model.head = nn.Linear(64, 5).requires_grad_(False)
    with mock.patch("deepspeed.ops.adam.ZenFlowCPUAdam", ZenFlowAdam):
        return deepspeed.initialize(model=model, model_parameters=trained(model), config=settings)[0]


def deepcompile(rank, stage):
    """Compiling needs a GPU, so this only shows that the engine is left alone."""
    return engine_of(Model(), stage, compile={"deepcompile": True})


def compare_exactly(rank, build, stage):
    plain = run(build, stage)
    expected = update_of(plain, steps_of(plain, rank))
    with (
        launcher(host_size=2),
        mock.patch.object(fast_path, "STRICT_STEPS", 1),
        mock.patch.object(adapter.logger, "warning") as warning,
    ):
        engine = run(build, stage)
        assert torch.equal(update_of(engine, steps_of(engine, rank)), expected)
    assert (build.__name__ in str(warning.call_args_list).lower()) == (rank == 0)
    assert (engine.decent.monitor.bytes_sent > 0) == (build is zenflow)


@long
@pytest.mark.parametrize(("build", "stage"), [(zenflow, 2), (zenflow, 3), (deepcompile, 0), (deepcompile, 3)])
def test_an_engine_that_keeps_its_own_reduction_is_bit_identical_and_warns(deepspeed_ranks, build, stage):
    deepspeed_ranks.run(compare_exactly, 4, (build, stage))
