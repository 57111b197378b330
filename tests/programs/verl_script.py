"""Train a tiny Qwen3 with verl's own actor worker, worker group and PPO loss, first with FSDP1 and then with FSDP2.

The arguments are overrides of verl's configuration. Only the driver's loop and the sampling are ours. The bytes are
those of rank 0's `write` calls, which gloo uses and Ray does not.
"""

import hashlib
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path

os.environ["VERL_USE_EXTERNAL_MODULES"] = "verl_stand_ins"
os.environ["TORCHDYNAMO_DISABLE"] = "1"

import ray
import torch
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf
from transformers import Qwen3Config, Qwen3ForCausalLM
from verl.single_controller.base.decorator import Dispatch, register
from verl.single_controller.ray import RayClassWithInitArgs, RayResourcePool, RayWorkerGroup
from verl.utils import tensordict_utils
from verl.workers.engine_workers import ActorRolloutRefWorker
from verl.workers.utils.padding import left_right_2_no_padding, no_padding_2_padding

TOKENS = 64
BATCH = 32
PROMPT = 6
ANSWER = 4
ROLLOUTS = 7  # of 4 steps each. The all-gather takes its fast path after 20 steps.
SETTINGS = """
    model.use_remove_padding=false +model.load_tokenizer=false +model.override_config.attn_implementation=sdpa
    actor.optim.lr=2e-5 actor.use_kl_loss=true actor.use_dynamic_bsz=true actor.ppo_max_token_len_per_gpu=16
    actor.fsdp_config.param_offload=true actor.fsdp_config.optimizer_offload=true
    ref.log_prob_max_token_len_per_gpu=64 rollout.log_prob_max_token_len_per_gpu=64
    rollout.name=stand_in rollout.tensor_model_parallel_size=1
"""


class Worker(ActorRolloutRefWorker):
    def __init__(self, **options):
        from verl.utils.distributed import initialize_global_process_group_ray
        from verl.workers.rollout import base

        base._ROLLOUT_REGISTRY["stand_in", "async"] = "verl_stand_ins.Rollout"
        initialize_global_process_group_ray(backend="cpu:gloo")  # verl would name the CPU twice.
        super().__init__(**options)

    @register(dispatch_mode=Dispatch.ONE_TO_ALL)
    def restart(self, config):
        super().__init__(config=config, role=self.role)

    @register(dispatch_mode=Dispatch.ONE_TO_ALL)
    def inference_copy(self):
        return self.rollout.weights

    @register(dispatch_mode=Dispatch.ONE_TO_ALL)
    def written(self):
        return int(Path("/proc/self/io").read_text("ascii").split()[3])


def digest(weights):
    """Return a hash of the names, dtypes, shapes and bits."""
    hashed = hashlib.sha256()
    for name, weight in sorted(weights.items()):
        hashed.update(f"{name} {weight.dtype} {weight.shape}".encode() + weight.view(torch.uint8).numpy().tobytes())
    return hashed.hexdigest()


@torch.no_grad()
def sample(engine):
    """Return a batch whose reward is the share of even tokens in the answer."""
    ids = torch.randint(TOKENS, (BATCH, PROMPT))
    mask = torch.arange(PROMPT + ANSWER) >= torch.randint(PROMPT, (BATCH, 1))  # Prompts are padded on the left.
    positions = (mask.cumsum(1) - 1).clamp(min=0)
    for length in range(PROMPT, PROMPT + ANSWER):
        logits = engine(ids, attention_mask=mask[:, :length], position_ids=positions[:, :length]).logits[:, -1]
        ids = torch.cat([ids, torch.multinomial(logits.float().softmax(-1), 1)], dim=1)
    rewards = (ids[:, PROMPT:] % 2 == 0).float()
    tensors = {
        "input_ids": ids,
        "attention_mask": mask.long(),
        "position_ids": positions,
        "prompts": ids[:, :PROMPT],
        "responses": ids[:, PROMPT:],
        "response_mask": mask[:, PROMPT:].long(),
        "advantages": rewards - rewards.mean(),
    }
    return left_right_2_no_padding(tensordict_utils.get_tensordict(tensors, {"temperature": 1.0}))


@torch.no_grad()
def expected_reward(engine):
    prompts = torch.randint(TOKENS, (BATCH, PROMPT), generator=torch.Generator().manual_seed(0))
    return engine(prompts).logits.float().softmax(-1)[..., ::2].sum(-1).mean().item()


def update(group, batch):
    tensordict_utils.assign_non_tensor(batch, compute_loss=False, calculate_entropy=False)
    for name, compute in {"old_log_probs": group.compute_log_prob, "ref_log_prob": group.compute_ref_log_prob}.items():
        batch[name] = no_padding_2_padding(tensordict_utils.get(compute(batch), "log_probs"), batch).float()
    sizes = {"global_batch_size": BATCH // 4, "mini_batch_size": BATCH // 4}
    tensordict_utils.assign_non_tensor(batch, compute_loss=True, **sizes)
    group.update_actor(batch)


def train(group, folder):
    """Return each export's hash and expected reward, and the bits per parameter and rollout after the first."""
    torch.manual_seed(0)
    engine = Qwen3ForCausalLM.from_pretrained(folder)
    group.init_model()
    sent = Counter()
    result = {"exports": [], "rewards": []}
    for rollout in range(ROLLOUTS):
        start = group.written()[0]
        ray.get(group.update_weights())
        exported = group.written()[0]
        first, second = group.inference_copy()
        assert digest(first) == digest(second)
        engine.load_state_dict(first)
        result["exports"].append(digest(first))
        result["rewards"].append(expected_reward(engine))
        update(group, sample(engine))
        if rollout:
            sent.update(export=exported - start, training=group.written()[0] - exported)
    return result | {phase: 8 * nbytes / engine.num_parameters() / (ROLLOUTS - 1) for phase, nbytes in sent.items()}


def export_to_float16(group, config):
    """Return the hash of an export for an inference engine whose dtype is not that of training."""
    config.rollout.dtype = "float16"
    group.restart(config)
    group.init_model()
    ray.get(group.update_weights())
    return digest(group.inference_copy()[0])


def main(folder):
    torch.manual_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 384, "num_attention_heads": 4, "num_key_value_heads": 2}
    model = Qwen3Config(vocab_size=TOKENS, num_hidden_layers=2, head_dim=32, tie_word_embeddings=True, **sizes)
    Qwen3ForCausalLM(model).save_pretrained(folder)
    words = [*SETTINGS.split(), f"model.path={folder}"]
    overrides = [f"{'+' * word.startswith('+')}actor_rollout_ref.{word.lstrip('+')}" for word in words] + sys.argv[1:]
    with initialize_config_module("verl.trainer.config", version_base=None):
        configs = {
            strategy: compose("ppo_trainer", [*overrides, f"actor_rollout_ref.actor.strategy={strategy}"])
            for strategy in ("fsdp", "fsdp2")
        }
    runtime_env = OmegaConf.to_container(configs["fsdp"].ray_kwargs.ray_init).get("runtime_env")
    cluster = {"num_cpus": 2, "include_dashboard": False, "object_store_memory": 10**8, "_node_ip_address": "127.0.0.1"}
    ray.init("local", runtime_env=runtime_env, **cluster)
    worker = RayClassWithInitArgs(
        ray.remote(Worker), config=configs["fsdp"].actor_rollout_ref, role="actor_rollout_ref"
    )
    pool = RayResourcePool([2], use_gpu=False, max_colocate_count=1)
    group = RayWorkerGroup(pool, worker, device_name="cpu", master_addr="127.0.0.1", master_port="29500")
    results = {}
    for strategy, config in configs.items():
        group.restart(config.actor_rollout_ref)
        results[strategy] = train(group, folder)
    results["float16"] = export_to_float16(group, configs["fsdp2"].actor_rollout_ref)
    Path("result.json").write_text(json.dumps(results), "utf-8")
    time.sleep(2)  # for Ray to forward the workers' output


if __name__ == "__main__":
    main(Path("model").resolve())
