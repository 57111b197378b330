"""docs/layouts.md: each row has a test on 4 or 8 ranks; and what a GPU holds is what the planner says."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from decent_opt.theory import memory
from decent_opt.theory.time import Job

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "layouts.md").read_text("utf-8")

# How a row begins -> where it is tested.
TESTS = {
    "on one GPU": "integrations/test_ddp.py::test_complete_graph_at_period_one_and_the_warmup_equal_ddp",
    "on each GPU of a host": "integrations/test_hosts.py::test_two_by_two_equals_the_twin_of_two_hosts",
    "the same, with the optimizer's": "integrations/test_shard_state.py::test_it_changes_no_value",
    "sharded by FSDP2 inside": "integrations/test_fsdp_layouts.py::test_a_model_over_replicas_and_shards_trains_as_one",
    "sharded by FSDP2, with Muon": "integrations/test_fsdp_muon.py::test_shards_train_as_whole_replicas",
    "cut by tensor": "integrations/test_fsdp_layouts.py::test_tensor_parallelism_inside_a_replica",
    "sharded by FSDP2 over all": "integrations/test_fsdp_layouts.py::test_what_has_no_replicas_is_told_which_mesh",
    "sharded by FSDP2 with `CPUOffloadPolicy`": "integrations/test_fsdp.py::test_what_cannot_work_is_refused",
    "sharded by ZeRO": "integrations/test_deepspeed.py::test_offloading_to_host_memory_changes_nothing",
    "offloaded by ZeRO": "integrations/test_deepspeed_docs.py::test_every_row_of_the_table_is_refused",
    "a pipeline of stages": "integrations/test_pipeline.py::test_stages_train_as_whole_replicas_do",
    "a pipeline of DeepSpeed": "integrations/test_deepspeed_docs.py::test_every_row_of_the_table_is_refused",
    "dense, with an expert": "integrations/test_fsdp_experts.py::test_what_is_sharded_over_all_ranks",
    "quantised": "integrations/test_quantized.py::test_adapters_train",
}


def test_every_row_has_a_test() -> None:
    rows = re.findall(r"^\| (.+?) \| (?:yes|no) \|", PAGE, re.MULTILINE)
    assert len(rows) == len(TESTS)
    for row, (beginning, place) in zip(rows, TESTS.items(), strict=True):
        assert row.startswith(beginning)
        file, name = place.split("::")
        assert f"def {name}" in (ROOT / "tests" / file).read_text("utf-8"), place


@pytest.mark.parametrize(("model", "gpus", "parameters"), [("7B", 8, 7e9), ("70B", 32, 70e9)])
def test_memory_is_what_the_planner_says(model: str, gpus: int, parameters: float) -> None:
    (line,) = re.findall(rf"^\| {model} \| {gpus} \| (.+) \|$", PAGE, re.MULTILINE)
    job = Job(2 * gpus, parameters, 1.0, gpus)
    held = job.nbytes / gpus
    exchanges = [memory.common(held, replicas, adam=True) for replicas in (2, 8)]
    exchanges += [memory.signs(held, 2), memory.parameters(held, 2, momentum=False)]
    wanted = [f"{memory.training(job, sharded=True) / 1e9:.1f}", *(f"+{size / 1e9:.1f}" for size in exchanges)]
    assert line.split(" | ") == wanted


def test_memory_with_the_state_in_shards() -> None:
    parameters = 1e9
    sharded, whole = (8 / gpus + memory.common(4 * parameters / gpus, 2, adam=True) / parameters for gpus in (8, 1))
    assert f"{sharded:.1f} bytes a parameter beside model, gradients and DDP's buckets, in place of {whole:.1f}" in PAGE
