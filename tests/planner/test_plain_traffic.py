"""The planner's baselines have the collectives that plain FSDP2 and ZeRO call for a Llama with tied embeddings.

The model is within ZeRO-3's default reuse distance. Beyond it, the all-gathers also depend on the prefetching.
"""

from __future__ import annotations

import pytest
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from decent_opt.integrations._internal.fsdp.groups import plain_scale_of
from decent_opt.planner.job import Job
from tests.integrations.deepspeed import small_deepspeed as small

deepspeed = pytest.importorskip("deepspeed")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

MICRO_BATCHES = 3
WIDTH = 64
VOCABULARY = 512
# The position of the whole tensor among the arguments, and how often a ring passes it around.
COLLECTIVES = {"allgather": (0, 1), "reduce_scatter": (1, 1), "allreduce": (0, 2)}


class RingBytes(TorchDispatchMode):
    nbytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if DTensor in types:
            return NotImplemented
        for name, (position, passes) in COLLECTIVES.items():
            if function.namespace == "c10d" and name in function.name():
                self.nbytes += passes * sum(tensor.nbytes for tensor in tree_leaves(args[position]))
        return function(*args, **(kwargs or {}))


def planned_and_counted(rank, engine, trainer, lora):
    small.ready()
    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": 160, "num_hidden_layers": 3, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=VOCABULARY, tie_word_embeddings=True, use_cache=False, **sizes)
    model = transformers.LlamaForCausalLM(config)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    parameters = model.num_parameters()
    if lora:
        peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules="all-linear"), model)
    settings = {"engine": engine, "trainer": trainer, "adapters": model.num_parameters() - parameters}
    job = Job(2, parameters, 1, precision="bf16", accumulation=MICRO_BATCHES, embeddings=VOCABULARY * WIDTH, **settings)

    if engine == "fsdp2":
        for module in (*model.model.layers, model):
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16))
    else:
        zero = {"stage": int(engine[-1]), "stage3_param_persistence_threshold": 10 * WIDTH, "reduce_bucket_size": 50000}
        options = {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": MICRO_BATCHES}
        options |= {"bf16": {"enabled": True}, "zero_optimization": zero}
        optimizer = torch.optim.AdamW(p for p in model.parameters() if p.requires_grad)
        model, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=options)

    def step():
        tokens = torch.arange(4)[None]
        for micro in range(MICRO_BATCHES):
            loss = model(tokens, labels=tokens).loss
            if engine == "fsdp2":
                model.set_requires_gradient_sync(not trainer or micro == MICRO_BATCHES - 1)  # as in Accelerate
                loss.backward()
            else:
                model.backward(loss)
                model.step()

    step()  # ZeRO-3 records the order of the modules.
    with RingBytes() as counter:
        step()
    return job.fsdp_bytes, counter.nbytes


@pytest.mark.long
@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize(("engine", "trainer"), [("fsdp2", False), ("fsdp2", True), ("zero3", True), ("zero2", True)])
def test_the_collectives_have_the_planned_size(deepspeed_ranks, engine, trainer, lora):
    if engine == "zero3" and deepspeed.__version__.startswith(("0.18.", "0.19.")):
        pytest.skip("the planner follows DeepSpeed 0.20 in when it releases recomputed weights")
    planned, counted = deepspeed_ranks.run(planned_and_counted, 2, (engine, trainer, lora))[0]
    assert planned == pytest.approx(counted, rel=0.05)  # ZeRO-3 gathers small parameters only once per step.


def reported_and_counted(rank, reduce_dtype):
    model = torch.nn.Linear(WIDTH, WIDTH, bias=False)
    fully_shard(model, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype), reshard_after_forward=False)
    reported = plain_scale_of(model) * 4 * WIDTH**2
    loss = model(torch.ones(1, WIDTH)).sum()
    with RingBytes() as counter:
        loss.backward()
    return reported, counter.nbytes


@pytest.mark.long
@pytest.mark.parametrize("reduce_dtype", [None, torch.bfloat16, torch.float32])
def test_the_report_counts_plain_gradients_in_the_dtype_that_fsdp2_reduces(deepspeed_ranks, reduce_dtype):
    reported, counted = deepspeed_ranks.run(reported_and_counted, 2, (reduce_dtype,))[0]
    assert reported == counted
