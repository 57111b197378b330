"""Every row of the support matrix names its test, and the memory figures match the planner."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from decent_opt.theory import memory
from decent_opt.theory.time import Job
from tests.integrations.hugging_face.environment import section

TESTS_FOLDER = Path(__file__).resolve().parents[1]

FSDP_QUANTIZED = "integrations/fsdp/test_allreduce.py::test_gradients_are_identical_across_replicas"
DEEPSPEED_QUANTIZED = "integrations/deepspeed/test_allreduce.py::test_replicas_apply_the_same_clipped_mean_gradient"
OWN_TRAINER = "integrations/hugging_face/test_own_layout.py::test_the_update_matches_the_plain_trainer"
OWN_ACCELERATE = "integrations/hugging_face/test_own_layout.py::test_the_update_matches_plain_accelerate"
OWN_QUANTIZED = "integrations/hugging_face/test_own_layout.py::test_a_quantized_model_matches_plain_accelerate"
OWN_DEEPSPEED = "integrations/deepspeed/test_own_layout.py::test_the_update_matches_plain_deepspeed"
OWN_REDUCTION = "integrations/deepspeed/test_own_layout.py::test_an_engine_that_keeps_its_own_reduction"
OWN_SCRIPT = "integrations/launcher/test_own_layout.py::test_the_update_matches_the_plain_script"

# The start of each row -> its test.
TESTS = {
    "[DDP]": "integrations/ddp/test_quantized.py::test_all_ranks_get_the_same_gradient",
    "DDP with [several GPUs": "integrations/ddp/test_quantized.py::test_hosts_are_detected",
    "DDP with `ZeroRedundancyOptimizer`": (
        "integrations/launcher/test_run.py::test_a_ddp_script_gets_the_quantized_hook"
    ),
    "[Trainer]": "integrations/hugging_face/test_trainer_allreduce.py::test_matches_plain_trainer_with_hook",
    "[Accelerate]": (
        "integrations/hugging_face/test_accelerate_allreduce.py::test_matches_plain_accelerate_with_hook_and_shares_its_checkpoints"
    ),
    "Trainer with `distributed_config`": OWN_TRAINER,
    "Trainer with DeepSpeed's": OWN_TRAINER,
    "Accelerate with FSDP2 and `tp_size`": OWN_ACCELERATE,
    "Accelerate with FSDP2 and `cp_size`": OWN_ACCELERATE,
    "Accelerate with `mixed_precision": OWN_QUANTIZED,
    "[Horovod]": "horovod/test_quantized.py::test_all_ranks_get_the_same_estimate_of_the_mean",
    "[FSDP2]": FSDP_QUANTIZED,
    "FSDP2 with [Muon]": "integrations/fsdp/test_allreduce.py::test_replicas_stay_bit_identical_and_train_like_hsdp",
    "FSDP2 with tensor": "integrations/fsdp/test_allreduce.py::test_tensor_parallelism_inside_a_replica",
    "FSDP2 with expert": "integrations/fsdp/test_allreduce.py::test_a_module_that_is_sharded_over_all_ranks",
    "FSDP2 with CPU offloading": FSDP_QUANTIZED,
    "FSDP2's `replicate`": OWN_SCRIPT,
    "[FSDP1]": "integrations/fsdp1/test_scripts.py::test_lossless_training_equals_the_plain_script",
    "[DeepSpeed]": DEEPSPEED_QUANTIZED,
    "ZeRO with CPU offloading": DEEPSPEED_QUANTIZED,
    "ZeRO-3 with NVMe": OWN_DEEPSPEED,
    "DeepSpeed with a custom": OWN_DEEPSPEED,
    "DeepSpeed pipelines": OWN_DEEPSPEED,
    "DeepSpeed with fp16": OWN_DEEPSPEED,
    "DeepSpeed's universal": OWN_DEEPSPEED,
    "DeepSpeed's `expert_parallel`": OWN_DEEPSPEED,
    "ZenFlow": OWN_REDUCTION,
    "DeepCompile": OWN_REDUCTION,
    "[Megatron-Core]": "gpu/test_megatron.py::test_training_matches_the_plain_run",
    "Pipeline stages": OWN_SCRIPT,
    "[verl]": "programs/test_verl.py::test_training_matches_the_plain_run_with_fewer_bytes",
    "QLoRA": OWN_QUANTIZED,
}


def test_every_row_has_a_test() -> None:
    lines = section("support.md", "Support matrix").splitlines()
    rows = [line for line in lines if line.startswith("|")][2:]
    for row, (beginning, place) in zip(rows, TESTS.items(), strict=True):
        assert row.startswith(f"| {beginning}")
        file, name = place.split("::")
        assert f"def {name}" in (TESTS_FOLDER / file).read_text("utf-8"), place


@pytest.mark.parametrize(("model", "gpus", "parameters"), [("7B", 8, 7e9), ("70B", 32, 70e9)])
def test_memory_is_what_the_planner_says(model: str, gpus: int, parameters: float) -> None:
    (line,) = re.findall(rf"^\| {model} \| {gpus} \| (.+) \|$", section("local-steps.md", "Memory"), re.MULTILINE)
    job = Job(2 * gpus, parameters, 1.0, gpus)
    held = job.nbytes / gpus
    exchanges = [memory.common(held, replicas, adam=True) for replicas in (2, 8)]
    exchanges += [memory.signs(held, 2), memory.parameters(held, 2, momentum=False)]
    wanted = [f"{memory.training(job, sharded=True) / 1e9:.1f}", *(f"+{size / 1e9:.1f}" for size in exchanges)]
    assert line.split(" | ") == wanted


def test_memory_with_the_state_in_shards() -> None:
    parameters = 1e9
    sharded, whole = (8 / gpus + memory.common(4 * parameters / gpus, 2, adam=True) / parameters for gpus in (8, 1))
    text = section("local-steps.md", "Sharded optimizer state")
    assert f"{sharded:.1f} bytes of state per parameter instead of {whole:.1f}" in text
