"""Unmodified Trainer and Accelerate scripts with model parallelism or quantization, with and without the launcher."""

from functools import partial
from unittest import mock

import accelerate.utils
import pytest
import torch
import transformers
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from accelerate.parallelism_config import ParallelismConfig
from torch import nn
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from decent_opt import ConfigError
from tests.helpers.own_layout import assert_same_on_all_ranks, compare_updates, launcher
from tests.integrations.hugging_face import sharded_trainer as small
from tests.integrations.hugging_face.small_trainer import NEW

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not NEW, reason="these layouts need transformers 5"),
]
ROWS = [row | {"position_ids": torch.arange(8)} for row in small.ROWS]


def flat(weights):
    return torch.cat([weight.float().flatten() for weight in weights.values()])


def trainer_script(root, kind, layout):
    arguments = {"max_steps": 2, "gradient_accumulation_steps": 2, "eval_strategy": "no", "max_grad_norm": 0.0}
    arguments |= {"learning_rate": 0.05, "adam_epsilon": 1.0}  # Updates are then proportional to the gradients.
    settings = {}
    loading = {}
    with small.as_on_gpus(kind):
        if "autotp_size" in layout:
            settings["tensor_parallel"] = dict(layout)
        elif "sp_size" in layout:
            handler = accelerate.utils.DeepSpeedSequenceParallelConfig(sp_attn_implementation="sdpa")
            arguments["parallelism_config"] = ParallelismConfig(**layout, sp_handler=handler)
            arguments["per_device_train_batch_size"] = 1
        else:
            loading["distributed_config"] = transformers.distributed.DistributedConfig(**layout)
            arguments["save_only_model"] = True
        setup = small.Setup(kind, {}, shared_folder=True, arguments=arguments, settings=settings)
        args = TrainingArguments(**small.arguments_of(root, setup))
        model = AutoModelForCausalLM.from_pretrained(root / "base", **loading)
        start = small.WeightsAtStart()
        attention = transformers.modeling_utils.ALL_ATTENTION_FUNCTIONS
        with (  # Ulysses and AutoTP keep their settings in these globals.
            mock.patch.dict(attention._local_mapping),
            mock.patch("deepspeed.runtime.tensor_parallel.init_utils._TP_MODEL_INIT_ARGS", None),
        ):
            Trainer(model=model, args=args, train_dataset=ROWS, callbacks=[start]).train()
        end = small.whole_weights(model)
    assert_same_on_all_ranks(end["model.embed_tokens.weight"])  # Each tensor-parallel rank updates its own copy.
    return flat(end) - flat(start.weights)


def save_base(root):
    torch.manual_seed(0)
    sizes = {"vocab_size": 48, "hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 4}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes)).save_pretrained(root / "base")


def compare(rank, script, *args):
    compare_updates(partial(script, *args), rounding=0.03 if "torchao" in args else 1e-4)  # fp8 reduces in bf16.


@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        ("ddp", {"tp_plan": "auto", "tp_size": 2, "fsdp_size": 2}),
        ("ddp", {"tp_size": 2, "dp_replicate_size": 2}),
        ("ddp", {"fsdp_size": 4}),
        ("zero0", {"autotp_size": 2}),
        ("zero2", {"autotp_size": 2}),
        ("zero3", {"sp_size": 2, "dp_shard_size": 2}),
    ],
    ids=str,
)
def test_the_update_matches_the_plain_trainer(deepspeed_ranks, tmp_path, kind, layout):
    save_base(tmp_path)
    deepspeed_ranks.run(compare, 4, (trainer_script, tmp_path, kind, layout))


def only_tensor_parallelism(rank, root):
    script = partial(trainer_script, root, "ddp", {"tp_size": 4})
    expected = script()
    with launcher(), mock.patch("decent_opt.monitoring.announcements.say") as say:
        assert torch.equal(script(), expected)
    assert rank or "no data parallelism across hosts" in str(say.call_args_list)
    with launcher(algorithm="onebit"), pytest.raises(ConfigError, match="the default method"):
        script()


def test_tensor_parallelism_alone_trains_unchanged(deepspeed_ranks, tmp_path):
    save_base(tmp_path)
    deepspeed_ranks.run(only_tensor_parallelism, 4, (tmp_path,))


def mlp():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))


def loop(accelerator, model, data_rank, folder=None):
    """Take two steps. With a folder, the second is repeated from a checkpoint."""
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=1.0, momentum=0.5)
    model, optimizer = accelerator.prepare(model, optimizer)

    def weights():
        whole = small.whole_weights(model)
        return flat({name: whole[name] for name, p in model.named_parameters() if p.requires_grad})

    def step(number):
        inputs = torch.randn(16, 64, generator=torch.Generator().manual_seed(10 * number + data_rank))
        accelerator.backward((model(inputs) - inputs).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        return weights()

    start = weights()
    step(0)
    if folder is not None:
        accelerator.save_state(folder)
    end = step(1)
    if folder is not None:
        accelerator.load_state(folder)
        assert torch.equal(step(1), end)
    return end - start


def mesh_script(folder, dimension, state_dict_type):
    """Ring attention has no CPU kernel, so the ranks along `cp` take different tokens through a model without it."""
    with small.as_on_gpus("fsdp"):
        plugin = FullyShardedDataParallelPlugin(fsdp_version=2, state_dict_type=state_dict_type)
        parallel = ParallelismConfig(dp_shard_size=2, **{f"{dimension}_size": 2})
        accelerator = Accelerator(fsdp_plugin=plugin, parallelism_config=parallel)
        model = mlp()
        if dimension == "tp":
            parallelize_module(
                model, accelerator.torch_device_mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()}
            )
        # Accelerate imports this class, which transformers has removed. This model does not need it.
        with mock.patch("transformers.integrations.tensor_parallel.ReplicateParallel", create=True):
            return loop(accelerator, model, accelerator.process_index // parallel.tp_size, folder)


@pytest.mark.parametrize(
    ("dimension", "files"), [("tp", "FULL_STATE_DICT"), ("tp", "SHARDED_STATE_DICT"), ("cp", "FULL_STATE_DICT")]
)
def test_the_update_matches_plain_accelerate(deepspeed_ranks, tmp_path, dimension, files):
    deepspeed_ranks.run(compare, 4, (mesh_script, tmp_path, dimension, files))


class PackedLinear(nn.Module):
    """A frozen layer that stores integer codes as floats, some of which are NaN, as QLoRA does for sharding."""

    def __init__(self):
        super().__init__()
        codes = torch.randint(-128, 128, (64, 64), dtype=torch.int8)
        self.packed = nn.Parameter(codes.view(torch.float32), requires_grad=False)
        assert self.packed.isnan().any()

    def forward(self, inputs):
        return inputs @ (self.packed.view(torch.int8) / 512)


def quantized_script(kind, library, hosts="aabb", gathers_float8=False):
    with small.as_on_gpus(kind, hosts), mock.patch.dict("os.environ", ACCELERATE_BYPASS_DEVICE_MAP="true"):
        options = {}
        if kind == "fsdp":
            options["fsdp_plugin"] = FullyShardedDataParallelPlugin(fsdp_version=2)
        elif kind == "zero3":
            zero = {"stage": 3, "reduce_bucket_size": 5000, "stage3_param_persistence_threshold": 0}
            settings = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero}
            options["deepspeed_plugin"] = accelerate.utils.DeepSpeedPlugin(hf_ds_config=settings)
        model = mlp()
        if library == "torchao":
            from torchao.float8 import Float8LinearConfig

            config = Float8LinearConfig(emulate=True, enable_fsdp_float8_all_gather=gathers_float8)
            recipe = accelerate.utils.AORecipeKwargs(config=config, module_filter_func=lambda *_: True)
            options |= {"mixed_precision": "fp8", "kwargs_handlers": [recipe]}
        elif library == "bitsandbytes":
            from bitsandbytes.nn import LinearNF4
            from peft import LoraConfig, inject_adapter_in_model

            model[2] = LinearNF4(64, 64, quant_storage=torch.float32).to("cpu")
            model.is_loaded_in_4bit = True
            inject_adapter_in_model(LoraConfig(r=32, target_modules=["0", "2"]), model)
        else:
            model.insert(1, PackedLinear())
        accelerator = Accelerator(**options)
        return loop(accelerator, model, accelerator.process_index)


@pytest.mark.parametrize("kind", ["ddp", "fsdp", "zero3"])
@pytest.mark.parametrize("library", ["torch", "bitsandbytes", "torchao"])
def test_a_quantized_model_matches_plain_accelerate(deepspeed_ranks, kind, library):
    pytest.importorskip(library)
    deepspeed_ranks.run(compare, 4, (quantized_script, kind, library))


def compare_float8(rank, kind, gathers_float8):
    script = partial(quantized_script, kind, "torchao", "ab", gathers_float8)
    expected = script()
    with launcher(lossless=True):
        torch.testing.assert_close(script(), expected, rtol=0, atol=0)
    with launcher():
        assert 1e-3 < (script() - expected).norm() / expected.norm() < 0.15  # as in `compare_updates`


@pytest.mark.parametrize(("kind", "gathers_float8"), [("fsdp", False), ("fsdp", True), ("zero3", False)])
def test_fp8_is_bit_identical_on_two_ranks_whose_sum_has_only_one_order(deepspeed_ranks, kind, gathers_float8):
    pytest.importorskip("torchao")
    deepspeed_ranks.run(compare_float8, 2, (kind, gathers_float8))
